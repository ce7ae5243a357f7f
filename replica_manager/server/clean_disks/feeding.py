"""Sends a voted snapshot or stable updates to a domain that has no role: an updater, or a clone that has booted."""

import asyncio
from collections.abc import Callable

from exec_wrapper.protocol.wire import (
    CLOSE_TOKEN,
    Applied,
    ApplyUpdates,
    FromWrapper,
    Ping,
    Pong,
    SetPart,
    StateSet,
    Sync,
    SyncBefore,
    Synced,
    ToWrapper,
)
from replica_manager.core.clean_disk_records import CleanDisk
from replica_manager.core.transfer.filling import PARTS_IN_FLIGHT
from replica_manager.protocol.reasons import DISK_EMPTY
from replica_manager.records.archive.segment import Segment
from replica_manager.server.clean_disks.snapshot import StoredSnapshot
from replica_manager.server.domains.clean_disk_files import CleanDiskError
from replica_manager.server.domains.conversation import Conversation
from replica_manager.server.domains.segment_frames import frames_of
from replica_manager.server.storage.update_archive import UpdateArchive


class Feeding:
    """One such domain. Every method raises what its `Conversation` raises, and `CleanDiskError`."""

    def __init__(self, conversation: Conversation, send: Callable[[ToWrapper], None]) -> None:
        self._conversation, self._send = conversation, send

    async def load(self, snapshot: StoredSnapshot) -> None:
        """Load the snapshot into an empty domain."""
        self._send(snapshot.head)
        last, consumed = snapshot.part_count - 1, 0
        for index in range(last + 1):
            self._send(SetPart(index, index == last, await asyncio.to_thread(snapshot.part, index)))
            if index < last:
                self._send(Ping(index))
            while consumed < (last if index == last else index + 1 - PARTS_IN_FLIGHT):
                await self._expect(Pong(consumed))
                consumed += 1
        await self._expect(StateSet(snapshot.head.point))

    async def catch_up(self, disk: CleanDisk, cursor: int, updates: UpdateArchive, end: int, bytes_max: int) -> None:
        """Apply the updates before `end` to a domain on `disk` or its copy, whose Hello had `cursor`."""
        if cursor <= 1 < disk.cursor:
            raise CleanDiskError(DISK_EMPTY)
        if not disk.cursor <= cursor <= min(disk.limit, end):
            raise CleanDiskError(f"its cursor is {cursor}, but it was synced at {disk.cursor}")
        while cursor < end:
            found = await updates.following(cursor - 1)
            if found is None:
                raise CleanDiskError(f"the updates from {cursor} on cannot be read")
            through = min(found.through, end - 1)
            segment = Segment(found.after, through, [one for one in found.records if one.sequence <= through])
            for frame in frames_of(segment, bytes_max):
                assert isinstance(frame, ApplyUpdates), "D8: no request reaches a clean disk"
                self._send(frame)
                await self._expect(Applied(frame.up_to))
            cursor = through + 1

    async def close(self, cursor: int, *, is_strict: bool) -> None:
        """Have everything before `cursor` synced, and the disk prepared for a quick start."""
        self._send(Sync() if is_strict else SyncBefore(cursor))
        await self._expect(Synced(cursor))
        self._send(Ping(CLOSE_TOKEN))
        await self._expect(Pong(CLOSE_TOKEN))

    async def _expect(self, expected: FromWrapper) -> None:
        answer = await self._conversation.next()
        if type(answer) is not type(expected) or answer != expected:
            raise self._conversation.failure(f"it sent an unexpected {type(answer).__name__}")
