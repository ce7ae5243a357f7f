"""The shell around a `PairedCore`, and the rules about the moment at which it releases an outcome."""

from typing import TYPE_CHECKING, Any

from replica_manager.client.paired_core import PRIMARY, ROLLED_BACK, SWITCHED, PairedCore
from replica_manager.client.voting_core import Action, Decided, Noted
from replica_manager.protocol.requests import Outcome
from tests.simulation.byzantine.clients import Call
from tests.simulation.cell.rules import require

if TYPE_CHECKING:
    from tests.simulation.byzantine.standby.cells import PairedCell, StandbyCell

EXECUTED = (Outcome.ANSWERED, Outcome.REPLY_LOST, Outcome.DISPUTED)


class _Side:
    """Presents a `PairedCore` to a client's shell as the core of one cell."""

    def __init__(self, proxy: Proxy, cell: int) -> None:
        self._proxy, self._pair, self._cell = proxy, proxy.core, cell
        self.submit, self.on_timer = self._pair.submit, self._pair.on_timer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pair.cores[self._cell], name)

    @property
    def next_timer_ms(self) -> float:
        return self._pair.next_timer_ms

    def receive(self, server: int, message: Any, now_ms: float) -> None:
        self._pair.receive(self._cell, server, message, now_ms)

    def take_output(self, now_ms: float) -> list[Action]:
        for cell, action in self._pair.take_output(now_ms):
            self._proxy.act(cell, action)
        return []


class Proxy:
    """Joins the idle clients that have one name in the two cells."""

    def __init__(self, name: str, primary: PairedCell, standby: StandbyCell) -> None:
        self.name, self._primary, self._standby = name, primary, standby
        self._clients = near, far = primary.clients[name], standby.clients[name]
        self.core = PairedCore(near.core, far.core, near.settings, lambda: primary.world.random.randbytes(16))
        self.calls = far.calls = near.calls
        self.submit = near.submit
        self.cells: dict[bytes, int] = {}
        """By payload, the cell from which the outcome came."""
        self.has_warned = False
        """Whether it has said that the promotion may have erased what it had acknowledged."""
        for cell, client in enumerate(self._clients):
            client.core = _Side(self, cell)

    @property
    def open_calls(self) -> list[Call]:
        """The calls without an outcome."""
        return [call for call in self.calls if call.outcome is None]

    def act(self, cell: int, action: Action) -> None:
        """Check and carry out an action."""
        if isinstance(action, Noted) and action.kind in (SWITCHED, ROLLED_BACK):
            order = self._standby.order
            require(order.is_promoted and self.core.cut == order.copied, "Y7: the handover states the cut", action)
            self.has_warned = action.kind == ROLLED_BACK
            return
        self._clients[cell].act(action)
        if isinstance(action, Decided):
            self.cells[(call := self.calls[action.token]).payload] = cell
            if cell == PRIMARY and call.outcome in EXECUTED:
                self._check_release(call)

    def _check_release(self, call: Call) -> None:
        """A promotion could follow at once, so this notices a missing rule in runs that have none."""
        primary, copied = self._primary.order, self._standby.order.copied
        is_told = any(one.state.membership.pairing.awaits for one in self.core.cores[PRIMARY].epochs.handovers)
        if not is_told or not primary.memberships[-1].pairing.awaits:
            return
        if not self._primary.reads.is_unordered(call):
            self._primary.note("held reply")
            is_copied = any(one.payload == call.payload for one in primary.operations[:copied])
            require(is_copied, "Y4: a reply waits for the standby", call)
        elif call.payload.startswith(b"get "):
            self._primary.note("held read")
            require(call.invoked_us < self._standby.serving_us, "Y5: the primary answers no read once replaced", call)
            key = call.payload.split(b" ")[1]
            is_copied = any(rows.get(key, b"") == call.reply for rows in primary.states[: copied + 1])
            require(is_copied, "Y5: a read shows only what the standby has", call)
