"""`spare recover --hosts`: the product chooses and orders the steps, on a model of four hosts whose steps may fail."""

import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from replica_manager.admin.host_recovery import Record, Turn
from replica_manager.deploy.hosts.recovery import turn as turns
from replica_manager.protocol.control_errors import ControlError
from tests.agreement.pbft.fake_signer import membership_of
from tests.restores.simulated.cells import Cell, Files

if TYPE_CHECKING:
    from tests.restores.simulated.world import SimulatedWorld

FAILURE_SHARE = 0.04


class SimulatedHosts:
    """A `Site`. It checks K8 and K9 itself; the loss of the state shows as a broken rule O1."""

    def __init__(self, world: SimulatedWorld, cell: Cell, draw: random.Random) -> None:
        self._world, self._cell, self._draw, self.report = world, cell, draw, world.say
        self.hosts, self._record = {server: f"h{server}" for server in range(4)}, Record()
        self._named = dict[int, bytes]()
        """The key of each server in the newest epoch, if a turn has created it."""
        self._here = self._ticket = b""
        """The key on the workstation, and the one with which a host may begin a log."""
        self._sent = set[bytes]()
        self._away: int | None = None

    def recover(self, servers: set[int]) -> None:
        if self._away is not None and not self._cell.absent_count:  # Another command has given it a key.
            self._named.pop(self._away, None)
            self._away, self._here = None, b""
        while servers:
            servers.discard(turns.take_turn(self, servers).server)

    def _effect(self, action: Callable[[], object] = lambda: None) -> None:
        """The command may be killed, or get an error, before or after an effect."""
        for part in (action, self._world.before_effect):
            if self._draw.random() < FAILURE_SHARE:
                raise ControlError("a host does not answer", "repeat the command")
            part()

    @property
    def _absent(self) -> list[int]:
        order = dict.fromkeys([*([] if self._away is None else [self._away]), 1, 2, 3])
        return list(order)[: self._cell.absent_count] if self._cell.runs else list(self.hosts)

    def now_s(self) -> float:
        return next(self._world.numbers)

    def load(self) -> Record:
        return self._record

    def store(self, record: Record) -> None:
        self._world.before_effect()
        self._record = record

    def survey(self) -> turns.Findings:
        if not (self._cell.agrees and self._cell.has_managers):
            raise ControlError(f"cell {self._cell.name} does not serve")
        sound = self.hosts.keys() - self._absent
        return turns.Findings(membership_of(), sound, sound, ())

    def create_key(self, server: int) -> bytes:
        self._here = b"%d" % next(self._world.numbers)
        return self._here

    def holds_current_key(self, turn: Turn) -> bool:
        return self._here == turn.key == self._named.get(turn.server)

    def lock_out(self, turn: Turn) -> None:
        def begin_epoch() -> None:
            self._cell.absent_count += turn.server not in self._absent
            self._named[turn.server], self._away = turn.key, turn.server

        self._effect(begin_epoch)
        assert self._cell.agrees, "K8: a turn has stopped the cell"

    def reinstall(self, turn: Turn) -> bool:
        if len(self.hosts.keys() - {turn.server, *self._absent}) < 2:
            raise ControlError("too few other servers have the state")
        self._erase(turn)
        return False

    def _erase(self, turn: Turn) -> None:
        assert self.holds_current_key(turn), "K8: a host is erased, and its server needs a quorum for its next key"
        assert turn.key not in self._sent, "K9: a key outlives the reinstallation of a host that had it"
        if self._away != turn.server:
            self._cell.files = Files()
        self._effect()

    def install(self, turn: Turn) -> bool:
        self._erase(turn)
        return False

    def copy_key(self, turn: Turn) -> None:
        def copy() -> None:
            self._sent.add(turn.key)
            self._ticket = turn.key

        assert self._here == turn.key, "K9: a key is copied again after its server may have started"
        self._effect(copy)

    def start(self, turn: Turn) -> None:
        def admit() -> None:
            if self._ticket == turn.key == self._named.get(turn.server) and self._cell.runs:
                self._cell.absent_count -= turn.server in self._absent
                self._ticket, self._away = b"", None

        self._here = b""
        self._effect(admit)

    def confirm(self, turn: Turn) -> None:
        self._effect()
        if turn.server in self._absent or not self._cell.agrees:
            raise ControlError(f"server {turn.server} is not confirmed to be sound", "repeat the command")

    def clean_up(self, turn: Turn) -> None:
        self._world.before_effect()
