"""Builds the part of a server's status that describes its clean disks. No I/O."""

from replica_manager.core.clean_disk_records import DIRECTORIES
from replica_manager.core.clean_disks.upkeep import OVERDUE_FACTOR, CleanDisks
from replica_manager.protocol.status import CleanDisk, Status


def clean_disk_report(disks: CleanDisks, now_ms: int) -> Status:
    """Return the clean disks that this server has or lacks. A server that needs none sends no key."""
    if not disks.is_wanted:
        return Status.of()
    due, period_ms = disks.due(), disks.period_ms

    def row(directory: int) -> CleanDisk:
        is_rebuilding = disks.is_rebuilding and directory in due
        if (disk := disks.stock.disks.get(directory)) is None:
            return CleanDisk(directory, None, 0, False, is_rebuilding)
        age_ms = now_ms - disk.rebuilt_ms
        due_in_ms = 0 if directory in due else max(0, period_ms - age_ms)
        return CleanDisk(directory, age_ms / 1000, due_in_ms / 1000, age_ms > OVERDUE_FACTOR * period_ms, is_rebuilding)

    return Status.of(clean_disks=list(map(row, DIRECTORIES)))
