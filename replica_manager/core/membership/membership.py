"""The member state of one server, and its transitions: joining, returning after a process restart, and leaving.

    State       Event                                 Next state  Transition
    ----------  ------------------------------------  ----------  ---------------------
    LEARNING    its own `ServerJoined` is delivered   SERVING     on_membership_changed
    SERVING     it has paused for a cell restart      RETURNING   _maybe_reboot
    SERVING     none of its domains can vote          (leaves)    maybe_leave
    RETURNING   every live server has restarted       RESTARTING  look_around
    RESTARTING  every domain is back or retired       SERVING     on_cell_restarted
    RETURNING,  the cell has continued without it     (rejoins)   look_around
    RESTARTING

A server that leaves or rejoins discards its core, and starts a new one as `LEARNING`.

A restarted server has lost its votes and no longer knows which replies were stable, so it never simply resumes. It is
`RETURNING` until its peers' status messages decide between two cases:

1. A live peer is serving, so the cell has continued without this server. It rejoins as a learner (`LEARNING`) under a
   new incarnation, which is in no quorum and so cannot contradict what its earlier process run promised. It resumes
   with its own disks or loads snapshots, and asks to join only when its domains are nearly up to date. `ServerJoined`
   thus raises `T` at the same log position at which it adds the domains that can meet it.
2. Every live server has restarted, so there is no running domain to take a snapshot from. The servers become
   `RESTARTING`, and boot their domains from their disks (`cell_restart`).

See docs/internals/rules.md, L3: a server without domains leaves, and L9: a server joins only with domains that can
vote.
"""

from collections.abc import Callable, Collection, Iterable

from replica_manager.core.cell.effects import CellRestarted
from replica_manager.core.cell.entries import (
    Convicted,
    DomainReady,
    RepairPoint,
    Resuming,
    Stopped,
    Suspected,
    decode_entry,
    encode_entry,
)
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.cell.state_points import REPAIR
from replica_manager.core.membership.cell_restart import CellRestart, RebootMonitor
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.core.recovery.fresh_domain import FreshNeed
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import Relay, StatusMessage
from replica_manager.protocol.roles import Role

NEXT_STATE = {
    MemberState.LEARNING: MemberState.SERVING,
    MemberState.SERVING: MemberState.RETURNING,
    MemberState.RETURNING: MemberState.RESTARTING,
    MemberState.RESTARTING: MemberState.SERVING,
}
JOIN_AGAIN_MS = 1_000
RELAY_AGAIN_MS = 1_000
ASK_AGAIN_MS = 1_000
PAUSED_MS = 2_000
"""How long a paused server waits for the other servers' `Paused` entries. A crashed server never proposes one."""
RESTART_MS = 10_000
"""How long a paused server then waits for all peers to stop serving. Without witnesses, a server that restarts while a
peer's old process is still running would have to rejoin.
"""
RELAYED = (RepairPoint, Resuming, DomainReady, Stopped, Suspected, Convicted)
"""The entries that a learner asks a serving peer to propose for it."""


class Membership:
    """The member state of one server, and what it knows about the states of its peers."""

    def __init__(
        self,
        server: int,
        member_state: MemberState,
        timeout_ms: int,
        cell: CellState,
        need: FreshNeed,
        restart: CellRestart,
        reboot: RebootMonitor,
        *,
        incarnation: Callable[[], int],
        on_learners: Callable[[], None],
    ) -> None:
        """Start in the member state `member_state`.

        Args:
            server: this server's id.
            member_state: the initial member state.
            timeout_ms: how long a joining server may be unreachable before its fresh domains are retired.
            cell: roles and membership.
            need: provides the domains with which this server joins.
            restart: boots this server's domains in a cell restart.
            reboot: restarts the cell when too few domains are left.
            incarnation: see `CoreHooks`.
            on_learners: called when `learners` may have changed.
        """
        self._server = server
        self.member_state = member_state
        self._incarnation = incarnation
        self._cell = cell
        self._need = need
        self._restart = restart
        self._on_learners = on_learners
        self._reboot = reboot
        self._now_ms = 0
        self.learners = {server} if member_state is MemberState.LEARNING else set()
        """Servers that follow the agreed log but are in no quorum, perhaps including this one. They receive the same
        messages as live servers.
        """
        self._abandonment = Abandonment(server, timeout_ms, cell, self.learners)
        self._has_asked_to_leave = False
        self._join_at_ms = 0
        self._ask_at_ms = 0
        self._relayed: dict[bytes, None] = {}
        """Relayed entries that have not been delivered yet, oldest first."""
        self._relay_at_ms = 0
        self.replays_through = 0
        """The last position that an earlier process of this server is known to have delivered."""
        need.is_joining = member_state is MemberState.LEARNING

    @property
    def is_coming_back(self) -> bool:
        """Whether this server has restarted, and it is not decided yet whether it keeps its log and its domains."""
        return self.member_state in (MemberState.RETURNING, MemberState.RESTARTING)

    @property
    def is_current(self) -> bool:
        """Whether this server has read the agreed log up to the present, or at least as far as a serving peer had."""
        if self.member_state is not MemberState.LEARNING:
            return self.member_state is MemberState.SERVING
        through = self._need.earlier_runs_through
        return through is not None and self._cell.sequence >= through and not self._cell.is_live(self._server)

    def was_reported(self, sequence: int) -> bool:
        """Whether an earlier process of this server, or a peer that serves, has already delivered this position.

        Later entries are news, even before this server serves: in a cell restart, no serving peer reports them (Q4).
        """
        if self.member_state is MemberState.SERVING:
            return False
        through = self._need.earlier_runs_through
        if through is None:  # a learner is in no quorum, so it has every entry from a member
            return self.member_state is MemberState.LEARNING or sequence <= self.replays_through
        return sequence <= max(through, self.replays_through)

    def follows(self, server: int) -> bool:
        """Whether a peer follows the agreed log, as a live server or as a learner."""
        return server in self._cell.live_servers or server in self.learners

    def is_learning(self, server: int) -> bool:
        """Whether a peer reports that it is a learner. It may have delivered its own removal before this server has."""
        return server in self._restart.learning_peers()

    def _set_state(self, member_state: MemberState, output: CoreOutput) -> None:
        former, self.member_state = self.member_state, member_state
        assert NEXT_STATE[former] is member_state, f"L4, L9: a {former.value} server cannot become {member_state.value}"
        assert member_state is not MemberState.SERVING or self._cell.is_live(self._server), "L9: only a member serves"
        output.has_new_member_state = True
        self._broadcast_status(output)
        output.events.append(NamedEvent("standing_changed", {"standing": member_state.value, "former": former.value}))

    # -- peers -------------------------------------------------------------------------------------------------

    def send_status(self, server: int, output: CoreOutput) -> None:
        """Send this server's member state to a peer. Called for each new connection and after each change."""
        output.sends.append((server, StatusMessage(self.member_state.value, self._cell.sequence)))
        if self.member_state is MemberState.RESTARTING:
            output.sends.append((server, self._restart.report()))

    def _broadcast_status(self, output: CoreOutput) -> None:
        for server in sorted(self._cell.members):
            if server != self._server:
                self.send_status(server, output)

    def maybe_ask(self, now_ms: int, output: CoreOutput) -> None:
        """Repeat the status message while this server is not serving: it waits for replies, which may be lost."""
        if self.member_state is not MemberState.SERVING and now_ms >= self._ask_at_ms:
            self._ask_at_ms = now_ms + ASK_AGAIN_MS
            self._broadcast_status(output)

    def on_status_message(self, server: int, standing: MemberState, delivered: int, output: CoreOutput) -> None:
        """Handle a peer's member state and the log position that it had delivered.

        Every entry from an earlier process run of this server is before that position or still being ordered.
        """
        self._restart.note_peer(server, standing, delivered)
        if standing is MemberState.SERVING and self._need.earlier_runs_through is None:
            self._need.earlier_runs_through = delivered
        if standing is not MemberState.SERVING and self.member_state is MemberState.SERVING:
            self.send_status(server, output)
        self._note_learners()

    def on_peer_down(self, server: int) -> None:
        """Forget the member state of a peer whose link has failed."""
        self._restart.forget_peer(server)
        self._note_learners()

    def _note_learners(self) -> None:
        """Recompute `learners`: the servers that report that they are learning and are not live."""
        self.learners.clear()
        self.learners.update(self._restart.learning_peers().difference(self._cell.live_servers))
        if self.member_state is MemberState.LEARNING:
            # Even if the log, as far as it is delivered here, still lists this server as live from an earlier run.
            self.learners.add(self._server)
        self._on_learners()

    # -- joining -----------------------------------------------------------------------------------------------

    def on_membership_changed(self, output: CoreOutput) -> None:
        """Handle a server leaving or joining. If this server has joined, it starts serving."""
        own = self._cell.members[self._server]
        # A learner also delivers entries in which an earlier incarnation was live, so the incarnation must match.
        if self.member_state is MemberState.LEARNING and own.is_live and own.incarnation == self._incarnation():
            self._need.is_joining = False
            self._set_state(MemberState.SERVING, output)
            # Propose the undelivered relayed entries directly: a domain may have stopped since the request to join.
            output.proposals.extend(self._relayed)
            self._relayed.clear()
        self._note_learners()

    def maybe_join(self, now_ms: int, output: CoreOutput) -> None:
        """Ask to join once the fresh domains are ready, and repeat the request until the server has joined."""
        domains = self._need.domains_to_join()
        if domains is not None and now_ms >= self._join_at_ms:
            self._join_at_ms = now_ms + JOIN_AGAIN_MS
            output.joins_with = domains

    def relay(self, output: CoreOutput) -> None:
        """Send a learner's proposals to a serving peer, because a learner cannot propose entries itself."""
        if self.member_state is not MemberState.LEARNING:
            return
        wanted = [payload for payload in output.proposals if isinstance(decode_entry(payload), RELAYED)]
        self._relayed.update(dict.fromkeys(wanted))
        self._send_to_one(wanted, output)
        output.proposals = []

    def _send_to_one(self, payloads: Iterable[bytes], output: CoreOutput) -> None:
        """Relay to a peer that reports that it is serving. The delivered log may be too old to show which are live."""
        for receiver in self._restart.serving()[:1]:
            output.sends.extend((receiver, Relay(payload)) for payload in payloads)

    def on_ordered(self, payload: bytes) -> None:
        """Stop relaying an entry that has been delivered."""
        self._relayed.pop(payload, None)

    def _relay_again(self, now_ms: int, output: CoreOutput) -> None:
        """Repeat undelivered entries: the message may be lost, or the peer may crash. A duplicate entry is ignored."""
        if self._relayed and self.member_state is MemberState.LEARNING and now_ms >= self._relay_at_ms:
            self._relay_at_ms = now_ms + RELAY_AGAIN_MS
            self._send_to_one(self._relayed, output)

    # -- returning after a restart -----------------------------------------------------------------------------

    def look_around(self, now_ms: int, output: CoreOutput) -> None:
        """Decide whether this restarted server must rejoin or the whole cell restarts, and advance that restart."""
        paused_ms = self._reboot.paused_ms
        if paused_ms is not None:
            # This is still the process that paused for the restart; it has yet to exit.
            is_last = not any(map(self._cell.is_live, self._restart.serving()))
            output.must_restart = is_last or now_ms - paused_ms >= RESTART_MS
            return
        if self._restart.has_missed_the_cell():
            output.must_rejoin = True
        if self.member_state is MemberState.RETURNING and self._restart.is_together:
            self._set_state(MemberState.RESTARTING, output)
        if self.member_state is MemberState.RESTARTING:
            self._restart.maybe_begin(now_ms, self._cell.sequence + 1, output)
            self._restart.see_to_lost(now_ms, output)
            if self._cell.restarting is not None:
                self._restart.maybe_answer(self._cell.restarting.token, output)

    def on_cell_restarted(self, effect: CellRestarted, output: CoreOutput) -> bool:
        """Handle the end of a cell restart; return whether this server starts serving."""
        is_ours = self._restart.on_restarted(effect, output)
        data = {"settled_through": effect.settled_through, "cursors": dict(effect.cursors)}
        output.events.append(NamedEvent("cell_restarted", data))
        if (
            self.member_state is not MemberState.RESTARTING
            or not is_ours
            or self._server not in self._cell.live_servers
        ):
            return False
        self._set_state(MemberState.SERVING, output)
        return True

    # -- leaving -----------------------------------------------------------------------------------------------

    def maybe_leave(self, output: CoreOutput) -> None:
        """Leave the cell if no local domain can vote, unless this is the last live server.

        Such a server keeps `T` high without contributing a vote, which could block the cell forever. It therefore
        counts as crashed (docs/internals/rules.md, L3: a server without domains leaves).
        """
        live = self._cell.live_servers
        if self._has_asked_to_leave or self.member_state is not MemberState.SERVING:
            return
        if live == (self._server,) or self._server not in live:
            return
        roles = {record.role for record in self._cell.domains_of(self._server)}
        if Role.ACTIVE in roles or Role.PASSIVE in roles:
            return
        if self._reboot.may_leave(self._now_ms):
            self._has_asked_to_leave = True
            output.events.append(NamedEvent("server_leaves", {"reason": "none of its domains can vote"}))
            output.is_leaving = True

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """Run the periodic checks of a serving server or a learner."""
        self._now_ms = now_ms
        if self.member_state is MemberState.SERVING:
            self._abandonment.on_timer(now_ms, output)
            if is_reviving(self._cell):
                self.maybe_leave(output)
                self._maybe_reboot(now_ms, output)
        self.maybe_join(now_ms, output)
        self._relay_again(now_ms, output)

    def _maybe_reboot(self, now_ms: int, output: CoreOutput) -> None:
        """Once all live servers have paused, or after `PAUSED_MS`, announce that this server is about to restart."""
        self._reboot.on_timer(now_ms, output)
        paused_ms = self._reboot.paused_ms
        if paused_ms is None:
            return
        if self._cell.revival.paused.keys() >= set(self._cell.live_servers) or now_ms - paused_ms >= PAUSED_MS:
            self._set_state(MemberState.RETURNING, output)


class Abandonment:
    """Retires the fresh domains of a joining server that has disappeared.

    Their open snapshot position would block every other snapshot, and a roll-out that is being rolled back would wait
    for them. When a live server disappears, it is removed from the cell, which closes its position. A joining server is
    in no configuration and is never declared crashed, so the lowest live server retires its domains after a timeout.
    """

    def __init__(self, server: int, timeout_ms: int, cell: CellState, learners: Collection[int]) -> None:
        """A server has disappeared if it has been neither live nor in `learners` for `timeout_ms`."""
        self._server = server
        self._timeout_ms = timeout_ms
        self._cell = cell
        self._learners = learners
        self._absent_since_ms: dict[int, int] = {}
        """Server → since when it has been absent."""

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """On the lowest live server, propose `Stopped` for the fresh domains of servers that have disappeared."""
        live = self._cell.live_servers
        present = {*live, *self._learners}
        vanished = [(host, domain) for host, domain in self._awaited() if host not in present]
        self._absent_since_ms = {host: self._absent_since_ms.get(host, now_ms) for host, _ in vanished}
        if self._server != min(live, default=-1):
            return
        timed_out = {host for host, since_ms in self._absent_since_ms.items() if now_ms - since_ms >= self._timeout_ms}
        for host, domain in vanished:
            if host in timed_out:
                self._absent_since_ms[host] = now_ms
                reason = f"server {host} disappeared while it was joining"
                output.proposals.append(encode_entry(Stopped(domain, reason, self._cell.sequence)))

    def _awaited(self) -> list[tuple[int, DomainId]]:
        """Return `(server, domain)` for each fresh domain that blocks the end of a snapshot or of a roll-out."""
        point = self._cell.state_point
        if point is not None:
            return [(point.host, domain) for domain in point.domains] if point.kind == REPAIR else []
        if self._cell.roll_outs.current is None:
            return []
        return [(record.server, record.domain) for record in self._cell.domains_in(Role.STARTING)]
