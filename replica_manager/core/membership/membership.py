"""What one server is to its cell, and how it comes in, comes back and goes.  Pure.

Source: design "Cell restart", "Server crash, leave, join"; `L3`, `L9` of its list of traps.
"""

from collections.abc import Callable, Iterable

from replica_manager.core.cell.effects import CellRestarted
from replica_manager.core.cell.entries import Convicted, DomainReady, RepairPoint, Stopped, Suspected, decode_entry
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.membership.abandonment import Abandonment
from replica_manager.core.membership.cell_restart import CellRestart
from replica_manager.core.membership.lost_domains import FIRST_VERSION_THAT_TELLS
from replica_manager.core.membership.reboot import Rebooting
from replica_manager.core.output import CoreOutput, NamedEvent
from replica_manager.core.recovery.fresh_need import FreshNeed
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import Relay, StatusMessage
from replica_manager.protocol.roles import Role

JOIN_AGAIN_MS = 1_000
RELAY_AGAIN_MS = 1_000
ASK_AGAIN_MS = 1_000
PAUSED_MS = 2_000
"""How long a paused server waits for the `Paused` of the others: one that has crashed orders none."""
RESTART_MS = 10_000
"""How long it waits until no peer says that it serves.  Without witnesses, a server that starts again while a peer's
former process runs has to rejoin."""
RELAYED = (RepairPoint, DomainReady, Stopped, Suspected, Convicted)
"""Entries that a server in no quorum has others order."""


class Membership:
    """The standing of one server, and what it knows of its peers' ones."""

    def __init__(
        self,
        server: int,
        standing: MemberState,
        patience_ms: int,
        cell: CellState,
        need: FreshNeed,
        restart: CellRestart,
        on_learners: Callable[[], None],
        rebooting: Rebooting | None = None,
    ) -> None:
        """Begin.

        Args:
            server: this one.
            standing: what it is at first.
            patience_ms: how long a server that is to join may be absent.
            cell: roles and membership.
            need: has the domains with which this server joins.
            restart: brings its domains back.
            on_learners: called when `learners` may have changed.
            rebooting: restarts the cell when too few domains are left; None: this server never does.
        """
        self._server = server
        self.standing = standing
        self.incarnation = 1
        """Under which this server joins, or has joined; the shell sets it before anything is delivered."""
        self._cell = cell
        self._need = need
        self._restart = restart
        self._on_learners = on_learners
        self._rebooting = rebooting
        self._now_ms = 0
        self.learners = {server} if standing is MemberState.LEARNING else set()
        """Servers in no quorum that follow the order, this one perhaps among them: they get what live servers get."""
        self._abandonment = Abandonment(server, patience_ms, cell, self.learners)
        self._has_asked_to_leave = False
        self._join_at_ms = 0
        self._ask_at_ms = 0
        self._relayed: dict[bytes, None] = {}
        """What others were asked to order and have not ordered yet, in order."""
        self._relay_at_ms = 0
        need.is_joining = standing is MemberState.LEARNING

    @property
    def is_coming_back(self) -> bool:
        """Whether it is not known yet what becomes of this server's memory and domains."""
        return self.standing in (MemberState.RETURNING, MemberState.RESTARTING)

    @property
    def is_current(self) -> bool:
        """Whether this server has read the order up to the present, or at least up to where a serving peer was."""
        if self.standing is not MemberState.LEARNING:
            return self.standing is MemberState.SERVING
        through = self._need.former_lives_through
        return through is not None and self._cell.sequence >= through and not self._cell.is_live(self._server)

    def follows(self, server: int) -> bool:
        """Whether a peer follows the order, in a quorum or not."""
        return server in self._cell.live_servers or server in self.learners

    def is_learning(self, server: int) -> bool:
        """Whether a peer says that it learns: it may have read that its former self left before this server has."""
        return server in self._restart.learning_peers()

    def _stand(self, standing: MemberState, output: CoreOutput) -> None:
        former, self.standing = self.standing, standing
        output.has_new_standing = True
        self._say_presence_to_all(output)
        output.events.append(NamedEvent("standing_changed", {"standing": standing.value, "former": former.value}))

    # -- peers -------------------------------------------------------------------------------------------------

    def send_status(self, server: int, output: CoreOutput) -> None:
        """Tell a peer what this server is: once per connection, and when it has changed."""
        output.sends.append((server, StatusMessage(self.standing.value, self._cell.sequence)))
        if self.standing is MemberState.RESTARTING and self._cell.version >= FIRST_VERSION_THAT_TELLS:
            output.sends.append((server, self._restart.report()))

    def _say_presence_to_all(self, output: CoreOutput) -> None:
        for server in sorted(self._cell.members):
            if server != self._server:
                self.send_status(server, output)

    def maybe_ask(self, now_ms: int, output: CoreOutput) -> None:
        """Who does not serve says so again and again: what is said back may be lost, and this server waits for it."""
        if self.standing is not MemberState.SERVING and now_ms >= self._ask_at_ms:
            self._ask_at_ms = now_ms + ASK_AGAIN_MS
            self._say_presence_to_all(output)

    def on_status_message(self, server: int, standing: MemberState, delivered: int, output: CoreOutput) -> None:
        """A peer says what it is, and how far it had read the order then.

        What former lives of this server did is ordered before that, or on its way.
        """
        self._restart.note_peer(server, standing, delivered)
        if standing is MemberState.SERVING and self._need.former_lives_through is None:
            self._need.former_lives_through = delivered
        if standing is not MemberState.SERVING and self.standing is MemberState.SERVING:
            self.send_status(server, output)
        self._note_learners()

    def on_peer_down(self, server: int) -> None:
        """A link to a peer broke."""
        self._restart.forget_peer(server)
        self._note_learners()

    def _note_learners(self) -> None:
        """Whoever learns and is not live (any more) gets what live servers get."""
        self.learners.clear()
        self.learners.update(self._restart.learning_peers().difference(self._cell.live_servers))
        if self.standing is MemberState.LEARNING:
            # Even where the order, as far as it is read here, has this server among the live ones: in a former life.
            self.learners.add(self._server)
        self._on_learners()

    # -- coming in ---------------------------------------------------------------------------------------------

    def on_membership_changed(self, output: CoreOutput) -> None:
        """A server left or joined."""
        own = self._cell.members[self._server]
        # A learner reads of its former lives too, in which it joined, or was there from the start.
        if self.standing is MemberState.LEARNING and own.is_live and own.incarnation == self.incarnation:
            self._need.is_joining = False
            self._stand(MemberState.SERVING, output)
            # What nobody has ordered for this server it orders itself: a domain may have ended since it was named.
            output.proposals.extend(self._relayed)
            self._relayed.clear()
        self._note_learners()

    def maybe_join(self, now_ms: int, output: CoreOutput) -> None:
        """Ask to be named when two domains are filled; again and again until it is so."""
        domains = self._need.domains_to_join()
        if domains is not None and now_ms >= self._join_at_ms:
            self._join_at_ms = now_ms + JOIN_AGAIN_MS
            output.joins_with = domains

    def relay(self, output: CoreOutput) -> None:
        """Have others order what a server in no quorum cannot."""
        if self.standing is not MemberState.LEARNING:
            return
        wanted = [payload for payload in output.proposals if isinstance(decode_entry(payload), RELAYED)]
        self._relayed.update(dict.fromkeys(wanted))
        self._send_to_one(wanted, output)
        output.proposals = []

    def _send_to_one(self, payloads: Iterable[bytes], output: CoreOutput) -> None:
        """Not to one that lives by the order as far as it is known here: in a former life that was this one itself."""
        for receiver in self._restart.serving()[:1]:
            output.sends.extend((receiver, Relay(payload)) for payload in payloads)

    def on_ordered(self, payload: bytes) -> None:
        """An entry was delivered; if this server had it relayed that is done."""
        self._relayed.pop(payload, None)

    def _relay_again(self, now_ms: int, output: CoreOutput) -> None:
        """A message may be lost, its receiver may end before it forwards it; an entry that comes twice is void."""
        if self._relayed and self.standing is MemberState.LEARNING and now_ms >= self._relay_at_ms:
            self._relay_at_ms = now_ms + RELAY_AGAIN_MS
            self._send_to_one(self._relayed, output)

    # -- coming back -------------------------------------------------------------------------------------------

    def look_around(self, now_ms: int, output: CoreOutput) -> None:
        """A server that has started again: did the cell go on, or does it start again too?"""
        paused_ms = None if self._rebooting is None else self._rebooting.paused_ms
        if paused_ms is not None:
            # This is still the process that has paused.
            is_last = not any(map(self._cell.is_live, self._restart.serving()))
            output.must_restart = is_last or now_ms - paused_ms >= RESTART_MS
            return
        if self._restart.has_missed_the_cell():
            output.must_rejoin = True
        if self.standing is MemberState.RETURNING and self._restart.is_together:
            self._stand(MemberState.RESTARTING, output)
        if self.standing is MemberState.RESTARTING:
            self._restart.maybe_begin(now_ms, self._cell.sequence + 1, output)
            self._restart.see_to_lost(now_ms, output)
            if self._cell.restarting is not None:
                self._restart.maybe_answer(self._cell.restarting.token, output)

    def on_cell_restarted(self, effect: CellRestarted, output: CoreOutput) -> bool:
        """All domains are back or given up; return whether this server serves from now on."""
        is_ours = self._restart.on_restarted(effect, output)
        data = {"settled_through": effect.settled_through, "cursors": dict(effect.cursors)}
        output.events.append(NamedEvent("cell_restarted", data))
        if self.standing is not MemberState.RESTARTING or not is_ours or self._server not in self._cell.live_servers:
            return False
        self._stand(MemberState.SERVING, output)
        return True

    # -- going -------------------------------------------------------------------------------------------------

    def maybe_leave(self, output: CoreOutput) -> None:
        """A server none of whose domains can vote counts as crashed, unless it is the last one (`L3`)."""
        live = self._cell.live_servers
        if self._has_asked_to_leave or self.standing is not MemberState.SERVING:
            return
        if live == (self._server,) or self._server not in live:
            return
        roles = {record.role for record in self._cell.domains_of(self._server)}
        if Role.ACTIVE in roles or Role.PASSIVE in roles:
            return
        if self._rebooting is None or self._rebooting.may_leave(self._now_ms):
            self._has_asked_to_leave = True
            output.events.append(NamedEvent("server_leaves", {"reason": "none of its domains can vote"}))
            output.is_leaving = True

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """A tick of a server that serves or learns."""
        self._now_ms = now_ms
        if self.standing is MemberState.SERVING:
            self._abandonment.on_timer(now_ms, output)
            if is_reviving(self._cell):
                self.maybe_leave(output)
                self._maybe_reboot(now_ms, output)
        self.maybe_join(now_ms, output)
        self._relay_again(now_ms, output)

    def _maybe_reboot(self, now_ms: int, output: CoreOutput) -> None:
        """Once all have paused, tell the peers that this server is about to start again."""
        if self._rebooting is None:
            return
        self._rebooting.on_timer(now_ms, output)
        paused_ms = self._rebooting.paused_ms
        if paused_ms is None:
            return
        if self._cell.revival.paused.keys() >= set(self._cell.live_servers) or now_ms - paused_ms >= PAUSED_MS:
            self._stand(MemberState.RETURNING, output)

    # Aliases for release 0.1.0.
    say_presence = send_status
    on_presence = on_status_message
