"""Checks a file of pages while its database server runs. The servers' own tools for this need them stopped."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

from exec_wrapper.scrub.disk import read_disk
from exec_wrapper.scrub.steps import Check, confirm

_BATCH_BYTES = 512 << 10

Pages = dict[int, bytes]
"""By their offset in the file."""
FindInvalid = Callable[[Path, int, bytes], Pages]
"""Returns the invalid pages among the bytes of a file from an offset on."""


def check_pages(path: Path, find_invalid: FindInvalid) -> Check:
    """Check the pages that the file has now. The server may write, truncate or delete it at any time."""

    def read_again(offset: int, size: int) -> object:
        return find_invalid(path, offset, read_disk(path, offset, size) or b"") or None

    try:
        size = path.stat().st_size
    except FileNotFoundError:
        size = 0
    yield 0
    for start in range(0, size, _BATCH_BYTES):
        data = read_disk(path, start, _BATCH_BYTES) or b""
        for offset, page in find_invalid(path, start, data).items():
            message = f"the page at byte {offset} of {path} has a wrong checksum"
            yield from confirm(partial(read_again, offset, len(page)), message)
        yield len(data)


def used_pages(offset: int, data: bytes, page_bytes: int) -> Pages:
    """Return the whole pages in `data`, except those of zeros, with which a server extends its files."""
    unused = bytes(page_bytes)
    pages = ((offset + at, data[at : at + page_bytes]) for at in range(0, len(data) - page_bytes + 1, page_bytes))
    return {at: page for at, page in pages if page != unused}
