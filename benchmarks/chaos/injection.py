"""Injects faults, and undoes the temporary ones."""

import socket
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path

from benchmarks.chaos.cell_under_test import CellUnderTest
from benchmarks.chaos.disk_faults import fill
from benchmarks.chaos.event_tail import EventTail
from benchmarks.chaos.fault_kinds import KINDS, Mechanism
from benchmarks.chaos.load import Load
from benchmarks.chaos.schedule import FaultPart, Target
from benchmarks.harness.environment import now_us
from images.fault_orders import FaultKind as OrderedKind
from images.fault_orders import FaultOrder
from replica_manager.admin.cell_view import CellView
from replica_manager.deploy.machine.network import partitions as cuts
from replica_manager.protocol.addresses import parse_address
from replica_manager.protocol.control_errors import ControlError

AMOUNTS = {"slow": 3000, "flood": 2000, "garbage": 1000}
"""The default `amount` of each fault; see `FaultPart.amount`."""
PROBE_TIMEOUT_S = 1.5
US_PER_S = 1_000_000


@dataclass(slots=True)
class Injected:
    """A fault that has been injected."""

    part: FaultPart
    target: Target
    at_us: int
    at_s: float
    """The time of the injection, on the monotonic clock."""
    first_event: int
    """The index of the first event of the run that can be evidence of this fault."""
    undo: Callable[[], object] | None = None
    undo_at_s: float = 0.0
    """When `undo` is due, on the monotonic clock."""
    to_be_replaced: frozenset[str] = frozenset()
    """Domains that must be replaced before redundancy counts as restored."""
    last_event: int | None = None
    """The index after the last event that can be evidence. None while the step is in progress."""
    restored_s: float | None = None
    """The time from the fault to full redundancy."""


class Injector:
    """Injects the faults of one run."""

    def __init__(self, cell: CellUnderTest, load: Load, tail: EventTail) -> None:
        self._cell = cell
        self._load = load
        self._tail = tail
        self._numbers = count(1)

    def inject(self, part: FaultPart, target: Target, view: CellView) -> Injected:
        """Inject a fault; return when it has begun.

        Raises:
            ControlError, LoadFailed, NetworkError, OSError: the injection failed.
        """
        kind = KINDS[part.kind]
        self._tail.read()
        injected = Injected(part, target, now_us(), time.monotonic(), len(self._tail.events))
        self._tail.record("fault_began", fault=part.kind, target=target.name)
        if kind.is_replaced and target.domain:
            injected.to_be_replaced = frozenset((target.domain,))
        by_mechanism = {
            Mechanism.REQUEST: self._request,
            Mechanism.IMAGE: self._rounding,
            Mechanism.COMMAND: self._command,
            Mechanism.PROCESS: self._process,
            Mechanism.NETWORK: self._cut,
            Mechanism.DISK: self._fill,
        }
        by_mechanism[kind.mechanism](injected, view)
        return injected

    def undo(self, injected: Injected) -> None:
        """Undo a temporary fault. Idempotent."""
        undo, injected.undo = injected.undo, None
        if undo is not None:
            undo()
            self._tail.record("fault_ended", fault=injected.part.kind, target=injected.target.name)

    def _later(self, injected: Injected, after_s: float, undo: Callable[[], object]) -> None:
        injected.undo_at_s = time.monotonic() + after_s
        injected.undo = undo

    # -- one method per mechanism ------------------------------------------------------------------------------

    def _request(self, injected: Injected, view: CellView) -> None:
        part, target = injected.part, injected.target
        order = FaultOrder(
            next(self._numbers),
            target.domain,
            OrderedKind(part.kind),
            first=part.first,
            every=part.every,
            times=part.times,
            amount=part.amount or AMOUNTS.get(part.kind, 0),
        )
        self._load.inject_fault(order, is_for_passive=part.target.endswith(".passive"))

    def _rounding(self, injected: Injected, view: CellView) -> None:
        """Only record the target: the database has been faulty since boot. See `CellUnderTest.keep_one_rounding`."""
        injected.target = self._cell.resolve(f"s{injected.target.server}.active", view)
        injected.to_be_replaced = frozenset((injected.target.domain,))

    def _command(self, injected: Injected, view: CellView) -> None:
        part, target = injected.part, injected.target
        if part.kind == "step-clock":
            self._cell.inject(target.server, action="step-clock", offset_us=part.offset_s * US_PER_S)
            self._later(injected, part.duration_s, partial(self._set_clock_right, target.server))
        else:
            how = "destroy" if part.kind == "stop-domain" else "suspend"
            self._cell.inject(target.server, action="stop-domain", domain=target.domain, how=how)

    def _set_clock_right(self, server: int) -> None:
        # A server that has restarted in the meantime already has the correct time.
        with suppress(ControlError):
            self._cell.inject(server, action="step-clock", offset_us=0)

    def _process(self, injected: Injected, view: CellView) -> None:
        part, server = injected.part, injected.target.server
        if part.kind == "freeze-manager":
            self._cell.freeze(server)
            self._later(injected, part.duration_s, partial(self._cell.unfreeze, server))
        else:
            stop = self._cell.kill_manager if part.kind == "kill-manager" else self._cell.crash_server
            stop(server)
            self._later(injected, part.restart_after_s, partial(self._cell.ensure_running, server))

    def _cut(self, injected: Injected, view: CellView) -> None:
        part, server = injected.part, injected.target.server
        self._cell.in_server(server, partial(cuts.cut, part.network, part.direction))
        self._later(injected, part.duration_s, partial(self._cell.in_server, server, cuts.heal_partitions))
        address = next(parse_address(row.public_address) for row in self._cell.config.server if row.id == server)
        if part.network == "public" and not self._cell.among_clients(partial(_answers, address)):
            self._tail.record("public_unreachable", server=f"s{server}")

    def _fill(self, injected: Injected, view: CellView) -> None:
        server = injected.target.server
        self._cell.hold(server)
        filling = fill(self._cell.paths.state("server", server))
        self._later(injected, injected.part.duration_s, partial(self._free_disk, server, filling))

    def _free_disk(self, server: int, filling: Path) -> None:
        filling.unlink(missing_ok=True)
        self._cell.ensure_running(server)


def _answers(address: tuple[str, int]) -> bool:
    try:
        socket.create_connection(address, PROBE_TIMEOUT_S).close()
    except OSError:
        return False
    return True
