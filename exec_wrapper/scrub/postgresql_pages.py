"""Verifies the data checksums of PostgreSQL's tables, indexes, sequences and catalogs.

Source: PostgreSQL manual, "Database File Layout" and "Database Page Layout".
"""

import re
import struct
from functools import reduce
from operator import xor
from pathlib import Path

from exec_wrapper.scrub.disk import read_disk
from exec_wrapper.scrub.pages import Pages, check_pages, used_pages
from exec_wrapper.scrub.steps import Check, Damage, Uncovered

_PAGE_BYTES, _SEGMENT_PAGES = 8192, 131072
_RELATION = re.compile(r"\d+(_vm|_init)?(\.\d+)?")
"""Omits temporary tables, and free space maps, which a crash may tear and which the server repairs itself."""
_ROW = struct.Struct("<32I")
_PRIME = 16777619
_INITIAL_SUMS = struct.unpack(
    ">32I",
    bytes.fromhex(
        "5B1F36E9 B8525960 02AB50AA 1DE66D2A 79FF467A 9BB9F8A3 217E7CD2 83E13D2C"
        "F8D4474F E39EB970 42C6AE16 993216FA 7B093B5D 98DAFF3C F718902A 0B1C9CDB"
        "E58F764B 187636BC 5D7B3BB1 E73DE7DE 92BEC979 CCA6C0B2 304A0979 85AA43D4"
        "783125BB 6CA8EAA2 E407EAC6 4B5CFC3E 9FBF8C76 15CA20BE F2CA9FD3 959BD756"
    ),
)
"""Constants of the file format."""


def check_postgresql_pages(directory: Path) -> Check:
    """Check a data directory."""
    shared = _relations(directory / "global")
    if not shared:
        raise Damage(f"the catalogs in {directory} are missing")
    # A checksum is never 0, and that field is always 0 in a database without checksums.
    if not any(any((read_disk(path, 0, 10) or b"")[8:]) for path in shared):
        yield Uncovered("PostgreSQL was initialized without data checksums; build the image again")
        return
    for database in [directory / "global", *sorted(directory.glob("base/[0-9]*"))]:
        for path in _relations(database):
            yield from check_pages(path, _find_invalid)


def _relations(directory: Path) -> list[Path]:
    return [path for path in directory.glob("*") if _RELATION.fullmatch(path.name)]


def _find_invalid(path: Path, offset: int, data: bytes) -> Pages:
    pages, first = used_pages(offset, data, _PAGE_BYTES), int(path.suffix[1:] or 0) * _SEGMENT_PAGES
    hashes = _hashes([page[:8] + b"\0\0" + page[10:] for page in pages.values()])
    return {
        at: page
        for index, (at, page) in enumerate(pages.items())
        if (hashes[index] ^ (first + at // _PAGE_BYTES)) % 65535 + 1 != int.from_bytes(page[8:10], "little")
    }


def _hashes(pages: list[bytes]) -> list[int]:
    """Return the hash of each page: the XOR of 32 sums, each over one column of words and two more zeros.

    A loop over words would be too slow. The sums of all pages are therefore fields of two long integers, one for the
    even columns and one for the odd ones. Each field has 32 spare bits, into which its product overflows.
    """
    mask = int.from_bytes(b"\xff\xff\xff\xff\0\0\0\0" * 16 * len(pages), "little")
    even = int.from_bytes(_ROW.pack(*_INITIAL_SUMS) * len(pages), "little")
    odd = even >> 32
    for start in range(0, _PAGE_BYTES + 2 * _ROW.size, _ROW.size):
        columns = slice(start, start + _ROW.size)
        row = int.from_bytes(b"".join([page[columns] for page in pages]), "little")
        even, odd = (even ^ row) & mask, (odd ^ (row >> 32)) & mask
        even, odd = (even * _PRIME) ^ (even >> 17), (odd * _PRIME) ^ (odd >> 17)
    size = _ROW.size * len(pages)
    sums = ((even ^ odd) & mask).to_bytes(size, "little")
    return [reduce(xor, words) for words in _ROW.iter_unpack(sums)]
