"""One server's part in the restart of a whole cell.

1. Every live server of the last configuration is there and has started again; the lowest one orders `RestartBegun`.
2. Each boots its domains from their own disks and orders `Restarted` with the cursor that each claims.
3. When all are back or given up, each domain executes from its own cursor what is left of the log.

Source: design "Cell restart" (`L4` of its list of traps).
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
"""An entry that was not delivered in this time is ordered again: who leads may have changed, or may be unknown yet."""


class CellRestart:
    """Brings one server back together with all others."""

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
        """Nobody has been heard of; `life` is a number that no former process of this server had."""
        self._life = life
        self._server = server
        self._cell = cell
        self._feeds = feeds
        self._requests = requests
        self._buffer = buffer
        self._make_feed = make_feed
        self._present: dict[int, MemberState] = {}
        self._delivered: dict[int, int] = {}
        """How far each peer had read the order when it first said what it is now."""
        self._token = 0
        """Of the restart that this process has answered, and need not answer again."""
        self._answered = 0
        """Token of the restart that this process has answered last, perhaps in vain."""
        self._ordered: int | None = None
        """Token of the restart that this process has ordered."""
        self._ordered_ms = 0
        self._linked: dict[DomainId, int] = {}
        self.lost = LostDomains(server, cell)
        self._unusable: set[DomainId] = set()
        """Lost domains that are not to be booted again once they are given up."""
        self._begun_at = 0
        """Position of the first order to restart since the last restart that ended."""

    def note_peer(self, server: int, standing: MemberState, delivered: int = 0) -> None:
        """A peer says what it is; one that starts once more has lost what it answered."""
        if standing is MemberState.RETURNING:
            self._begin_anew()
            self.lost.forget_peer(server)
        if self._present.get(server) is not standing:
            self._delivered[server] = delivered
        self._present[server] = standing

    def _begin_anew(self) -> None:
        self._token, self._ordered = 0, None

    def forget_peer(self, server: int) -> None:
        """A link broke."""
        self._present.pop(server, None)
        self.lost.forget_peer(server)

    def learning_peers(self) -> set[int]:
        """Return the peers that say that they are learning; that they left may still be on its way here."""
        return {server for server, standing in self._present.items() if standing is MemberState.LEARNING}

    def has_missed_the_cell(self) -> bool:
        """Whether a live server serves, and the cell went on without this one.

        While the restart that this process has answered goes on, as far as the order is read here, its end may have
        been read there first.  And who joined in the moment in which the cell was to restart serves with no domain:
        that one leaves again, and this server's disks may hold the only state.  A server that still serves after
        `RebootWanted` is about to start again.
        """
        if self._cell.revival.wanted_at:
            return False
        ongoing = self._cell.restarting
        if ongoing is not None and ongoing.token == self._answered:
            return False
        serving = [server for server in self._cell.live_servers if self._present.get(server) is MemberState.SERVING]
        if is_reviving(self._cell):
            # Its domains may have ended in a part of the order that is not read here yet.
            serving = [server for server in serving if self._delivered[server] <= self._cell.sequence]
        roles = {record.role for server in serving for record in self._cell.domains_of(server)}
        return Role.ACTIVE in roles or Role.PASSIVE in roles

    def serving(self) -> Sequence[int]:
        """Return the peers that say that they serve, whatever this server has read of the order so far."""
        return [server for server, standing in self._present.items() if standing is MemberState.SERVING]

    @property
    def missing(self) -> list[int]:
        """Return the live servers that have not started again, as far as is known here."""
        others = [server for server in self._cell.live_servers if server != self._server]
        together = (MemberState.RETURNING, MemberState.RESTARTING)
        return [server for server in others if self._present.get(server) not in together]

    @property
    def is_together(self) -> bool:
        """Whether every live server has started again."""
        return not self.missing

    def maybe_begin(self, now_ms: int, token: int, output: CoreOutput) -> None:
        """On the lowest live server, when all are there, order the restart."""
        if not self.is_together or self._server != min(self._cell.live_servers):
            return
        if self._ordered is not None and (self._token == self._ordered or now_ms - self._ordered_ms < ORDER_AGAIN_MS):
            return
        self._ordered, self._ordered_ms = token, now_ms
        output.proposals.append(encode_entry(RestartBegun(token)))

    def on_begun(self) -> None:
        """A restart was ordered: whatever domains have done stands before the first one since the last that ended."""
        if self._begun_at <= self._cell.restarted_at:
            self._begun_at = self._cell.sequence

    def is_beyond_the_log(self, feed: Feed) -> bool:
        """Whether a domain has executed what was never ordered, as far as the logs that are left say."""
        return feed.cursor > (self._begun_at or self._cell.sequence + 1)

    def maybe_answer(self, token: int, output: CoreOutput) -> None:
        """The restart was ordered: boot what is not retired from its own disk."""
        if self._token == token:
            self._boot_revived(output)
            return
        self._token = self._answered = token
        for record in self._cell.domains_of(self._server):
            if record.role is Role.RETIRED:
                continue
            if record.domain in self._feeds:
                self._maybe_answer(record.domain, output)  # an earlier restart was interrupted, elsewhere
            else:
                self._boot(record, output)

    def _boot_revived(self, output: CoreOutput) -> None:
        """A domain that an interrupted restart gave up may have been destroyed only after this one has revived it."""
        for record in self._cell.domains_of(self._server) if is_reviving(self._cell) else ():
            if record.role in (Role.ACTIVE, Role.PASSIVE) and record.domain not in self._feeds:
                self._boot(record, output)

    def on_linked(self, domain: DomainId, cursor: int, output: CoreOutput) -> None:
        """A domain is back."""
        self._linked[domain] = cursor
        self.lost.remove(domain)
        self._maybe_answer(domain, output)

    def on_lost(self, domain: DomainId, reason: str, now_ms: int, *, is_final: bool = False) -> None:
        """A domain does not come back; `is_final`: it has not merely ended."""
        if is_final:
            self._unusable.add(domain)
        self._linked.pop(domain, None)
        self.lost.add(domain, reason, now_ms)

    def report(self) -> Returned:
        """Return what peers are to know of the domains here."""
        return self.lost.report(self._linked)

    def see_to_lost(self, now_ms: int, output: CoreOutput) -> None:
        """Give up those that do not come back, if the cell can go on from the others; else try once more, at times."""
        self._give_up(self.lost.take(self._linked, now_ms), output)
        for domain in self.lost.take_patient(now_ms, self._linked):
            self._boot(self._cell.domains[domain], output)

    def _give_up(self, lost: Mapping[DomainId, str], output: CoreOutput) -> None:
        for domain, reason in lost.items():
            final = Stopped(domain, reason, self._cell.sequence)
            entry = final if domain in self._unusable else end_entry(self._cell, domain, reason)
            output.proposals.append(encode_entry(entry))

    def _boot(self, record: DomainRecord, output: CoreOutput) -> None:
        self._linked.pop(record.domain, None)
        self._feeds[record.domain] = self._make_feed(record.domain, record.role)
        output.boots_from_disk.append(record.domain)

    def lacking(self) -> list[DomainId]:
        """Return domains whose disks lack what the log here does not hold.

        Where every disk covers the log's begin, a cursor below it tells of numbers without effect.  The log of a server
        that joined begins where it joined: what it filled its domains with may not have reached their disks.
        """
        first = self._requests.first
        if first <= self._cell.durable_all + 1:
            return []
        return [feed.domain for feed in self._feeds.values() if feed.cursor < first]

    def _maybe_answer(self, domain: DomainId, output: CoreOutput) -> None:
        cursor = self._linked.get(domain)
        if cursor is not None and self._token:
            output.proposals.append(encode_entry(Restarted(domain, cursor, self._token, self._life)))

    def _release_survived(self, effect: CellRestarted, output: CoreOutput) -> None:
        """Have everybody execute what some domain has lived through; but not what ended more than the cell can bear.

        That needs more than one to say so, for one may lie, and the others would lose the last correct state.  Nobody
        votes on it, so that it waits for an operator.
        """
        claims = sorted((cursor - 1 for _, cursor in effect.cursors), reverse=True)
        # A cell of version 1 believes in numbers that are still to come.
        survived = min(self._cell.sequence, max([effect.settled_through, *claims]))
        shown = max([self._cell.durable_all, *claims[self._cell.f_prime :]])
        self._requests.survived_through = survived
        for record in self._requests.records(1):
            if record.sequence > survived:
                break
            is_borne = not record.is_held and len(record.dead_on) <= record.crashes_tolerated
            # What a former restart has settled in doubt was taken for stable then, whoever had lived through it.
            was_in_doubt = record.is_held and record.is_settled
            vouched = shown if was_in_doubt else max(shown, effect.agreed_through)
            if is_borne or record.is_skipped or record.sequence <= vouched:
                record.forget_deaths()
            elif record.sequence <= effect.settled_through:
                record.is_held = True
                output.events.append(NamedEvent("request_held", held_data(self._requests, record.sequence)))

    def on_restarted(self, effect: CellRestarted, output: CoreOutput) -> bool:
        """All are back: nobody votes on what is settled, everybody executes it from its own cursor.

        Return whether it is the restart of this process.  The log may tell of earlier ones, when the power went again:
        its end is read when peers have met, and after such a restart it may go on.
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
                feed.active_since = self._cell.sequence  # nobody is left who was fed what came after
        own_lives = {life for domain, life in effect.lives if int(server_of(domain)) == self._server}
        is_ours = own_lives == {self._life} if own_lives else self._token == self._cell.restart_token
        if is_ours:
            self._give_up(self.lost.take_all(), output)  # what went again behind its return
        else:
            self._begin_anew()
        return is_ours
