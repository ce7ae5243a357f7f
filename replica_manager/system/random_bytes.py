"""The operating system's random bytes, drawn in blocks.

Every request needs 16.  A system call for each also gives the interpreter away, to the thread that writes the log.
"""

import os

BLOCK_BYTES = 4096


class RandomBytes:
    """Hands every byte out once; belongs to one thread of one process."""

    def __init__(self) -> None:
        """Draw nothing yet."""
        self._block = b""
        self._used = 0

    def take(self, count: int) -> bytes:
        """Return `count` bytes."""
        if self._used + count > len(self._block):
            self._block, self._used = os.urandom(max(count, BLOCK_BYTES)), 0
        self._used += count
        return self._block[self._used - count : self._used]
