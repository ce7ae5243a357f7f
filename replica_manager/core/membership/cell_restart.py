"""One server's part in restarting a whole cell from its disks.

1. When every live server of the last configuration has restarted, the lowest one proposes `RestartBegun`.
2. Each server boots its domains from their own disks and proposes `Restarted` with the cursor that each reports.
3. When every domain is back or retired, each one executes the rest of the agreed log from its own cursor.

No acknowledged request is lost, provided that the log was synced: a domain commits its cursor together with the
service's state, and the log is never truncated above what every domain has synced to disk. A disk and the log together
therefore reproduce the state. A cursor is only a domain's claim, so no single claim releases a quarantined request
(`_release_survived`). A domain that does not boot is retired only if enough others have (`lost_domains`).

See docs/protocol.md, L4: cell restart.
"""

from collections.abc import Callable, Mapping, Sequence

from replica_manager.core.cell.effects import CellRestarted
from replica_manager.core.cell.entries import RestartBegun, Restarted, Stopped, encode_entry
from replica_manager.core.cell.revival import end_entry
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.request_log import RequestLog
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.faults.resolution import held_data
from replica_manager.core.membership.lost_domains import LostDomains
from replica_manager.core.output import CoreOutput, NamedEvent
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import Returned
from replica_manager.protocol.roles import DomainRecord, Role

ORDER_AGAIN_MS = 2_000
"""An entry that is not delivered within this time is proposed again: the leader may have changed or be unknown."""


class CellRestart:
    """Restarts one server's domains together with those of all other servers."""

    def __init__(
        self,
        server: int,
        cell: CellState,
        feeds: dict[DomainId, Feed],
        requests: RequestLog,
        buffer: UpdateBuffer,
        make_feed: Callable[[DomainId, Role], Feed],
        life: int,
    ) -> None:
        """`life` identifies this process run; no earlier process of this server may have had the same value."""
        self._run_id = life
        self._server = server
        self._cell = cell
        self._feeds = feeds
        self._requests = requests
        self._buffer = buffer
        self._make_feed = make_feed
        self._present: dict[int, MemberState] = {}
        self._delivered: dict[int, int] = {}
        """The log position that each peer had delivered when it first reported its current member state."""
        self._token = 0
        """The token of the restart that this process has answered and need not answer again; 0: none."""
        self._answered = 0
        """The token of the last restart that this process answered, even if that restart was interrupted."""
        self._ordered: int | None = None
        """The token of the restart that this process has proposed."""
        self._ordered_ms = 0
        self._linked: dict[DomainId, int] = {}
        self.lost = LostDomains(server, cell)
        self._unusable: set[DomainId] = set()
        """Lost domains that must not be booted again once they are retired."""
        self._begun_at = 0
        """The position of the first `RestartBegun` since the last completed restart."""

    def note_peer(self, server: int, standing: MemberState, delivered: int = 0) -> None:
        """Record a peer's member state. If the peer has restarted again, its answers are lost and the restart
        repeats.
        """
        if standing is MemberState.RETURNING:
            self._reset_tokens()
            self.lost.forget_peer(server)
        if self._present.get(server) is not standing:
            self._delivered[server] = delivered
        self._present[server] = standing

    def _reset_tokens(self) -> None:
        self._token, self._ordered = 0, None

    def forget_peer(self, server: int) -> None:
        """Forget a peer whose link has failed."""
        self._present.pop(server, None)
        self.lost.forget_peer(server)

    def learning_peers(self) -> set[int]:
        """Return the peers that report that they are learners. Their removal may not be delivered here yet."""
        return {server for server, standing in self._present.items() if standing is MemberState.LEARNING}

    def has_missed_the_cell(self) -> bool:
        """Whether the cell has continued without this server, so that it must rejoin.

        Rejoining abandons this server's disks, so a live peer that is serving is not enough evidence in these cases:

        1. After `RebootWanted`, a peer that is still serving is about to restart too.
        2. While the restart that this process has answered is in progress here, the peer may have delivered its end
           first.
        3. A peer that joined just as the cell was about to restart serves without any domain. It will leave again, and
           this server's disks may hold the only copies of the state.
        """
        if self._cell.revival.wanted_at:
            return False
        ongoing = self._cell.restarting
        if ongoing is not None and ongoing.token == self._answered:
            return False
        serving = [server for server in self._cell.live_servers if self._present.get(server) is MemberState.SERVING]
        if is_reviving(self._cell):
            # The peer's domains may have stopped in a part of the log that is not delivered here yet.
            serving = [server for server in serving if self._delivered[server] <= self._cell.sequence]
        roles = {record.role for server in serving for record in self._cell.domains_of(server)}
        return Role.ACTIVE in roles or Role.PASSIVE in roles

    def serving(self) -> Sequence[int]:
        """Return the peers that report that they are serving, regardless of what the delivered log says about them."""
        return [server for server, standing in self._present.items() if standing is MemberState.SERVING]

    @property
    def missing(self) -> list[int]:
        """The other live servers that, as far as this server knows, have not restarted."""
        others = [server for server in self._cell.live_servers if server != self._server]
        together = (MemberState.RETURNING, MemberState.RESTARTING)
        return [server for server in others if self._present.get(server) not in together]

    @property
    def is_together(self) -> bool:
        """Whether every live server has restarted."""
        return not self.missing

    def maybe_begin(self, now_ms: int, token: int, output: CoreOutput) -> None:
        """On the lowest live server, propose `RestartBegun` once every live server has restarted."""
        if not self.is_together or self._server != min(self._cell.live_servers):
            return
        if self._ordered is not None and (self._token == self._ordered or now_ms - self._ordered_ms < ORDER_AGAIN_MS):
            return
        self._ordered, self._ordered_ms = token, now_ms
        output.proposals.append(encode_entry(RestartBegun(token)))

    def on_begun(self) -> None:
        """Handle `RestartBegun`. Domains have executed nothing after the first one since the last completed restart."""
        if self._begun_at <= self._cell.restarted_at:
            self._begun_at = self._cell.sequence

    def is_beyond_the_log(self, feed: Feed) -> bool:
        """Whether a domain's cursor claims entries that the surviving logs do not contain."""
        return feed.cursor > (self._begun_at or self._cell.sequence + 1)

    def maybe_answer(self, token: int, output: CoreOutput) -> None:
        """Answer `RestartBegun` by booting every local domain that is not retired from its own disk."""
        if self._token == token:
            self._boot_revived(output)
            return
        self._token = self._answered = token
        for record in self._cell.domains_of(self._server):
            if record.role is Role.RETIRED:
                continue
            if record.domain in self._feeds:
                # already booted for a restart that was interrupted on another server
                self._maybe_answer(record.domain, output)
            else:
                self._boot(record, output)

    def _boot_revived(self, output: CoreOutput) -> None:
        """Boot revived domains. One that an interrupted restart retired may be destroyed only after it was revived."""
        for record in self._cell.domains_of(self._server) if is_reviving(self._cell) else ():
            if record.role in (Role.ACTIVE, Role.PASSIVE) and record.domain not in self._feeds:
                self._boot(record, output)

    def on_linked(self, domain: DomainId, cursor: int, output: CoreOutput) -> None:
        """Handle a domain that has booted and reported its cursor."""
        self._linked[domain] = cursor
        self.lost.remove(domain)
        self._maybe_answer(domain, output)

    def on_lost(self, domain: DomainId, reason: str, now_ms: int, *, is_final: bool = False) -> None:
        """Record a domain that failed to come back. With `is_final`, it has not merely stopped and must not be
        revived.
        """
        if is_final:
            self._unusable.add(domain)
        self._linked.pop(domain, None)
        self.lost.add(domain, reason, now_ms)

    def report(self) -> Returned:
        """Return the message that tells peers how many local domains are back and how many are lost."""
        return self.lost.report(self._linked)

    def see_to_lost(self, now_ms: int, output: CoreOutput) -> None:
        """Retire the lost domains if the cell can continue without them; otherwise boot them again periodically."""
        self._retire(self.lost.take(self._linked, now_ms), output)
        for domain in self.lost.take_patient(now_ms, self._linked):
            self._boot(self._cell.domains[domain], output)

    def _retire(self, lost: Mapping[DomainId, str], output: CoreOutput) -> None:
        for domain, reason in lost.items():
            final = Stopped(domain, reason, self._cell.sequence)
            entry = final if domain in self._unusable else end_entry(self._cell, domain, reason)
            output.proposals.append(encode_entry(entry))

    def _boot(self, record: DomainRecord, output: CoreOutput) -> None:
        self._linked.pop(record.domain, None)
        self._feeds[record.domain] = self._make_feed(record.domain, record.role)
        output.boots_from_disk.append(record.domain)

    def lacking(self) -> list[DomainId]:
        """Return the domains whose disks end before the start of the local log, so that they cannot catch up.

        If every disk is known to cover the start of the log, a lower cursor only skips entries without effect. But the
        log of a server that joined starts where it joined, and the snapshot that it loaded may not have reached its
        domains' disks.
        """
        first = self._requests.first
        if first <= self._cell.durable_all + 1:
            return []
        return [feed.domain for feed in self._feeds.values() if feed.cursor < first]

    def _maybe_answer(self, domain: DomainId, output: CoreOutput) -> None:
        cursor = self._linked.get(domain)
        if cursor is not None and self._token:
            output.proposals.append(encode_entry(Restarted(domain, cursor, self._token, self._run_id)))

    def _release_survived(self, effect: CellRestarted, output: CoreOutput) -> None:
        """Release the requests that some domain has survived, unless they crashed more domains than the cell tolerates.

        Such a request is released only if more than `f'` domains claim to have executed it, or it is known to have been
        stable. A single claim may be false, and acting on it could crash the domains with the last correct state.
        Otherwise the request stays quarantined until it is resolved, because no domain will vote on it.
        """
        claims = sorted((cursor - 1 for _, cursor in effect.cursors), reverse=True)
        # In protocol version 1 the cell accepts cursors beyond the end of the log, so limit them here.
        survived = min(self._cell.sequence, max([effect.settled_through, *claims]))
        shown = max([self._cell.durable_all, *claims[self._cell.f_prime :]])
        self._requests.survived_through = survived
        for record in self._requests.records(1):
            if record.sequence > survived:
                break
            is_tolerated = not record.is_held and len(record.dead_on) <= record.crashes_tolerated
            # An earlier restart marked this request as stable without proof, so `agreed_through` is no evidence.
            was_in_doubt = record.is_held and record.is_settled
            vouched = shown if was_in_doubt else max(shown, effect.agreed_through)
            if is_tolerated or record.is_skipped or record.sequence <= vouched:
                record.forget_deaths()
            elif record.sequence <= effect.settled_through:
                record.is_held = True
                output.events.append(NamedEvent("request_held", held_data(self._requests, record.sequence)))

    def on_restarted(self, effect: CellRestarted, output: CoreOutput) -> bool:
        """Complete the restart: each domain replays the settled requests from its own cursor, without voting.

        Return whether this is the restart of the current process run. After repeated power failures the log may contain
        earlier restarts: its end is delivered only once the peers have reconnected, and more entries may follow such a
        restart.
        """
        settled = effect.settled_through
        self._requests.thaw_all()
        self._release_survived(effect, output)
        for record in self._requests.records(self._buffer.prefix + 1):
            if record.sequence <= settled:
                record.is_settled = True
        if settled > self._buffer.prefix:
            self._buffer.restart_at(settled)
        for domain, _ in effect.cursors:
            feed = self._feeds.get(domain)
            if feed is not None:
                feed.replay_through = settled
                feed.active_since = self._cell.sequence  # no running domain has been sent the later requests
        own_run_ids = {life for domain, life in effect.lives if int(server_of(domain)) == self._server}
        is_ours = own_run_ids == {self._run_id} if own_run_ids else self._token == self._cell.restart_token
        if is_ours:
            self._retire(self.lost.take_all(), output)  # domains that stopped again after they had come back
        else:
            self._reset_tokens()
        return is_ours
