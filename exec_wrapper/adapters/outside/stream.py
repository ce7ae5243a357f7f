"""One connection, as the generator that speaks its protocol sees it. No I/O.

Such a *dialogue* yields whenever it needs more input, and returns when the connection is to be closed.
"""

from collections.abc import Generator

Dialogue = Generator[None, None, None]


class Stream:
    """Input that has not been read, and output that has not been sent. A read past the end raises `EOFError`."""

    def __init__(self) -> None:
        self.input = bytearray()
        self.has_ended = False
        self.output = bytearray()

    def read_until(self, separator: bytes | None, bytes_max: int) -> Generator[None, None, bytes | None]:
        """Consume the input up to and including `separator`, and return the part before it.

        Without a separator, read to the end. If that part exceeds `bytes_max`, discard it and return None.
        """
        overlap, searched, skipped = len(separator or b""), 0, 0
        while (end := self._find(separator, searched)) < 0:
            searched = max(len(self.input) - overlap, 0)
            if skipped + searched > bytes_max:
                del self.input[:searched]
                skipped, searched = skipped + searched, 0
            yield from self.wait()
        data = self._take(end)
        del self.input[:overlap]
        return data if skipped + end <= bytes_max else None

    def read_exactly(self, size: int, bytes_max: int) -> Generator[None, None, bytes | None]:
        """Return the next `size` bytes. If these are more than `bytes_max`, skip them and return None."""
        is_kept = size <= bytes_max
        while len(self.input) < size:
            if not is_kept:
                size -= len(self._take(size))
            yield from self.wait()
        data = self._take(size)
        return data if is_kept else None

    def _find(self, separator: bytes | None, start: int) -> int:
        if separator is None:
            return len(self.input) if self.has_ended else -1
        return self.input.find(separator, start)

    def _take(self, size: int) -> bytes:
        data = bytes(self.input[:size])
        del self.input[:size]
        return data

    def wait(self) -> Dialogue:
        """Pause the dialogue until something has happened."""
        if self.has_ended:
            raise EOFError
        yield
