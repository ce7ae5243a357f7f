"""Moves the servers' updates into the repository.

The archiver has no lasting state: the repository says where the archive ends, and a server deletes only what it is told
is there. Several archivers may therefore take turns, or run at once; their volumes then overlap.

Each upload is a restic snapshot of a directory that grows by a segment, so that a restore reads a few volumes instead
of a snapshot for every minute. When a volume is full, the snapshots that its last one contains are deleted.
"""

import contextlib
import shutil
import threading
import time
from pathlib import Path

from msgspec.structs import replace

from replica_manager.admin.backups.catalog import Volume, timeline_name
from replica_manager.admin.backups.collecting import Survey, next_segment, survey, tell
from replica_manager.admin.backups.directory import BackupError
from replica_manager.admin.backups.repository import Repository, segment_name
from replica_manager.admin.backups.scratch import Content
from replica_manager.config.schema import Config
from replica_manager.records.archive.segment import Segment, encode_segment
from replica_manager.records.processes import Reporter

VOLUME_BYTES, VOLUME_SEGMENTS = 64 * 1024 * 1024, 120
GAP_PATIENCE_S = 300.0
"""How long the archive waits for a server that may have the next updates, before it goes on with a gap."""
RECHECK_S = 2.0


class Archiver:
    """Archives one cell. Its methods may be called from several threads."""

    def __init__(self, config: Config, repository: Repository, scratch: Path, report: Reporter) -> None:
        """`scratch` is a private directory, which the caller deletes."""
        self._config, self._repository, self._report = config, repository, report
        self._directory = scratch / "volume"
        self._volume: Volume | None = None
        """What the directory holds. After a failure it is None, and the next push asks the repository again."""
        self._sizes: list[int] = []
        self._superseded: list[str] = []
        self.lock = threading.Lock()
        """Held during a push."""
        self.needs_base = threading.Event()
        """Set when the archive has begun, or has begun again after a gap."""

    def push(self, *, may_begin: bool = True) -> int:
        """Store all updates that the servers have now, and return the timeline.

        Without `may_begin`, neither a timeline is begun nor a gap accepted, because no backup will follow.

        Raises:
            ControlError: the servers or the repository cannot be used, or the next updates are not available yet.
            OSError: the scratch directory cannot be written.
        """
        with self.lock:
            try:
                return self._push(may_begin)
            except BaseException:
                self._volume = None
                raise

    def _push(self, may_begin: bool) -> int:
        began_s, found = time.monotonic(), survey(self._config)
        if may_begin:
            found = self._name_timeline(found)
        if not (timeline := found.timeline):
            raise BackupError("the cell has no timeline yet, and does not serve", "see `spare status`")
        volume, goal, has_gap = self._volume, found.position, False
        if volume is None or volume.timeline != timeline or volume.through < found.pushed_through:
            volume = self._resume(found)
        is_stored = True
        while volume.through < goal:
            if len(self._sizes) >= VOLUME_SEGMENTS or sum(self._sizes) >= VOLUME_BYTES:
                volume = self._open(timeline, (volume if is_stored else self._store(volume)).through)
            if (segment := next_segment(self._config, found, volume.through)) is None:
                volume = volume if is_stored else self._store(volume)
                segment = self._try_again(found, volume, may_begin)
            if segment.after > volume.through:
                self._report(
                    f"warning: the archive has a gap: too few servers have the updates from sequence "
                    f"{volume.through + 1} on; it continues after {segment.after}, with a new backup"
                )
                volume, has_gap = self._open(timeline, segment.after), True
            volume, is_stored = self._add(volume, segment), False
        self._volume = volume = volume if is_stored else self._store(volume)
        if has_gap:
            self.needs_base.set()
        note = {
            "timeline": timeline,
            "through": volume.through,
            "age_s": time.monotonic() - began_s,
            "has_gap": has_gap,
        }
        tell(self._config, "archive_pushed", dict.fromkeys(found.current, note))
        return timeline

    def _name_timeline(self, found: Survey) -> Survey:
        """Tell the serving servers which timeline they are on, and begin one if they are on none."""
        timeline = found.timeline
        if found.serving and not timeline:
            catalog = self._repository.catalog()
            used = [*catalog.timelines, *(one.timeline for one in catalog.volumes)]
            timeline = max(int(time.time()), max(used, default=0) + 1)
            self._report(f"timeline {timeline_name(timeline)} begins")
        formers = {server: found.holdings[server].timeline for server in found.serving}
        untold = {server: {"timeline": timeline, "former": one} for server, one in formers.items() if one != timeline}
        if not untold:
            return found
        tell(self._config, "archive_begin", untold)
        return survey(self._config)

    def _resume(self, found: Survey) -> Volume:
        """Open a volume where the repository ends. A new archive begins at the servers' position."""
        catalog, timeline = self._repository.catalog(), found.timeline
        if ranges := catalog.ranges(timeline):
            volume = self._open(timeline, ranges[-1][1])
        else:
            start = Segment(found.position, found.position, [])
            volume = self._store(self._add(self._open(timeline, start.after), start))
        if not ranges or catalog.needs_base(timeline):
            self.needs_base.set()
        return volume

    def _try_again(self, former: Survey, volume: Volume, may_skip: bool) -> Segment:
        """Return the next segment after all, or else an empty one behind a gap."""
        time.sleep(RECHECK_S)  # A correct server may lag for a moment.
        found, cursor = survey(self._config), volume.through
        if found.timeline == former.timeline and found.position > cursor:
            if segment := next_segment(self._config, found, cursor):
                return segment
            is_late = found.pushed_age_s > self._config.backup.archive_interval_s + GAP_PATIENCE_S
            if may_skip and found.serving and (found.has_lost(cursor) or is_late):
                return Segment(found.position, found.position, [])
        message = f"too few servers have sent the updates from sequence {cursor + 1} on"
        raise BackupError(message, "start the servers that are down; otherwise the archive gets a gap")

    def _open(self, timeline: int, after: int) -> Volume:
        superseded, self._superseded, self._sizes = self._superseded, [], []
        with contextlib.suppress(BackupError):  # The retention deletes them too, and reports why it cannot.
            self._repository.restic.forget(superseded)
        shutil.rmtree(self._directory, ignore_errors=True)
        self._directory.mkdir()
        return Volume(timeline, after, after, 0)

    def _add(self, volume: Volume, segment: Segment) -> Volume:
        if segment.records:
            self._repository.note(self._directory.parent, Content(volume.timeline, segment.through))
        self._sizes.append((self._directory / segment_name(segment)).write_bytes(encode_segment(segment)))
        last_us = max([volume.last_us, *(one.time_us for one in segment.records)])
        return replace(volume, through=segment.through, last_us=last_us)

    def _store(self, volume: Volume) -> Volume:
        stored = self._repository.store(self._directory, volume)
        self._superseded += filter(None, [volume.snapshot])
        return stored
