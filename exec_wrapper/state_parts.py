"""Splits a snapshot into parts of a fixed size."""

from collections.abc import Iterable, Iterator


def cut_into_parts(pieces: Iterable[bytes], part_bytes_max: int) -> Iterator[bytes]:
    """Yield the concatenation of `pieces` in parts of `part_bytes_max` bytes; only the last part may be shorter.

    The result does not depend on the boundaries between pieces, so only their concatenation has to be canonical.

    Args:
        pieces: byte strings of any length; consumed lazily.
        part_bytes_max: at least 1.
    """
    part = bytearray()
    for piece in pieces:
        part += piece
        while len(part) > part_bytes_max:
            yield bytes(part[:part_bytes_max])
            del part[:part_bytes_max]
    yield bytes(part)
