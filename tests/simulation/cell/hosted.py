"""The domains of a simulated server, their disks and their hypervisor."""

from collections import Counter, deque
from collections.abc import Callable
from itertools import takewhile
from typing import TYPE_CHECKING

from exec_wrapper.protocol.wire import (
    ApplyUpdates,
    Execute,
    FromWrapper,
    Read,
    SetPart,
    Sync,
    ToWrapper,
)
from replica_manager.core.execution.power import PowerAction
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.reasons import WRAPPER_FAILED
from tests.simulation.cell.copy_checkers import check_copies_remain
from tests.simulation.cell.history import KILLED_BY_READ, KILLED_BY_REQUEST, ExecutedRead
from tests.simulation.cell.images import (
    DEFECTIVE_IMAGE,
    ImageDefect,
    check_alone,
    configured_image,
    is_bad,
    newest_format,
)
from tests.simulation.cell.misbehaviour import Misbehaviour
from tests.simulation.cell.nondeterminism import RewindingDomain
from tests.simulation.cell.rules import require
from tests.simulation.detaching import SlowRead, is_slow
from tests.simulation.fake_domain import FakeDisk, FakeDomain

if TYPE_CHECKING:
    from tests.simulation.cell.server import SimulatedServer

BOOT_US = (100_000, 600_000)
FIRST_BOOT_US = (1000, 20_000)
BELIEVABLE_MAX = 100_000
"""More numbers are never ordered in a run: a domain that claims to be beyond lies."""
HELLO_LIMIT_US = 3_000_000
"""A fresh domain that says no Hello for so long could not be booted."""
LOST_ANSWER_CHANCE = 0.3
"""Per answer before a request that kills, that it is lost with its domain."""
NO_SPACE = "no space left on device"
ROWS_PER_PART = 2
"""So that a state has more parts than may be on their way at a time."""


class HostedDomains:
    """What outlives the manager's process: disks, and for a while the domains themselves."""

    def __init__(self, server: SimulatedServer, power_us_max: int) -> None:
        """Host nothing."""
        self._server = server
        self._power_us_max = power_us_max
        self._honest = Misbehaviour(server.world.random)
        self.disks: dict[DomainId, FakeDisk] = {}
        self.images: dict[DomainId, str] = {}
        self.running: dict[DomainId, FakeDomain] = {}
        self.misbehaviours: dict[DomainId, Misbehaviour] = {}
        self.slowness: dict[DomainId, int] = {}
        self.suspended: set[DomainId] = set()
        self.is_full = False
        """Whether the disks take nothing: a domain that writes gives up."""
        self.may_fail_boots = False
        """Whether some domains do not even boot from a full disk."""
        self.held: set[int] = set()
        """Requests that must be fed to nobody."""
        self._known: set[DomainId] = set()
        """Domains of this process whose destruction was not asked for."""
        self._ending: set[DomainId] = set()
        self._boots: Counter[DomainId] = Counter()
        self._busy_until_us: dict[DomainId, int] = {}
        self._frozen: Counter[DomainId] = Counter()
        """Answers that would have been given while their domain was suspended."""
        self._handed: dict[DomainId, deque[ToWrapper]] = {}
        """Frames that were not answered yet."""
        self.on_boot: Callable[[DomainId], None] = lambda _domain: None
        self.choose_read: Callable[[list[ToWrapper]], ToWrapper] = server.world.random.choice
        """Which of the reads in a domain's lanes finishes first."""

    # -- life --------------------------------------------------------------------------------------------------

    def open(self) -> None:
        """A manager starts: it destroys what a former one left, and keeps the disks."""
        self.end()
        self._known.clear()
        self._ending.clear()
        self.held.clear()

    def end(self) -> None:
        """All domains end: they may have done a part of what they were handed, and written a part of that."""
        draw = self._server.world.random
        for name, domain in self.running.items():
            for _ in range(draw.randint(0, len(self._handed[name]))):
                frame = self._handed[name].popleft()
                if isinstance(frame, Execute | Read) and frame.payload in self._server.history.lethal:
                    break
                domain.receive(frame)
            domain.disk.lose(draw.choice((0, draw.randint(0, domain.disk.unsynced_count))))
        self.running.clear()
        self.suspended.clear()

    def lose_power(self) -> None:
        """All domains end at once, and what was not synced may be lost."""
        draw = self._server.world.random
        for domain in self.running.values():
            domain.disk.lose(draw.choice((domain.disk.unsynced_count, draw.randint(0, domain.disk.unsynced_count))))
        self.running.clear()
        self.suspended.clear()

    def sweep(self, *, is_forced: bool = False) -> None:
        """Delete the disks that the manager's rule allows to delete."""
        server = self._server
        for domain in [one for one in self.disks if one not in server.core.feeds]:
            if not server.core.parts.deletion.objection(domain, is_forced=is_forced):
                del self.disks[domain]
                server.core.on_disk_deleted(domain)
                server.history.event(server.number, "disk deleted")
                check_copies_remain(server, domain)

    def boot_first(self, domain: DomainId, image: str) -> None:
        """A new cell starts."""
        self.images[domain] = image
        self._start(domain, FakeDisk(), FIRST_BOOT_US)

    def boot_fresh(self, domain: DomainId, image: str, disk: FakeDisk | None = None) -> None:
        """Boot from a clean image."""
        server = self._server
        image = image or configured_image(server)
        server.core.note_image(domain, image)
        if is_bad(self.images.get(domain, "")) and not is_bad(image):
            # Nobody was told of the one that had this name before.
            self.misbehaviours.pop(domain, None)
        self._take_name(domain, image)
        self.on_boot(domain)
        if is_bad(image):
            server.misbehave(domain, server.history.kind_of_bad(image, server.world.random)(server.world.random))
        self._start(domain, disk or FakeDisk(), BOOT_US)
        check_alone(server)

    def boot_clone(self, domain: DomainId, image: str, copy: tuple[FakeDisk, type[Misbehaviour] | None] | None) -> None:
        """Boot on a copy of a clean disk, if that has succeeded."""
        server = self._server
        if copy is None:
            server.later(1000, lambda: self._fail_boot(domain, "updates are missing"))
            return
        disk, defect = copy
        self.boot_fresh(domain, image, disk)
        if defect is not None:
            server.misbehave(domain, defect(server.world.random))

    def resume(self, domain: DomainId, former: DomainId) -> None:
        """Boot from a former domain's disk. A fault of that domain comes back with it."""
        server, history = self._server, self._server.history
        self._take_name(domain, self.images.get(former, ""))
        self._forget_fault(domain)
        history.formers[domain] = former
        if former in history.faulty and former not in history.ended:
            history.faulty[domain] = history.faulty[former]
        if former in self.misbehaviours:
            self.misbehaviours[domain] = self.misbehaviours[former]
        disk = self.disks.pop(former)
        if server.world.random.random() < server.options.older_disk_share:
            disk.restore(server.world.random.choice(disk.backups))
        self._start(domain, disk, BOOT_US)

    def _forget_fault(self, domain: DomainId) -> None:
        """The cell never heard of the domain that had this name, and its fault does not pass to the next one."""
        history = self._server.history
        self.misbehaviours.pop(domain, None)
        if history.faulty.pop(domain, None):
            history.lied_until[domain] = len(history.core_events)

    def _take_name(self, domain: DomainId, image: str) -> None:
        server = self._server
        if server.history.formers.pop(domain, None):
            self._forget_fault(domain)
        self.images[domain] = image
        require(domain not in server.core.cell.domains, "names of domains are never used again", domain)
        if domain in server.history.names_known:
            server.history.names_taken.add(domain)
        if server.history.ended.pop(domain, None) and domain not in self.misbehaviours:
            server.history.faulty.pop(domain, None)  # it was another domain, which ended before it was announced
        server.history.fresh.add(domain)

    def serving_on_bad_images(self) -> list[DomainId]:
        """Return the domains on bad images that run and were not given up."""
        return [name for name in self.running if name in self._known and is_bad(self.images.get(name, ""))]

    def boot_from_disk(self, domain: DomainId) -> None:
        """Boot from its own disk, if it is there."""
        disk = self.disks.get(domain)
        if disk is None:
            self._server.later(1000, lambda: self._fail_boot(domain, "its disk is not there"))
        elif self.is_full and self.may_fail_boots and self._server.world.random.random() < 0.5:
            self._server.history.ended.setdefault(domain, NO_SPACE)
            self._server.later(1000, lambda: self._fail_boot(domain, NO_SPACE))
        else:
            if domain in self._server.history.ended:
                self._server.history.faulty.pop(domain, None)  # every rule holds for it again
            self._start(domain, disk, BOOT_US)

    def _new_replica(self, domain: DomainId, disk: FakeDisk) -> FakeDomain:
        server = self._server
        replica = FakeDomain(domain, ROWS_PER_PART, disk)
        if server.options.is_best_effort:
            replica = RewindingDomain(domain, ROWS_PER_PART, disk, server.world.random)
        replica.is_blocking = server.options.is_blocking
        replica.newest_format = newest_format(self.images.get(domain, ""))
        return replica

    def _start(self, domain: DomainId, disk: FakeDisk, boot_us: tuple[int, int]) -> None:
        server = self._server
        self.disks[domain] = disk
        replica = self.running[domain] = self._new_replica(domain, disk)
        if server.options.image_defect and self.images.get(domain) == DEFECTIVE_IMAGE:
            self.misbehaviours[domain] = ImageDefect(server, domain)
        reads = server.options.reads
        if reads is not None and server.world.random.random() >= reads.plain_share:
            replica.lanes, replica.read_prefixes = reads.lanes, reads.prefixes
        self._known.add(domain)
        self._busy_until_us[domain] = self._frozen[domain] = 0
        self._handed[domain] = deque()
        boot = self._boots[domain] = self._boots[domain] + 1
        server.later(server.world.random.randrange(*boot_us), lambda: self._link(domain, boot))

    def _link(self, domain: DomainId, boot: int) -> None:
        server, replica = self._server, self.running.get(domain)
        if replica is None or boot != self._boots[domain]:
            return  # It has ended, and its disk may have been booted again under the same name.
        hello = self._behaviour(domain).hello(replica.hello())
        if hello is None:
            server.later(HELLO_LIMIT_US, lambda: self._fail_boot(domain, "its wrapper says nothing"))
            return
        if server.core.clean_disk_of(domain) is not None and hello.cursor != replica.cursor:
            self.kill(domain, "its cursor is not that of its clean disk")
            return
        replica.cursor, replica.previous = hello.cursor, hello.cursor - 1  # it believes what it claims
        server.linked_cursors[domain] = hello.cursor
        server.core.on_domain_linked(domain, hello)
        server.touch()

    def _fail_boot(self, domain: DomainId, reason: str) -> None:
        self._server.core.on_boot_failed(domain, reason)
        self._server.touch()

    def kill(self, domain: DomainId, reason: str) -> None:
        """The domain's process or connection ends; the manager is told."""
        if domain in self.running:
            history = self._server.history
            if domain not in history.faulty:
                history.faulty[domain] = history.ended[domain] = reason
            disk = self.running.pop(domain).disk
            is_clean = reason.startswith(WRAPPER_FAILED)
            disk.lose(0 if is_clean else self._server.world.random.randint(0, disk.unsynced_count))
            self._server.core.on_domain_gone(domain, reason)
            self._server.touch()

    # -- what the manager asks ---------------------------------------------------------------------------------

    def power(self, domain: DomainId, action: PowerAction) -> None:
        """Suspend, resume or destroy, in its own time."""
        server = self._server
        if domain not in self._known:
            if action is PowerAction.DESTROY and domain not in self._ending:
                server.core.on_power_done(domain, action)  # it never came to be
            return
        if action is PowerAction.DESTROY:
            self._known.discard(domain)
            self._ending.add(domain)

        def done() -> None:
            if domain not in self.running and action is not PowerAction.DESTROY:
                return
            if action is PowerAction.DESTROY:
                self.running.pop(domain, None)
                self.suspended.discard(domain)
                self._ending.discard(domain)
            if boot_us and action is PowerAction.SUSPEND:
                self._stop(domain)
            elif boot_us and action is PowerAction.RESUME and not self._wake(domain):
                return
            server.core.on_power_done(domain, action)
            if action is PowerAction.SUSPEND:
                self.suspended.add(domain)
            elif action is PowerAction.RESUME:
                self.suspended.discard(domain)
                for _ in range(self._frozen.pop(domain, 0)):
                    self._answer(domain)
            server.touch()

        boot_us = 1000 * server.options.stopped_boot_ms
        limit_us = boot_us if boot_us and action is PowerAction.RESUME else self._power_us_max
        server.later(server.world.random.randrange(1000, limit_us), done)

    def _stop(self, domain: DomainId) -> None:
        """Replace a passive replica by what a boot will find on its disk: only what it has synced."""
        former = self.running[domain]
        former.disk.lose(former.disk.unsynced_count)
        replica = self.running[domain] = self._new_replica(domain, former.disk)
        replica.lanes, replica.read_prefixes = former.lanes, former.read_prefixes
        replica.executed, replica.applied = former.executed, former.applied
        self._server.history.event(self._server.number, "passive replica stopped")

    def _wake(self, domain: DomainId) -> bool:
        """End the boot of a stopped replica, and return whether its wrapper has answered."""
        hello = self._behaviour(domain).hello(self.running[domain].hello())
        if hello is None:
            self.kill(domain, "its wrapper says nothing")
            return False
        self._server.core.on_domain_linked(domain, hello)
        return True

    def feed(self, domain: DomainId, frame: ToWrapper) -> None:
        """Send a frame; the answer follows."""
        assert domain not in self.suspended, f"{domain} is asleep and was sent {type(frame).__name__}"
        if isinstance(frame, Execute):
            require(frame.sequence not in self.held, "held requests are fed to nobody", f"{domain}: {frame.sequence}")
        if domain not in self.running:
            return
        server = self._server
        self._handed[domain].append(frame)
        now_us = server.world.now_us
        start_us = max(now_us + 60, self._busy_until_us[domain])
        end_us = start_us + server.world.random.randrange(50, 400) * self.slowness.get(domain, 1)
        end_us += self._behaviour(domain).delay_us(frame)
        self._busy_until_us[domain] = end_us
        server.later(end_us - now_us, lambda: self._answer(domain))

    def _answer(self, domain: DomainId) -> None:
        if domain not in self.running:
            return
        if domain in self.suspended:
            self._frozen[domain] += 1
            return
        if isinstance(self._handed[domain][0], Read):
            is_harmless = self._survives_read(domain)
            if is_slow(self.running[domain], self._handed[domain][0], self._server.options.reads.detached_share):
                self._detach(domain, is_harmless=is_harmless)
                return
            if not is_harmless:
                self.kill(domain, KILLED_BY_READ)
                return
        if reason := self._gives_up(domain):
            self.kill(domain, f"{WRAPPER_FAILED}: {reason}")
            return
        if not self._server.history.commits_lethal and self._meets_its_end(domain):
            self.kill(domain, KILLED_BY_REQUEST)
            return
        frame = self._handed[domain].popleft()
        self._say(domain, frame, self.running[domain].receive(frame))

    def _detach(self, domain: DomainId, *, is_harmless: bool) -> None:
        server, replica, read = self._server, self.running[domain], self._handed[domain].popleft()
        slow = SlowRead(replica, read, replica.receive(read), server.world.random)

        def finish() -> None:
            if self.running.get(domain) is not replica:
                return
            require(domain not in self.suspended, "a domain runs until its detached reads end", domain)
            if is_harmless:
                is_faulty = domain in self.misbehaviours and domain in server.history.faulty
                self._say(domain, read, slow.finish(is_faulty=is_faulty and server.options.reads.faults > 0))
            else:
                self.kill(domain, KILLED_BY_READ)

        server.history.event(server.number, "read detached")
        server.later(slow.duration_us, finish)
        server.core.on_domain_frames(domain, [slow.frame], server.world.now_ms)
        server.touch()

    def _say(self, domain: DomainId, frame: ToWrapper, honest: list[FromWrapper]) -> None:
        behaviour = self._behaviour(domain)
        answers = behaviour.answer(frame, honest)
        if behaviour.is_fatal:
            self.kill(domain, "sent what is no frame")
        elif answers:
            self._server.core.on_domain_frames(domain, answers, self._server.world.now_ms)
            self._server.touch()

    def _survives_read(self, domain: DomainId) -> bool:
        """Move the read whose lane finishes first to the front, and return whether it is harmless."""
        handed, replica, history = self._handed[domain], self.running[domain], self._server.history
        running = list(takewhile(lambda frame: isinstance(frame, Read), handed))[: replica.lanes]
        read = self.choose_read(running)
        assert isinstance(read, Read)
        handed.remove(read)
        handed.appendleft(read)
        if domain not in history.faulty and not replica.is_blocked:
            history.executed_reads.append(ExecutedRead(replica, read.sequence, dict(replica.rows)))
        return read.payload not in history.lethal

    def _gives_up(self, domain: DomainId) -> str:
        """Return why the wrapper cannot answer its next frame; it has sent all earlier answers."""
        frame, history = self._handed[domain][0], self._server.history
        is_read = isinstance(frame, Execute) and frame.payload.startswith(b"get ")
        if self.is_full and isinstance(frame, Execute | ApplyUpdates | SetPart | Sync) and not is_read:
            return NO_SPACE
        if history.commits_lethal and isinstance(frame, Execute) and frame.payload in history.lethal:
            self.running[domain].receive(frame)
            return "the reply is too large"
        return ""

    def _meets_its_end(self, domain: DomainId) -> bool:
        """Whether a domain dies of what it does now, or soon after, and its last answers have not left it.

        Not the latter where nobody sleeps: whoever is left there has met the request, whatever the dead have said.
        """
        server, lethal = self._server, self._server.history.lethal
        for index, frame in enumerate(self._handed[domain] if lethal else ()):
            if isinstance(frame, Execute) and frame.payload in lethal:
                loses_answers = (
                    server.core.cell.mode.has_passive_replicas and server.world.random.random() < LOST_ANSWER_CHANCE
                )
                return index == 0 or loses_answers
        return False

    def _behaviour(self, domain: DomainId) -> Misbehaviour:
        return self.misbehaviours.get(domain, self._honest)
