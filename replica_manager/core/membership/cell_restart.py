"""One server's part in restarting the whole cell from its disks. `cell.transitions.restart` is the replicated part.

    When                               This server                               In
    ---------------------------------  ----------------------------------------  --------------------------
    too few domains are left           proposes `RebootWanted` after a backoff   RebootMonitor.on_timer
    `RebootWanted` is delivered        stops answering, and proposes `Paused`    RebootMonitor._maybe_pause
    every live server has paused       restarts from its log                     Membership.look_around
    every live server has restarted    proposes `RestartBegun`, if it is lowest  CellRestart.maybe_begin
    `RestartBegun` is delivered        boots its domains from their own disks    CellRestart.maybe_answer
    a domain reports its cursor        proposes `Restarted`                      CellRestart.on_linked
    a domain fails to boot             boots it again, or retires it             CellRestart.see_to_lost
    every domain is back or retired    feeds each domain from its own cursor     CellRestart.on_restarted

After a power failure, the restart begins at the fourth row.

No acknowledged request is lost, provided that the log was synced: a domain commits its cursor together with the
service's state, and the log is never truncated above what every domain has synced to disk. A disk and the log together
therefore reproduce the state. A cursor is only a domain's claim, so no single claim releases a quarantined request
(`_release_survived`). A domain that does not boot is retired only if enough others have (`LostDomains`).

Source: docs/internals/rules.md, L4 and D2; docs/internals/decisions.md, 0030.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

from replica_manager.core.cell.copies import copies, distinct_copies, threshold_after_departure
from replica_manager.core.cell.effects import CellRestarted
from replica_manager.core.cell.entries import Paused, RebootWanted, RestartBegun, Restarted, Stopped, encode_entry
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.cell.transitions.restart import (
    departure_helps,
    end_entry,
    have_last_copies,
    revivable,
    stays_without_domains,
)
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.faults.resolution import held_data
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import Returned
from replica_manager.protocol.roles import DomainRecord, Role

ORDER_AGAIN_MS = 2_000
"""An entry that is not delivered within this time is proposed again: the leader may have changed or be unknown."""

SETTLE_MS = 3_000
"""Delay from the latest loss to a retirement, so that the peers' reports of simultaneous losses have arrived."""
BOOT_AGAIN_MS = 30_000
"""Interval between boot attempts. The cause may pass: an operator mounts the disk, or memory is freed."""
BOOT_AGAIN_MS_MIN = 1_000
"""The first backoff while the cell cannot continue without the domain; it doubles up to `BOOT_AGAIN_MS`."""

BACKOFF_MS_MIN, BACKOFF_MS_MAX = 500, 30_000
"""Delay from a shortage of domains to the restart. It doubles with every restart that did not help."""
HEALTHY_MS = 60_000
"""A restart counts as successful once the cell has had enough domains for this long, even without any request."""
REBOOT_AGAIN_MS = 1_000
"""`RebootWanted` is proposed again after this time."""
LEAVE_MS = 60_000
"""How long a server whose domains have all stopped tries to replace them before it leaves and abandons their disks."""
COMMON_CAUSE_MS = 3_000
"""The shorter wait if the cell can answer only after it has left: the same cause may stop the other domains too."""


class CellRestart:
    """Restarts one server's domains together with those of all other servers.

    A *token* identifies one attempt at a restart. A server *answers* it by booting its domains and reporting their
    cursors.
    """

    def __init__(
        self,
        server: int,
        cell: CellState,
        feeds: dict[DomainId, Feed],
        requests: RequestLog,
        buffer: UpdateBuffer,
        make_feed: Callable[[DomainId, Role], Feed],
        run_id: int,
        has_witnesses: bool = True,
    ) -> None:
        """`run_id` identifies this process run; no earlier process of this server may have had the same value."""
        self._run_id = run_id
        self._has_witnesses = has_witnesses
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
        self.compacted_change = 0
        """A request that has changed the state, and is no longer in the log. Every usable disk has it."""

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
        return {server for server, member_state in self._present.items() if member_state is MemberState.LEARNING}

    def has_missed_the_cell(self) -> bool:
        """Whether the cell has continued without this server, so that it must rejoin.

        Rejoining abandons this server's disks, so a live peer that is serving is not enough evidence in these cases:

        1. After `RebootWanted`, a peer that is still serving is about to restart too.
        2. While the restart that this process has answered is in progress here, the peer may have delivered its end
           first.
        3. A peer that joined just as the cell was about to restart serves without any domain. It will leave again, and
           this server's disks may hold the only copies of the state.
        4. The serving peers have too few domains. They will restart too (`is_awaited`).
        """
        if self._cell.revival.wanted_at or (self._cell.is_live(self._server) and self._have_too_few(self.serving())):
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

    def is_awaited(self) -> bool:
        """Whether this serving server must restart, because the cell needs the disks of a peer that has restarted.

        A peer whose state is unknown counts as serving. If only its link is down, a restart would be one more fault.
        """
        has_returned = any(self._present.get(server) is MemberState.RETURNING for server in self._cell.live_servers)
        return has_returned and self._have_too_few((self._server, *self.missing))

    def _have_too_few(self, serving: Collection[int]) -> bool:
        """Whether the other servers have the last copies. Without witnesses, a restart would need every server."""
        cell = self._cell
        if not self._has_witnesses:
            return False
        return have_last_copies(cell, [server for server in cell.live_servers if server not in serving])

    def serving(self) -> Sequence[int]:
        """Return the peers that report that they are serving, regardless of what the delivered log says about them."""
        return [server for server, member_state in self._present.items() if member_state is MemberState.SERVING]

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
        for domain in self.lost.take_due(now_ms, self._linked):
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
        claims = [cursor - 1 for cursor in self._cell.table.claims(effect.cursors)]
        # A stored log of protocol version 1 may have cursors beyond its end, so limit them here.
        survived = min(self._cell.sequence, max([effect.settled_through, *claims]))
        # Believe what is known to be durable, or what more than `f'` domains claim, since one of them is correct.
        believed = max([self._cell.durable_all, *claims[self._cell.f_prime :]])
        self._requests.survived_through = survived
        for record in self._requests.records(1):
            if record.sequence > survived:
                break
            is_tolerated = not record.is_held and len(record.dead_on) <= record.crashes_tolerated
            # An earlier restart marked this request as stable without proof, so `agreed_through` is no evidence.
            was_in_doubt = record.is_held and record.is_settled
            vouched = believed if was_in_doubt else max(believed, effect.agreed_through)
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
        own_run_ids = {run_id for domain, run_id in effect.run_ids if int(server_of(domain)) == self._server}
        is_ours = own_run_ids == {self._run_id} if own_run_ids else self._token == self._cell.restart_token
        if is_ours:
            self._retire(self.lost.take_all(), output)  # domains that stopped again after they had come back
        else:
            self._reset_tokens()
        return is_ours


@dataclass(slots=True)
class _Lost:
    reason: str
    since_ms: int
    is_booting: bool = False


class LostDomains:
    """The local domains that failed to boot in a restart. Decides whether to retire them or to boot them again.

    If no domain boots, because memory is short or a mount is late, their disks still hold the only copies of the state.
    A domain is therefore retired only once enough others are back for the cell to continue. This is decided from the
    servers' live reports, because the agreed log may describe an earlier restart that a power failure interrupted.
    Peers report every second and several domains may stop together, so the decision also waits for `SETTLE_MS`.
    """

    def __init__(self, server: int, cell: CellState) -> None:
        """Start with no lost domain."""
        self._server = server
        self._cell = cell
        self._lost: dict[DomainId, _Lost] = {}
        self._peers: dict[int, Returned] = {}
        self._boot_counts: Counter[DomainId] = Counter()

    def add(self, domain: DomainId, reason: str, now_ms: int) -> None:
        """Record a domain that failed to boot, or that stopped again after booting."""
        self._lost[domain] = _Lost(reason, now_ms)

    def remove(self, domain: DomainId) -> None:
        """Forget a lost domain that has come back."""
        self._lost.pop(domain, None)

    def note_peer(self, server: int, returned: Returned) -> None:
        """Record a peer's counts of returned and lost domains."""
        self._peers[server] = returned

    def forget_peer(self, server: int) -> None:
        """Stop counting the domains of a peer that has disconnected or restarted again."""
        self._peers.pop(server, None)

    def report(self, linked: Collection[DomainId]) -> Returned:
        """Return this server's counts; `linked` are the local domains that are back."""
        present = self._present(self._server)
        return Returned(sum(domain in linked for domain in present), sum(domain in self._lost for domain in present))

    def take(self, linked: Collection[DomainId], now_ms: int) -> dict[DomainId, str]:
        """Remove and return the domains that may be retired now, with the reasons."""
        newest_ms = max((lost.since_ms for lost in self._lost.values()), default=now_ms)
        if now_ms - newest_ms < SETTLE_MS or not self._can_go_on(linked):
            return {}
        return self.take_all()

    def take_all(self) -> dict[DomainId, str]:
        """Remove and return all lost domains, with the reasons, because the cell continues without them."""
        taken, self._lost = self._lost, {}
        return {domain: lost.reason for domain, lost in taken.items()}

    def take_due(self, now_ms: int, linked: Collection[DomainId] = ()) -> list[DomainId]:
        """Return the domains that are due for another boot attempt. They count as lost until they are back."""
        present = self._present(self._server)
        is_urgent = bool(self._lost) and is_reviving(self._cell) and not self._can_go_on(linked)
        again = [
            domain
            for domain, lost in self._lost.items()
            if domain in present
            and not lost.is_booting
            and now_ms - lost.since_ms >= (self._backoff_ms(domain) if is_urgent else BOOT_AGAIN_MS)
        ]
        for domain in again:
            self._lost[domain].is_booting = True
        self._boot_counts.update(again)
        return again

    def _backoff_ms(self, domain: DomainId) -> int:
        return min(BOOT_AGAIN_MS, BOOT_AGAIN_MS_MIN << min(self._boot_counts[domain], 16))

    def _present(self, server: int) -> list[DomainId]:
        records = self._cell.domains_of(server)
        return [record.domain for record in records if record.role in (Role.ACTIVE, Role.PASSIVE)]

    def _can_go_on(self, linked: Collection[DomainId]) -> bool:
        """Whether enough domains are back for the threshold that applies once servers without any have left."""
        cell = self._cell
        received = {**self._peers, self._server: self.report(linked)}
        reports = {server: received[server] for server in cell.live_servers if server in received}
        gone = [server for server, one in reports.items() if not one.back and one.lost >= len(self._present(server))]
        threshold = cell.threshold
        if gone:
            threshold = cell.mode.threshold(max(0, cell.f_prime - len(gone)), has_unfenced_departure=True)
        return sum(one.back for one in reports.values()) >= threshold


def backoff_ms(attempt: int) -> int:
    """Return how long to wait after `attempt` attempts that did not help."""
    return min(BACKOFF_MS_MAX, BACKOFF_MS_MIN << min(attempt, 16))


class RebootMonitor:
    """Decides when a cell with too few running domains restarts, in order to boot the stopped ones from their disks.

    The restart boots stopped domains from their disks, but a restarted server no longer knows which replies were
    stable. Each server therefore first stops replying, and records in `Paused` the highest request that it may have
    answered. Only requests above every server's value may be skipped automatically afterwards.
    """

    def __init__(
        self,
        server: int,
        stall_max_ms: int,
        cell: CellState,
        requests: RequestLog,
        buffer: UpdateBuffer,
        restart: CellRestart,
        *,
        lacks_donors: Callable[[], bool],
        is_repairing: Callable[[], bool],
    ) -> None:
        """Start with enough domains.

        Args:
            stall_max_ms: a vote that has been stalled for this long counts as a shortage of domains.
            lacks_donors: returns whether the remaining domains have repeatedly failed to agree on a snapshot.
            is_repairing: returns whether a fresh domain of this server is booting or loading a snapshot.
        """
        self._server = server
        self._stall_max_ms = stall_max_ms
        self._cell = cell
        self._requests = requests
        self._buffer = buffer
        self._restart = restart
        self.has_helped = True
        """Whether the last restart has helped. The core clears it at a restart, and sets it with every reply."""
        self.paused_ms: int | None = None
        """When this server stopped answering clients; None if it has not."""
        self._lacks_donors, self._is_repairing = lacks_donors, is_repairing
        self._enough_since_ms: int | None = None
        self._short_since_ms: int | None = None
        self._empty_since_ms: int | None = None
        self._order_at_ms = 0

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """Propose `RebootWanted` or `Paused` when due. Called only while this server is serving."""
        cell = self._cell
        if self._empty_since_ms is not None and any(record.server == self._server for record in copies(cell)):
            self._empty_since_ms = None
        if cell.revival.wanted_at or self._restart.is_awaited():
            self._maybe_pause(now_ms, output)
            return
        if not cell.revival.ended or not self._is_short(now_ms) or not revivable(cell):
            self._note_enough(now_ms)
            return
        if self._short_since_ms is None:
            self._short_since_ms, self._enough_since_ms = now_ms, None
        attempt = self.failed_count
        if now_ms >= max(self._order_at_ms, self._short_since_ms + backoff_ms(attempt)):
            self._order_at_ms = now_ms + REBOOT_AGAIN_MS
            output.proposals.append(encode_entry(RebootWanted(cell.sequence, attempt)))

    @property
    def failed_count(self) -> int:
        """Number of consecutive restarts that have not helped."""
        return 0 if self.has_helped else self._cell.revival.attempt + 1

    def _note_enough(self, now_ms: int) -> None:
        self._short_since_ms = None
        if self._enough_since_ms is None:
            self._enough_since_ms = now_ms
        self.has_helped |= now_ms - self._enough_since_ms >= HEALTHY_MS

    def _is_short(self, now_ms: int) -> bool:
        """Whether the remaining domains are too few, or disagree too much, to answer or to provide a snapshot."""
        if departure_helps(self._cell):
            return False
        if self._lacks_donors():
            return True
        running = {self._server, *self._restart.missing}  # the other live servers are waiting for a restart
        if sum(record.server in running for record in distinct_copies(self._cell)) < self._cell.threshold:
            return True
        record = self._lowest_open()
        if record is None or not record.votes or record.is_held or self._cell.domains_in(Role.PASSIVE):
            return False
        return now_ms - record.first_vote_ms >= self._stall_max_ms

    def _lowest_open(self) -> RequestRecord | None:
        return next((one for one in self._requests.records(self._buffer.prefix + 1) if one.stable_digest is None), None)

    def _maybe_pause(self, now_ms: int, output: CoreOutput) -> None:
        if self.paused_ms is not None:
            return
        self.paused_ms = now_ms
        records = self._requests.records(self._buffer.prefix + 1)
        stable = [record.sequence for record in records if record.stable_digest is not None and not record.is_skipped]
        revival = self._cell.revival
        if revival.wanted_at:
            output.proposals.append(encode_entry(Paused(revival.wanted_at, max(stable, default=self._buffer.prefix))))
        domains = [record.domain for record in revivable(self._cell)]
        output.events.append(NamedEvent("cell_reboots", {"domains": domains, "attempt": revival.attempt + 1}))

    def may_leave(self, now_ms: int) -> bool:
        """Whether a server without domains may leave. The cell can no longer boot its stopped domains once it has."""
        cell = self._cell
        if self._empty_since_ms is None:
            self._empty_since_ms = now_ms
        # Unless it should stay and repair, it leaves at once, or after a moment if it has disks that could be booted.
        if not stays_without_domains(cell, self._server):
            has_disks = is_reviving(cell) and any(record.server == self._server for record in revivable(cell))
            return not has_disks or now_ms - self._empty_since_ms >= COMMON_CAUSE_MS
        if now_ms - self._empty_since_ms < LEAVE_MS or self._is_repairing():
            return False
        record, peers = self._lowest_open(), self._restart.serving()
        if cell.revival.wanted_at or (record and record.deadly_at):
            return False
        # The serving peers must keep `T + f'` copies, with the values that apply after this departure.
        needed = threshold_after_departure(cell) + max(0, cell.f_prime - 1)
        return cell.table.count_distinct(copy for copy in copies(cell) if copy.server in peers) >= needed
