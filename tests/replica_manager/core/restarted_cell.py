"""A whole cell of manager cores that comes back from logs and disks, each of them as far as a test wants."""

from collections.abc import Mapping, Sequence

from agreement.paxos.messages import Change, Entry
from exec_wrapper.protocol.wire import Execute, Sync, ToWrapper
from replica_manager.core.cell.effects import RequestAccepted, StateCompared
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.manager import ManagerCore
from replica_manager.core.output import CoreOutput
from replica_manager.core.settings import CoreSettings
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.modes import ModeName
from replica_manager.protocol.peer_messages import StatusMessage
from replica_manager.protocol.version import FLOOR_VERSION
from tests.replica_manager.core.lockstep_cell import LockstepCell, core_settings, new_core, state_at
from tests.simulation.fake_domain import FakeDomain


class RestartedCell(LockstepCell):
    """Cores with the memory of former ones; `come_back` has them meet."""

    def __init__(
        self,
        agreed: Sequence[Entry | Change],
        disks: Mapping[DomainId, int],
        bases: Sequence[int] = (0, 0),
        known: int | None = None,
        f: int = 1,
        mode: ModeName = "spare",
    ) -> None:
        """Read the logs again.

        Args:
            agreed: the agreed order of the former cell, from number 1.
            disks: the first number that is not on the disk, of each domain that has one.
            bases: where the log of each server begins, behind a checkpoint of the cell state.
            known: up to where a server alone knows what was decided; the rest is delivered when they have met.  None:
                everything.
            f: faults that the cell tolerates.
            mode: how it replicates.
        """
        known = len(agreed) if known is None else known
        run_id = len(agreed) + 1
        self._begin(
            [
                _recalled(core_settings(server, f, mode_name=mode), agreed[:known], base, run_id)
                for server, base in enumerate(bases)
            ]
        )
        self.agreed, self.sequence = list(agreed[:known]), known
        self._tail = agreed[known:]
        self.disks = {domain: domain_at(domain, agreed, cursor, f) for domain, cursor in disks.items()}
        self.rejoining: list[int] = []
        """Servers that found that the cell went on without them."""
        self.syncs = True
        """Whether disks are written when domains are told to sync; else they do not answer."""
        self._compared: list[StateCompared] = []
        for core in self.cores:
            core.take_output()  # what a former process has ordered again would be told as its own

    def come_back(self, limit_ms: int = 10_000) -> None:
        """Have the servers meet and their domains boot; return when all servers serve."""
        self._send_member_states()
        for core in self.cores:
            core.on_timer(self.now_ms)
        self.order.extend(self._tail)
        for _ in range(limit_ms // 50):
            self.tick(50)
            if all(core.member_state is MemberState.SERVING for core in self.cores):
                return
        raise AssertionError(f"servers are {[core.member_state.value for core in self.cores]}")

    def states(self) -> list[dict[bytes, bytes]]:
        """Return the states of all domains that are there."""
        return [self.domains[name].rows for core in self.cores for name in core.feeds if name in self.domains]

    def points_compared(self) -> list[dict[DomainId, bytes]]:
        """Return the state digests of every checkpoint that ended, as server 0 has them."""
        return [dict(compared.digests) for compared in self._compared]

    def _hand(self, core: ManagerCore, domain: DomainId, frame: ToWrapper) -> None:
        if self.syncs or not isinstance(frame, Sync):
            super()._hand(core, domain, frame)

    def _send_member_states(self) -> None:
        for server, core in enumerate(self.cores):
            for peer in range(len(self.cores)):
                if peer != server:
                    self.cores[peer].on_peer_message(
                        server, StatusMessage(core.member_state.value, core.cell.sequence), self.now_ms
                    )

    def _serve(self, core: ManagerCore, output: CoreOutput) -> None:
        super()._serve(core, output)
        if core is self.cores[0]:
            self._compared += [point for point in output.points if isinstance(point, StateCompared)]
        if output.has_new_member_state:
            self._send_member_states()
        if output.must_rejoin:
            self.rejoining.append(core.settings.server)
        for domain in output.boots_from_disk:
            disk = self.disks.get(domain)
            if disk is None:
                core.on_boot_failed(domain, "its disk is not there")
                continue
            self.domains[domain], self.running[domain] = disk, True
            core.on_domain_linked(domain, disk.hello())


def _recalled(settings: CoreSettings, agreed: Sequence[Entry | Change], base: int, run_id: int) -> ManagerCore:
    cell = state_at(FLOOR_VERSION, settings)
    for sequence, entry in enumerate(agreed[:base], 1):
        apply(cell, sequence, entry)
    core = new_core(settings, 0, MemberState.RETURNING, CellState.decode(cell.encode()), run_id)
    for sequence, entry in enumerate(agreed[base:], base + 1):
        core.deliver(sequence, entry)
    return core


def domain_at(name: str, agreed: Sequence[Entry | Change], cursor: int, f: int = 1) -> FakeDomain:
    """Return a domain that has executed everything before `cursor`."""
    cell, domain = state_at(FLOOR_VERSION, core_settings(0, f)), FakeDomain(name)
    for sequence, entry in enumerate(agreed[: cursor - 1], 1):
        for effect in apply(cell, sequence, entry):
            if isinstance(effect, RequestAccepted):
                domain.receive(Execute(domain.previous, sequence, effect.timestamp_us, effect.seed, effect.payload))
    domain.cursor, domain.previous = cursor, cursor - 1
    domain.executed.clear()
    return domain
