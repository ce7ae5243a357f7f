"""Passes the stable prefix of a server in the default mode to its archive."""

from exec_wrapper.protocol.checked_requests import WRITE_PREFIX
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.core.manager import ManagerCore
from replica_manager.protocol.requests import request_line
from replica_manager.records.archive.segment import Kind, Record
from replica_manager.server.storage.update_archive import UpdateArchive


class ArchiveFeed:
    """Follows the end of the stable prefix. That passes a request (`on_prefix`), or jumps ahead (`before_skip`)."""

    def __init__(self, archive: UpdateArchive, core: ManagerCore) -> None:
        self._archive, self._core = archive, core
        self.keeps_requests = not core.cell.mode.is_best_effort
        """Whether the archive may get a request in place of its update."""
        archive.skip_to(self._core.stable)

    def on_prefix(self, record: RequestRecord) -> None:
        """Take a request that has its stable value."""
        assert record.stable_digest is not None
        if update := record.values[record.stable_digest][1]:
            self._archive.add_update(record.sequence, record.timestamp_us, update, request_line(record.payload))

    def before_skip(self, prefix: int) -> None:
        """Save what the log knows about the sequence numbers that the buffer will not see.

        After a cell restart, the domains execute the settled requests again without a vote, so these never get a stable
        update. They are archived as requests, unless one is quarantined and may still be skipped.
        """
        self._archive.advance(self._core.stable)  # over the commands and reads since the last update
        for sequence in range(self._archive.through + 1, prefix + 1):
            record = self._core.request(sequence)
            if record is not None and record.is_complete and record.stable_digest in record.values:
                self.on_prefix(record)
            elif record is not None and self._is_repeatable(record):
                label, data = request_line(record.payload), record.seed + bytes(record.payload)
                self._archive.add(Record(Kind.REQUEST, sequence, record.timestamp_us, label, data))
            elif not self._core.is_command(sequence):
                break
            self._archive.advance(sequence)
        self._archive.skip_to(prefix)

    def _is_repeatable(self, record: RequestRecord) -> bool:
        if record.payload[: len(WRITE_PREFIX)] == WRITE_PREFIX:
            return False  # N4: it was ordered before the archive began, and an older image would refuse it silently.
        is_whole = len(record.payload) == record.payload_bytes
        return self.keeps_requests and record.is_settled and is_whole and not (record.is_held or record.is_skipped)
