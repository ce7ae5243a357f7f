"""Checks the append-only files of Redis: a base, the logs that follow it, and the manifest that lists them.

The base ends with a CRC-64. A log has no checksum, so one is kept here; each start empties it, so memory suffices.
"""

import os
import re
import zlib
from contextlib import suppress
from functools import cache, partial
from pathlib import Path

from exec_wrapper.scrub.disk import CHUNK_BYTES, DiskReader, read_disk
from exec_wrapper.scrub.steps import Check, Damage, confirm, until_replaced
from exec_wrapper.stores.redis.server import LOG_DIRECTORY

_MANIFEST = "appendonly.aof.manifest"
_ENTRY = re.compile(r"file (appendonly\.aof\.(\d+)\.(?:base\.rdb|incr\.aof)) seq \2 type ([bih])(?: \w+ \d+)*\n")
"""The type `h` marks a file that is being deleted."""
_POLYNOMIAL = 0x1AD93D23594C935A9
_REVERSED = bytes(int(format(byte, "08b")[::-1], 2) for byte in range(256))


class LogChecksums:
    """The size and the CRC-32 of what the server has written to each log."""

    def __init__(self, data_directory: Path) -> None:
        """Start without checksums."""
        self._directory = data_directory / LOG_DIRECTORY
        self._files: dict[str, tuple[int, int]] = {}
        self._generation = 0

    def forget(self) -> None:
        """Call this when the server may start again."""
        self._files, self._generation = {}, self._generation + 1

    def extend(self) -> None:
        """Include what the server has just written, while it is still in the page cache."""
        names = [name for name in os.listdir(self._directory) if name.endswith(".aof")]
        self._files = {name: self._files.get(name, (0, 0)) for name in names if not name.startswith("temp-")}
        for name, (size, checksum) in self._files.items():
            with suppress(FileNotFoundError), (self._directory / name).open("rb", buffering=0) as file:
                file.seek(size)
                for chunk in iter(partial(file.read, CHUNK_BYTES), b""):
                    checksum = zlib.crc32(chunk, checksum)
                self._files[name] = file.tell(), checksum

    def check(self) -> Check:
        """Compare the files with their checksums."""
        return until_replaced(lambda: self._generation, self._check())

    def _check(self) -> Check:
        self.extend()
        message = f"{self._directory / _MANIFEST} is damaged, or it or one of its files is missing"
        yield from confirm(self._find_wrong_manifest, message)
        checks = {path: _check_base(path) for path in self._directory.glob("appendonly.aof.*.rdb")}
        for name, (size, checksum) in self._files.items():
            checks[self._directory / name] = _check_log(self._directory / name, size, checksum)
        for path, check in checks.items():
            try:
                yield from check
            except (Damage, FileNotFoundError):
                if path.exists():  # Otherwise a rewrite in the background has replaced it.
                    raise

    def _find_wrong_manifest(self) -> str | None:
        text = (read_disk(self._directory / _MANIFEST, 0, CHUNK_BYTES) or b"").decode("latin-1")
        kinds = {name: kind for name, _, kind in _ENTRY.findall(text) if kind != "h"}
        is_whole = not _ENTRY.sub("", text) and set(kinds.values()) == {"b", "i"}
        return None if is_whole and all((self._directory / name).exists() for name in kinds) else text


def _check_log(path: Path, size: int, checksum: int) -> Check:
    reader = DiskReader(path, size)
    reader.require((yield from reader.crc32(size)) == checksum)


def _check_base(path: Path) -> Check:
    """Check the CRC-64 at the end of a base: the whole file, divided by the polynomial, must leave no remainder.

    No checksum of it is kept here, because a child of the server writes it, perhaps after the last request.
    """
    size, remainder, is_blank = path.stat().st_size, 0, True
    reader = DiskReader(path, size)
    while reader.offset < size:
        chunk = yield from reader.take(min(CHUNK_BYTES, size - reader.offset))
        remainder = _remainder(remainder << 8 * len(chunk) | int.from_bytes(chunk.translate(_REVERSED), "big"))
        is_blank = is_blank and not any(chunk)
    reader.require(not remainder and not is_blank)


def _remainder(value: int) -> int:
    """Divide by the polynomial. A loop over bytes would be too slow, so each round folds the upper half down."""
    while value.bit_length() > 256:
        cut = 1 << (value.bit_length() - 129).bit_length() - 1
        upper, value, factor = value >> cut, value & (1 << cut) - 1, _power(cut)
        for bit in range(factor.bit_length()):
            if factor >> bit & 1:
                value ^= upper << bit
    while (excess := value.bit_length() - _POLYNOMIAL.bit_length()) >= 0:
        value ^= _POLYNOMIAL << excess
    return value


@cache
def _power(exponent: int) -> int:
    """Return the remainder of a single bit. `exponent` is a power of two."""
    return _remainder(1 << exponent)
