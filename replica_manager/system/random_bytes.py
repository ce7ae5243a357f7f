"""Random bytes from the operating system, read in blocks.

Every request needs 16 bytes. A system call for each would also release the GIL to the thread that writes the log.
"""

import os

BLOCK_BYTES = 4096


class RandomBytes:
    """Returns each random byte only once. Not safe to share between threads or across a fork."""

    def __init__(self) -> None:
        """The first block is read on first use."""
        self._block = b""
        self._used = 0

    def take(self, count: int) -> bytes:
        """Return `count` random bytes."""
        if self._used + count > len(self._block):
            self._block, self._used = os.urandom(max(count, BLOCK_BYTES)), 0
        self._used += count
        return self._block[self._used - count : self._used]
