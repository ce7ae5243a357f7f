"""The append-only file of an audit log.

The file is never rotated, because a chain without its beginning proves nothing about the missing part. It stays small:
role changes are rare and take about 300 bytes each. A cell that replaced all its domains every hour would write 30 MiB
per year. Repeated reads and refusals are recorded only once an hour.
"""

import os
from pathlib import Path

from replica_manager.records.audit.chain import GENESIS, HEAD_BYTES, Head, decode_head
from replica_manager.system.durable_files import sync_directory
from replica_manager.system.open_files import is_at


class AuditFile:
    """Appends to an audit log and maintains its head file.

    `append` is a single write without a sync. `sync` blocks on the disk, so call it from a worker thread.
    """

    def __init__(self, path: Path, head_path: Path) -> None:
        """Open both files, or create them with mode 0600.

        Raises:
            OSError: a file cannot be opened. Failing at start-up makes sure that the operator notices.
        """
        path.parent.mkdir(parents=True, exist_ok=True)
        self._path, self._head_path = path, head_path
        self._descriptor = _open_private(path, os.O_RDWR | os.O_APPEND)
        self._size_min = self.size
        self.had_head = head_path.exists()
        """Whether the head file existed before this call."""
        os.close(_open_private(head_path, os.O_WRONLY))
        if not self.had_head:
            self._write_head(Head(0, GENESIS))
            sync_directory(path.parent)

    def is_disturbed(self) -> bool:
        """Return whether another program has moved, replaced, deleted or truncated the log. Raises `OSError`."""
        opened = os.fstat(self._descriptor)
        return opened.st_size < self._size_min or not is_at(self._path, opened)

    def reopen(self) -> None:
        """Continue with the file that is at the path now, or create one. Raises `OSError`, and then changes nothing."""
        former, self._descriptor = self._descriptor, _open_private(self._path, os.O_RDWR | os.O_APPEND)
        os.close(former)
        self._size_min = self.size

    def read(self) -> bytes:
        """Return the whole content of the log."""
        return self._path.read_bytes()

    def read_head(self) -> Head | None:
        """Return the recorded head, or `None` if the head file is invalid."""
        return decode_head(self._head_path.read_bytes())

    @property
    def size(self) -> int:
        """The size of the log in bytes, including incomplete lines.

        Raises:
            OSError: the disk failed.
        """
        return os.fstat(self._descriptor).st_size

    @property
    def ends_with_line(self) -> bool:
        """Whether the log is empty or ends with a newline.

        Raises:
            OSError: the disk failed.
        """
        return not self.size or os.pread(self._descriptor, 1, self.size - 1) == b"\n"

    def append(self, content: bytes) -> None:
        """Append `content`.

        Raises:
            OSError: the write failed or was incomplete.
        """
        if os.write(self._descriptor, content) < len(content):
            raise OSError("only part of the line was written")
        self._size_min += len(content)

    def sync(self, head: Head) -> None:
        """Sync the log to disk, then record `head` as durable. This blocks, so call it from a worker thread.

        The head is written only after the sync, so it never names a record that a power failure could lose.

        Raises:
            OSError: the disk failed. The head is unchanged.
        """
        # Use a separate descriptor, because another thread may close the main one meanwhile.
        with self._path.open("rb", buffering=0) as file:
            os.fdatasync(file.fileno())
        self._write_head(head)

    def _write_head(self, head: Head) -> None:
        content = head.encode()
        assert len(content) == HEAD_BYTES
        with open(_open_private(self._head_path, os.O_WRONLY), "wb", buffering=0) as file:
            # An in-place write within one sector is atomic: a power failure leaves either the old head or the new one.
            os.pwrite(file.fileno(), content, 0)

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)


def _open_private(path: Path, flags: int) -> int:
    return os.open(path, flags | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
