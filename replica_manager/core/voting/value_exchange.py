"""Fetches and pushes values (reply and update) between servers.

A server normally gets each value from its own active domain. It lacks the value of a stable digest when that domain
returned something else, is late or has stopped; it then fetches the value and checks it against the digest. A server
without an active domain would have to fetch every value. Instead, the lowest live server whose domain voted for the
value pushes it.

See docs/internals/rules.md, M10: results are pushed to servers without an active domain.
"""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting.vote_count import vote_digest
from replica_manager.core.voting.voter import Voter
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.peer_messages import FetchResult, Result
from replica_manager.protocol.roles import Role

MISSING_MAX = 256
"""Maximum number of values that are fetched at a time, oldest first."""


@dataclass(slots=True)
class _Missing:
    """A stable value that this server does not have."""

    noticed_ms: int
    asked_ms: int | None = None
    attempts: int = 0


class ValueExchange:
    """Fetches missing values, answers peers' requests, and pushes values to servers without an active domain."""

    def __init__(
        self,
        server: int,
        cell: CellState,
        requests: RequestLog,
        feeds: Mapping[DomainId, Feed],
        learners: AbstractSet[int],
        timeout_ms: int,
    ) -> None:
        """Create the exchange for one server.

        `learners` follow the agreed log but are in no quorum. After `timeout_ms` without an answer from a local domain
        or a peer, the next server is asked.
        """
        self._server = server
        self._cell = cell
        self._requests = requests
        self._feeds = feeds
        self._learners = learners
        self._timeout_ms = timeout_ms
        self._missing: dict[int, _Missing] = {}
        self._now_ms = 0
        self._without_domain: frozenset[int] = frozenset()
        """Live servers and learners that have no active domain; may include this server."""

    def on_roles_changed(self) -> None:
        """Recompute which servers have no active domain."""
        answering = {record.server for record in self._cell.domains_in(Role.ACTIVE)}
        self._without_domain = (frozenset(self._cell.live_servers) | frozenset(self._learners)) - answering

    # -- sending -----------------------------------------------------------------------------------------------

    def push(self, record: RequestRecord, output: CoreOutput) -> None:
        """Send a complete request's value to the servers without an active domain, if this server is the one to
        push.
        """
        if not self._without_domain or not self._cell.mode.is_voting:
            return  # without voting, a server that has no domain answers no client, and catches up from a snapshot
        receivers = self._without_domain - {self._server}
        if not receivers or record.stable_digest is None or self._server != min(self._voters(record), default=None):
            return
        for receiver in sorted(receivers):
            output.sends.append((receiver, Result(record.sequence, *record.values[record.stable_digest])))

    def _voters(self, record: RequestRecord) -> set[int]:
        """Return the live servers whose domains voted for the stable digest. They have the value."""
        members = self._cell.members
        voters = {int(server_of(domain)) for domain, vote in record.votes.items() if vote == record.stable_digest}
        return {server for server in voters if members[server].is_live}

    def answer(self, server: int, asked: FetchResult, output: CoreOutput) -> None:
        """Send a value that a peer has requested, if this server has it."""
        record = self._requests.get(asked.sequence)
        value = None if record is None else record.values.get(asked.digest)
        if value is not None:
            output.sends.append((server, Result(asked.sequence, *value)))

    # -- receiving ---------------------------------------------------------------------------------------------

    def take(self, result: Result, voter: Voter) -> None:
        """Store a value from a peer. It may arrive before the vote that makes it stable here."""
        record = self._requests.get(result.sequence)
        if record is None or record.is_complete:
            return
        digest = vote_digest(result.reply, result.update)
        if record.stable_digest is None or record.stable_digest == digest:
            voter.record_value(record, digest, result.reply, result.update)

    def maybe_ask(self, record: RequestRecord, output: CoreOutput) -> None:
        """Request a missing stable value at once, unless a local domain will produce it or a peer will push it."""
        if record.sequence in self._missing or len(self._missing) >= MISSING_MAX:
            return
        if self._server in self._without_domain or self._will_come(record):
            return
        missing = self._missing[record.sequence] = _Missing(self._now_ms)
        self._ask(record, missing, output)

    def _will_come(self, record: RequestRecord) -> bool:
        """Whether a local active domain is executing this request or has yet to execute it."""
        return any(
            feed.is_linked and feed.role is Role.ACTIVE and feed.confirmed < record.sequence
            for feed in self._feeds.values()
        )

    def on_timer(self, now_ms: int, voter: Voter, output: CoreOutput) -> None:
        """Request the values whose timeout has expired."""
        self._now_ms = now_ms
        wanting = voter.wanting_value(limit=MISSING_MAX)
        known = self._missing
        self._missing = {record.sequence: known.get(record.sequence) or _Missing(now_ms) for record in wanting}
        for record in wanting:
            missing = self._missing[record.sequence]
            if now_ms >= self._due_ms(record, missing):
                self._ask(record, missing, output)

    def _due_ms(self, record: RequestRecord, missing: _Missing) -> int:
        if missing.asked_ms is not None:
            return missing.asked_ms + self._timeout_ms
        if self._will_come(record):
            return missing.noticed_ms + self._timeout_ms
        # A pushed value may arrive just after the votes, so wait for the next tick.
        return missing.noticed_ms + (1 if self._server in self._without_domain else 0)

    def _ask(self, record: RequestRecord, missing: _Missing, output: CoreOutput) -> None:
        """Ask a server whose domain voted for the value. Each attempt uses another one, since a message may be lost."""
        assert record.stable_digest is not None, "only the value of a stable digest is fetched"
        voters = sorted(self._voters(record) - {self._server})
        # If the digest is known only from a `StableNotice`, any server may have the value.
        asked = voters or [server for server in self._cell.live_servers if server != self._server]
        if not asked:
            return
        receiver = asked[missing.attempts % len(asked)]
        missing.asked_ms = self._now_ms
        missing.attempts += 1
        output.sends.append((receiver, FetchResult(record.sequence, record.stable_digest)))
