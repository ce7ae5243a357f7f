"""The hypervisor of a simulated server, and its domains. It checks the frames and the states of correct ones."""

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from exec_wrapper.protocol.wire import (
    ApplyUpdates,
    Execute,
    FromWrapper,
    Read,
    SetPart,
    SyncBefore,
    TakeState,
    ToWrapper,
)
from replica_manager.byzantine.output import Boot, Output
from replica_manager.core.execution.power import PowerAction
from replica_manager.protocol.identifiers import DomainId
from tests.simulation.byzantine.order import LETHAL
from tests.simulation.byzantine.reads import LANES, PREFIXES
from tests.simulation.byzantine.situations import describe
from tests.simulation.cell.misbehaviour import Misbehaviour
from tests.simulation.cell.nondeterminism import RewindingDomain
from tests.simulation.cell.rules import require
from tests.simulation.detaching import SlowRead, is_slow
from tests.simulation.fake_domain import FakeDisk, FakeDomain

if TYPE_CHECKING:
    from tests.simulation.byzantine.server import SimulatedServer

BOOT_US, POWER_US, ANSWER_US = 120_000, 20_000, 10_000
"""The longest time for a boot, for a hypervisor action, and for the frames that a domain has been sent."""
SLOW_FACTOR = 80
ROWS_PER_PART = 1


@dataclass(slots=True)
class Running:
    """A domain between its boot and its end."""

    service: FakeDomain
    frames: deque[ToWrapper] = field(default_factory=deque)
    is_busy: bool = False
    is_suspended: bool = False
    has_loaded: bool = False
    lie: Misbehaviour | None = None


class Domains:
    """The disks outlive a server's process; the domains do not."""

    service_type = FakeDomain

    def __init__(self, server: SimulatedServer) -> None:
        self._server, self._cell, self._draw = server, server.cell, server.cell.world.random
        self.disks: dict[DomainId, FakeDisk] = {}
        self.running: dict[DomainId, Running] = {}
        self.boot_delay_us = 0
        """How much longer the next boot takes."""
        self.slow_until_us = 0
        """Until then, a domain that has loaded a snapshot takes long for each frame."""

    def perform(self, output: Output) -> None:
        """Carry out the parts of a core's output that concern domains."""
        for name, frame in output.frames:
            if (domain := self.running.get(name)) is not None:
                domain.frames.append(frame)
                self._schedule(name, domain)
        for name, action in output.power:
            self._power(name, action)
        for boot in output.boots:
            self._boot(boot)
        for discard in output.discards:
            assert discard.domain not in self.running, f"the disk of {discard.domain} is deleted while it runs"
            self.disks.pop(discard.domain, None)

    def end(self) -> None:
        """End all domains. They may have handled a part of their frames, and have lost a part of their writes."""
        for name, domain in list(self.running.items()):
            for _ in range(0 if domain.is_suspended else self._draw.randint(0, len(domain.frames))):
                if self._handle(name, domain, domain.frames.popleft()) is None:
                    break
            self._stop(name)

    def kill(self, name: DomainId, reason: str) -> None:
        """End a domain, and tell the core."""
        self._stop(name)
        self._server.core.on_domain_gone(name, reason, self._cell.world.now_ms)
        self._server.touch()

    def _stop(self, name: DomainId) -> None:
        if (domain := self.running.pop(name, None)) is not None:
            disk = domain.service.disk
            disk.lose(self._draw.choice((0, disk.unsynced_count, self._draw.randint(0, disk.unsynced_count))))

    def _new_disk(self, name: DomainId) -> FakeDisk:
        return FakeDisk()

    def _boot(self, boot: Boot) -> None:
        name, server, options = boot.domain, self._server, self._cell.options
        assert name not in self.running, f"{name} is booted while it runs"
        if boot.is_fresh:
            self.disks[name] = self._new_disk(name)
        elif name not in self.disks:
            server.later(1000, lambda: self.kill(name, "its disk is missing"))
            return
        if options.is_best_effort:
            service: FakeDomain = RewindingDomain(name, ROWS_PER_PART, self.disks[name], self._draw)
        else:
            service = self.service_type(name, ROWS_PER_PART, self.disks[name])
        service.is_blocking = options.is_blocking
        service.lanes, service.read_prefixes = LANES, PREFIXES
        self.running[name] = domain = Running(service)

        def link() -> None:
            if self.running.get(name) is domain:
                server.core.on_domain_linked(name, service.hello(), self._cell.world.now_ms)
                server.touch()

        server.later(self._draw.randrange(BOOT_US) + self.boot_delay_us, link)
        self.boot_delay_us = 0

    def _power(self, name: DomainId, action: PowerAction) -> None:
        domain = self.running.get(name)
        if action is PowerAction.DESTROY:
            self._stop(name)

        def done() -> None:
            if action is not PowerAction.DESTROY and (domain is None or self.running.get(name) is not domain):
                return
            if action in (PowerAction.SUSPEND, PowerAction.RESUME):
                domain.is_suspended = action is PowerAction.SUSPEND
                self._cell.note("suspended domain")
                self._schedule(name, domain)
            self._server.core.on_power_done(name, action, self._cell.world.now_ms)
            self._server.touch()

        self._server.later(self._draw.randrange(POWER_US), done)

    def _schedule(self, name: DomainId, domain: Running) -> None:
        if domain.frames and not domain.is_busy:
            domain.is_busy = True
            is_slow = domain.has_loaded and self._cell.world.now_us < self.slow_until_us
            delay_us = int(self._draw.random() * ANSWER_US * (SLOW_FACTOR if is_slow else 1))
            self._server.later(delay_us, lambda: self._work(name, domain))

    def _work(self, name: DomainId, domain: Running) -> None:
        """Answer the oldest frame, and most likely those behind it."""
        domain.is_busy = False
        if self.running.get(name) is not domain or domain.is_suspended:
            return
        answers: list[FromWrapper] = []
        while domain.frames:
            if len(domain.frames) >= LANES and all(isinstance(domain.frames[lane], Read) for lane in range(LANES)):
                domain.frames.insert(self._draw.randrange(LANES), domain.frames.popleft())
            if (said := self._handle(name, domain, domain.frames.popleft())) is None:
                self.kill(name, "the service crashed")  # the answers before it are lost
                return
            answers += said
            if self._draw.random() < 0.2:
                break
        self._schedule(name, domain)
        if answers:
            self._server.core.on_domain_frames(name, answers, self._cell.world.now_ms)
            self._server.touch()

    def _handle(self, name: DomainId, domain: Running, frame: ToWrapper) -> list[FromWrapper] | None:
        """Return a domain's answers to a frame; None if it dies."""
        if self._cell.trace is not None:
            self._cell.log(f"{name} gets {describe(frame)}")
        if isinstance(frame, Execute) and self._cell.fragile.kills(self._server.address, frame.payload):
            return None
        if isinstance(frame, Read) and frame.payload.startswith(LETHAL):
            return None
        if isinstance(frame, Read) and self._server.is_correct:
            require(frame.sequence == domain.service.cursor, "no read sees a tentative state", f"{name}: {frame}")
        answers = domain.service.receive(frame)
        domain.has_loaded |= isinstance(frame, SetPart) and frame.is_last
        if self._server.is_correct:
            self._check(name, domain.service, frame)
        elif domain.lie is not None:
            answers = domain.lie.answer(frame, answers)
            if domain.lie.is_fatal:
                return None
        if is_slow(domain.service, frame, self._cell.options.detached_share):
            return self._detach(name, domain, SlowRead(domain.service, frame, answers, self._draw))
        return answers

    def _detach(self, name: DomainId, domain: Running, slow: SlowRead) -> list[FromWrapper]:
        def finish() -> None:
            if self.running.get(name) is domain:
                is_awake = not domain.is_suspended or not self._server.is_correct
                require(is_awake, "a domain runs until its detached reads end", name)
                answers = slow.finish(is_faulty=domain.lie is not None and not self._server.is_correct)
                self._server.core.on_domain_frames(name, answers, self._cell.world.now_ms)
                self._server.touch()

        self._cell.note("detached read")
        self._server.later(slow.duration_us, finish)
        return [slow.frame]

    def _check(self, name: DomainId, service: FakeDomain, frame: ToWrapper) -> None:
        order, is_strict = self._cell.order, not self._cell.options.is_best_effort
        if isinstance(frame, Execute):
            is_ordered = order.operations[frame.sequence - 1 : frame.sequence] == [frame[2:]]
            require(is_ordered, "domains execute the order", frame)
        if isinstance(frame, ApplyUpdates) and frame.updates:
            self._cell.note("applied update")
        if isinstance(frame, SetPart) and frame.is_last:
            self._cell.note("state transfer")
        elif service.is_blocked and not isinstance(frame, TakeState):
            return
        elif isinstance(frame, SyncBefore):
            order.check_state(name, service.disk.cursor, service.disk.rows)
            return
        elif not (isinstance(frame, ApplyUpdates | TakeState | Read) or (isinstance(frame, Execute) and is_strict)):
            return
        order.check_state(name, service.cursor, service.rows)
