"""The clean disks of a simulated server, and their checker. Source: docs/internals/rules/clean-disks.md."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from exec_wrapper.protocol.wire import Pong, StateSet, ToWrapper
from replica_manager.core.clean_disk_records import Build, CleanDisk, KeepUpdates, Update
from replica_manager.core.output import CoreOutput, ExportFailed
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.server.storage.archive_feed import ArchiveFeed
from tests.simulation.cell.checkers import Model
from tests.simulation.cell.history import History
from tests.simulation.cell.misbehaviour import Misbehaviour
from tests.simulation.cell.rules import require
from tests.simulation.fake_domain import FakeDisk, FakeDomain

if TYPE_CHECKING:
    from tests.simulation.cell.server import SimulatedServer

JOB_US = (1_000, 400_000)
PART_US = (100, 20_000)
FAILURE_CHANCE = 0.03


class KeptUpdates:
    """Takes the place of the archive behind the real `ArchiveFeed`."""

    def __init__(self) -> None:
        self.updates: dict[int, bytes] = {}
        """For each covered sequence number; empty if it has changed nothing."""
        self.through = self.flushed = 0

    def add_update(self, sequence: int, _time_us: int, update: bytes, _label: str) -> None:
        if sequence > self.through:
            self.advance(sequence)
            self.updates[sequence] = bytes(update)

    def advance(self, sequence: int) -> None:
        self.updates |= dict.fromkeys(range(self.through + 1, sequence + 1), b"")
        self.skip_to(sequence)

    def skip_to(self, sequence: int) -> None:
        self.through = max(self.through, sequence)

    def lose_unflushed(self) -> None:
        self.updates = {sequence: update for sequence, update in self.updates.items() if sequence <= self.flushed}
        self.through = max(self.updates, default=0)


@dataclass
class Content:
    """What is on a clean disk."""

    cursor: int
    rows: dict[bytes, bytes]
    defect: type[Misbehaviour] | None = None
    """How its clones misbehave, if it is damaged."""
    clones: list[DomainId] = field(default_factory=list)
    """Those since the damage."""


class SimulatedCleanDisks:
    """Does what `server.clean_disks` does. The files outlive the manager's process."""

    def __init__(self, server: SimulatedServer) -> None:
        self._server = server
        self.contents: dict[str, Content] = {}
        self.notes: list[CleanDisk] = []
        self._kept = KeptUpdates()
        self.feed: ArchiveFeed | None = None
        self._vouched: object = None
        """The agreement log to which the disks are tied."""

    def open(self) -> None:
        """A process starts."""
        server, self.feed = self._server, None
        self._snapshot, self._stored_us = FakeDomain("snapshot"), 0
        self._snapshot.newest_format = 1 << 15
        self._kept.lose_unflushed()
        if self.notes:
            server.core.clean_disks.restore(self.notes)
            if server.core.member_state is MemberState.LEARNING or self._vouched is server.storage:
                self._follow()
            else:
                server.core.clean_disks.stock.discard_all("another history")

    def _follow(self) -> None:
        self.feed = ArchiveFeed(self._kept, self._server.core)  # type: ignore[arg-type]
        self.feed.keeps_requests = False

    def lose(self) -> None:
        self.contents, self.notes = {}, []

    def flush(self) -> None:
        """What the shell does every second."""
        core = self._server.core
        self.notes = core.clean_disks.disks
        if self.feed is not None:
            self._kept.advance(core.stable)
            self._kept.flushed = self._kept.through
        if core.member_state is MemberState.SERVING:
            self._vouched = self._server.storage
        in_use = {disk.origin for disk in core.clean_disks.in_use}
        self.contents = {origin: content for origin, content in self.contents.items() if origin in in_use}
        needed_from = core.clean_disks.needed_from
        if needed_from is None:
            self.feed = None
        else:
            self._kept.updates = {at: update for at, update in self._kept.updates.items() if at >= needed_from}

    def carry_out(self, output: CoreOutput) -> None:
        server, draw = self._server, self._server.world.random
        for job in output.clean_disks:
            if not isinstance(job, KeepUpdates):
                self.notes = server.core.clean_disks.disks
                server.later(draw.randrange(*JOB_US), lambda job=job: self._finish(job))
            elif not server.core.clean_disks.disks:
                self._kept = KeptUpdates()
                self._follow()
        for step in output.rebuild:
            self._stored_us = max(self._stored_us, server.world.now_us) + draw.randrange(*PART_US)
            server.later(self._stored_us - server.world.now_us, lambda step=step: self._store(step))
        for cursor, batch in output.fetched if self.feed is not None else ():
            self._kept.updates = (
                dict.fromkeys(range(cursor, batch.up_to + 1), b"") | dict(batch.updates) | self._kept.updates
            )

    def _store(self, step: ToWrapper | ExportFailed) -> None:
        core = self._server.core
        if isinstance(step, ExportFailed):
            if not step.is_displaced:
                core.abort_rebuild(step.reason)
        else:
            for answer in self._snapshot.receive(step):
                assert isinstance(answer, Pong | StateSet)
                core.on_rebuild_frame(answer, 1)
        self._server.touch()

    def _finish(self, job: Build | Update) -> None:
        server, disk = self._server, job.disk
        content = self.contents.get(disk.origin)
        if isinstance(job, Build):
            require(self._snapshot.cursor == disk.point, "a clean disk loads its own snapshot", disk)
            content = self.contents[disk.origin] = Content(disk.point, dict(self._snapshot.rows))
        has_failed = server.options.is_faulty and server.world.random.random() < FAILURE_CHANCE
        if content is None or has_failed or not self._catch_up(content, disk.limit):
            server.core.clean_disks.on_failed("it has failed")
        else:
            server.core.clean_disks.on_done()
        server.touch()

    def _catch_up(self, content: Content, end: int) -> bool:
        if self.feed is not None:
            self._kept.advance(self._server.core.stable)
        missing = range(content.cursor, end)
        if self.feed is None or content.cursor > end or not all(at in self._kept.updates for at in missing):
            return False
        for update in filter(None, map(self._kept.updates.get, missing)):
            key, value = bytes(update).split(b" ", 1)
            content.rows[key] = value
        content.cursor = end
        return True

    def clone(self, disk: CleanDisk, domain: DomainId) -> tuple[FakeDisk, type[Misbehaviour] | None] | None:
        """Return the disk of a clone that has caught up, and its defect; None if it cannot."""
        server, source = self._server, self.contents.get(disk.origin)
        job = server.core.clean_disks.job
        require(job is None or job.disk.origin != disk.origin, "a disk is copied only while it is closed", disk)
        copy = source and Content(source.cursor, dict(source.rows))
        if source is None or not self._catch_up(copy, server.core.feeds[domain].cursor):
            return None
        server.history.cloned.append((domain, copy.cursor, dict(copy.rows)))
        source.clones += [domain] if source.defect else []
        cloned = FakeDisk()
        cloned.restore((copy.cursor, copy.rows))
        return cloned, source.defect


def check_clones(history: History, model: Model) -> None:
    """Whatever its server's domains have done, a clone starts with the agreed state."""
    for domain, cursor, rows in history.cloned:
        require(rows == model.rows_before(cursor), "a clone starts with the agreed state", f"{domain} at {cursor}")
