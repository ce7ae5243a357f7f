"""A server's part in the archive: it keeps its stable updates until the archiver has put them into the repository.

The request path only appends to a list. One thread writes that list once a second, and serves the archiver. If the disk
is slow, full or broken, updates are dropped and the cell goes on. The archiver then takes them from another server, or
reports a gap. With a standby, updates stay until that has them too; see `standby_source`.

A *position* is the sequence number up to which somebody has the updates. A *timeline* is one history of the cell, in
which each sequence number has one meaning. A server does not know its timeline until the archiver tells it. A new cell
has none. A server that continues from an incomplete log may reuse sequence numbers, so it begins a timeline by itself.
"""

import asyncio
import contextlib
import secrets
import shutil
import time
from bisect import bisect_right
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.archiving import RANGES_MAX, Digest, Holdings, Position, Timeline
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.status import Status
from replica_manager.records.archive.segment import ArchiveError, Kind, Record, Segment, encode_segment
from replica_manager.server.storage.archive_files import ArchiveFiles
from replica_manager.system.durable_files import replace_file, sync_directory
from replica_manager.system.event_loop import Report

FLUSH_S = 1.0
WAITING_BYTES_MAX = 256 * 1024 * 1024
"""Memory for updates that wait for the disk."""
RECORD_BYTES = 200
FOLLOWING_RECORDS_MAX = 4096
_EVERYTHING = 2**63
"""A position beyond every sequence number."""


_NOTES, _DIRECTORY = "notes.json", "archive"


class _Notes(msgspec.Struct, frozen=True):
    """What the archiver has told this server. The times are on this server's clock."""

    timeline: Timeline = 0
    pushed_through: Position = 0
    pushed_s: float | None = None
    gap_s: float | None = None
    pushed_chain: Digest = ""
    begins_after: Position = 0
    """The updates up to here are from a former timeline, and are kept only for the standby."""


class UpdateArchive:
    """An `UpdateSink`, which the archiver empties. Its requests may raise `RequestRefused`."""

    def __init__(
        self,
        directory: Path,
        bytes_max: int,
        report: Report,
        position: Callable[[], int] | None,
        *,
        has_loss: bool,
        has_archiver: bool = True,
        copied: int | None = None,
    ) -> None:
        """Continue with the files in `directory`. Raises `OSError` if it cannot be used.

        Each flush advances to the source's `position`. A source without one calls `advance` for every request.
        `copied` is the position of the standby, if there is one.
        """
        self._has_archiver, self._copied, self._has_grown = has_archiver, copied, asyncio.Event()
        self._recent: list[Segment] = []
        """With a standby: what the last flush has written, and what was last read."""
        self._files, self._report, self._position = ArchiveFiles(directory, bytes_max), report, position
        self.run = secrets.token_hex(32)
        """See `Holdings.run`."""
        self._notes_file = directory / _NOTES
        try:
            self._notes = msgspec.json.decode(self._notes_file.read_bytes(), type=_Notes)
        except FileNotFoundError, msgspec.DecodeError:
            self._notes = _Notes()
        if has_loss:
            self._store(_Notes(max(int(time.time()), self._notes.timeline + 1)), _EVERYTHING)
        self.through = self._after = self._files.ranges(self._notes.pushed_through)[-1][1]
        """`through` is the position of this archive. `_records` has the updates that follow `_after`."""
        self._offered = 0
        """The position of the source. It is lower than `through` if the files reach further."""
        self._records: list[Record] = []
        self._closed: list[Segment] = []
        """The segments that take no more records, and that the next flush writes."""
        self._waiting_bytes, self._problem = 0, ""
        self._thread, self._lock = ThreadPoolExecutor(1, "archive"), asyncio.Lock()

    # -- UpdateSink --------------------------------------------------------------------------------------------

    def add_update(self, sequence: int, time_us: int, update: bytes, label: str = "") -> None:
        self.add(Record(Kind.UPDATE, sequence, time_us, label, update))

    def add(self, record: Record) -> None:
        """Like `add_update`, for a record of any kind."""
        self._offered = max(self._offered, record.sequence)
        if record.sequence <= self.through:
            return
        if self._waiting_bytes > WAITING_BYTES_MAX:
            self._tell("the disk does not keep up")
            self.skip_to(record.sequence)
            return
        self._records.append(record)
        self._waiting_bytes += len(record.data) + RECORD_BYTES
        self.through = record.sequence
        self._has_grown.set()

    def advance(self, sequence: int) -> None:
        if sequence > self.through:
            self._has_grown.set()
        self.through, self._offered = max(self.through, sequence), max(self._offered, sequence)

    def skip_to(self, sequence: int) -> None:
        self._offered = max(self._offered, sequence)
        if sequence > self.through:
            self._close_segment()
            self.through = self._after = sequence

    def catch_up(self) -> int:
        """Advance to the source's position, and return `through`."""
        if self._position is not None:
            self.advance(self._position())
        return self.through

    def _close_segment(self) -> None:
        if self.through > self._after:
            self._closed.append(Segment(self._after, self.through, self._records))
            self._after, self._records = self.through, []

    # -- the disk ----------------------------------------------------------------------------------------------

    async def flush(self) -> int:
        """Write what waits, and return the position up to which that has been tried. Call this every `FLUSH_S`."""
        async with self._lock:
            self.catch_up()
            self._close_segment()
            segments, through, self._closed, self._waiting_bytes = self._closed, self.through, [], 0
            if segments:
                self._recent = [] if self._copied is None else segments
                self._tell(await self._in_thread(self._write, segments))
            return through

    def _write(self, segments: list[Segment]) -> str:
        """Append the segments to the files. Return why updates were dropped, or the empty string."""
        try:
            is_short = any([self._files.append(segment) for segment in segments])  # noqa: C419 - each must be written
        except OSError as error:
            return f"they cannot be written: {error.strerror}"
        return "archive_bytes_max is reached, or the disk is nearly full" if is_short else ""

    def _tell(self, problem: str) -> None:
        """Report a problem once, until the archiver has made progress."""
        if problem and not self._problem:
            self._problem = problem
            detail = f"updates are dropped before they are archived: {problem}"
            self._report("limit_reached", {"limit": "archive", "detail": detail})

    async def _in_thread[ResultT](self, action: Callable[..., ResultT], *arguments: Any) -> ResultT:
        # A write must not be lost because the task that has asked for it is cancelled at a shutdown.
        return await asyncio.shield(asyncio.wrap_future(self._thread.submit(action, *arguments)))

    def _store(self, notes: _Notes, dropped_through: int) -> None:
        """Delete the files up to a position, and then save `notes`. Old files must never appear on a new timeline."""
        self._files.drop_through(dropped_through)
        sync_directory(self._notes_file.parent)
        replace_file(self._notes_file, msgspec.json.encode(notes))
        self._notes = notes

    async def close(self) -> None:
        """Write the rest."""
        await self.flush()
        await asyncio.to_thread(self._thread.shutdown)

    def _unneeded(self, pushed_through: int) -> int:
        """Return the position that both the repository and the standby have reached."""
        return min(
            pushed_through if self._has_archiver else _EVERYTHING, _EVERYTHING if self._copied is None else self._copied
        )

    # -- for the follower --------------------------------------------------------------------------------------

    async def note_copied(self, copied: int | None) -> None:
        """Take the standby's position, or None if there is no standby any more. Raises `OSError`."""
        self._copied, self._recent = (
            copied,
            [segment for segment in self._recent if copied is not None and segment.through > copied],
        )
        await self._in_thread(self._files.drop_through, self._unneeded(self._notes.pushed_through))
        self._problem = self._problem if self._has_archiver else ""

    async def wait_beyond(self, sequence: int, limit_s: float) -> bool:
        """Wait until the position is above `sequence`, and return whether it is."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                while self.catch_up() <= sequence:
                    self._has_grown.clear()
                    await self._has_grown.wait()
        return self.through > sequence

    async def covers(self, after: int, through: int) -> bool:
        """Return whether the files have every update above `after` up to `through`."""
        await self.flush()
        return any(start <= after and through <= end for start, end in await self._in_thread(self._files.ranges, 0))

    async def fill(self, segment: Segment) -> None:
        """Store what a segment has of the updates that were skipped. If that fails, they stay missing."""
        if segment.through <= await self.flush():
            with contextlib.suppress(OSError):
                await self._in_thread(self._files.fill, segment)

    async def lacks(self, sequence: int) -> bool:
        """Return whether the position has reached a sequence number whose update cannot be read."""
        return sequence <= self.through and await self.following(sequence - 1) is None

    async def following(self, after: int) -> Segment | None:
        """Return a range that begins at `after`, if there is one. The newest updates come from memory."""
        in_memory = (Segment(self._after, self.through, self._records), *self._closed, *self._recent)
        found = next((segment for segment in in_memory if segment.after <= after < segment.through), None)
        if found is None:
            try:
                found = await self._in_thread(self._files.read_file, after)
            except ArchiveError, OSError:
                return None
            self._recent = [*self._recent[:1], found]
        start = bisect_right(found.records, after, key=lambda record: record.sequence)
        records = found.records[start : start + FOLLOWING_RECORDS_MAX]
        return Segment(after, records[-1].sequence if len(records) == FOLLOWING_RECORDS_MAX else found.through, records)

    # -- for the archiver and the status -----------------------------------------------------------------------

    def report(self) -> Status:
        """Return the keys of the status."""
        notes = self._notes
        return Status.of(
            archive_bytes=self._files.byte_count, archive_pushed_s=notes.pushed_s, archive_gap_s=notes.gap_s
        )

    async def holdings(self, *, is_serving: bool) -> Holdings:
        """Return what the archiver can read now."""
        ranges = await self._in_thread(self._files.ranges, await self.flush())
        notes, end = self._notes, ranges[-1][1]
        own = [(max(after, notes.begins_after), through) for after, through in ranges if through > notes.begins_after]
        *earlier, last = own or [(end, end)]
        found = Holdings(notes.timeline, is_serving, (*earlier[: RANGES_MAX - 1], last), notes.pushed_through)
        found = replace(found, pushed_chain=notes.pushed_chain, run=self.run)
        return found if notes.pushed_s is None else replace(found, pushed_age_s=abs(time.time() - notes.pushed_s))

    async def read(self, timeline: int, after: int, through: int) -> bytes:
        """Return an encoded segment; see `ArchiveFiles.read`."""
        return await self._on(timeline, lambda: encode_segment(self._files.read(after, through)))

    async def begin(self, timeline: int, former: int) -> None:
        """Move from the timeline `former` to `timeline`. Unless `former` is 0, its updates may be of another history.

        The archiver is never offered those updates. A standby may still need them, and checks their history itself.
        """
        through = await self.flush()
        notes, dropped_through = _Notes(timeline), _EVERYTHING if former else 0
        if former and self._copied is not None and self._offered >= through:
            notes, dropped_through = _Notes(timeline, begins_after=through), self._copied
        await self._on(former, lambda: self._store(notes, dropped_through))
        if former and self._offered < self.through:  # That position was in the former history.
            self.through = self._after = self._offered

    async def note_pushed(self, timeline: int, through: int, age_s: float, *, has_gap: bool, chain: str = "") -> None:
        """Delete the updates that are in the repository. It has every write that is older than `age_s`."""

        def store() -> None:
            now_s, notes = round(time.time(), 3), self._notes
            if through >= notes.pushed_through:
                notes = replace(notes, pushed_through=through, pushed_chain=chain)
            notes = replace(notes, pushed_s=now_s - age_s, gap_s=now_s if has_gap else notes.gap_s)
            self._store(notes, self._unneeded(notes.pushed_through))

        await self._on(timeline, store)
        self._problem = ""

    async def _on[ResultT](self, timeline: int, action: Callable[[], ResultT]) -> ResultT:
        """Run `action` in the thread, if the server is still on the timeline that the caller has seen."""

        def checked() -> ResultT:
            if timeline != self._notes.timeline:
                raise ArchiveError("it is on another timeline")
            return action()

        try:
            return await self._in_thread(checked)
        except (ArchiveError, OSError) as error:
            raise RequestRefused("not_ready", f"this server's archive cannot be used: {error}") from error


def open_archive(
    config: Config,
    server: int,
    report: Report,
    stack: contextlib.AsyncExitStack,
    position: Callable[[], int] | None,
    *,
    is_born: bool,
    has_loss: bool,
    copied: int | None = None,
) -> UpdateArchive | None:
    """Return the archive of a server, which `stack` closes. None if it is off, or its directory cannot be used."""
    directory = CellPaths.of(config).state("server", server) / _DIRECTORY
    rules = config.backup
    is_on = rules.is_archiving or copied is not None
    if is_born or not is_on:
        shutil.rmtree(directory, ignore_errors=True)
    if not is_on:
        return None
    try:
        archive = UpdateArchive(
            directory,
            rules.archive_bytes_max,
            report,
            position,
            has_loss=has_loss,
            has_archiver=rules.is_archiving,
            copied=copied,
        )
    except OSError as error:
        report("limit_reached", {"limit": "archive", "detail": f"this server keeps no updates to archive: {error}"})
        return None
    stack.push_async_callback(archive.close)
    return archive


def stored_timelines(config: Config) -> set[int]:
    """Return the timelines that the files of the cell's servers on this machine name. The servers need not run."""
    timelines = set()
    for server in config.server:
        file = CellPaths.of(config).state("server", server.id) / _DIRECTORY / _NOTES
        with contextlib.suppress(OSError, ValueError, msgspec.DecodeError):
            timelines.add(msgspec.json.decode(file.read_bytes(), type=_Notes).timeline)
    return timelines - {0}
