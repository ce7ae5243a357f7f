"""Verifies the pages of MariaDB's InnoDB tablespaces. In the format `full_crc32`, each ends with its CRC-32C."""

from collections.abc import Iterable
from functools import partial, reduce
from pathlib import Path
from typing import NamedTuple

from exec_wrapper.scrub.disk import CHUNK_BYTES, read_disk
from exec_wrapper.scrub.pages import Pages, check_pages, used_pages
from exec_wrapper.scrub.steps import Check, Damage, Uncovered, confirm

_TYPE, _PAGE_COUNT, _FLAGS = slice(24, 26), slice(46, 50), slice(54, 58)
_HEADER_TYPE = b"\0\x08"
"""The type of the first page, in every format."""
_PAGE_BYTES = {bytes([0, 0, 0, 0x10 | shift]): 512 << shift for shift in range(3, 8)}
"""By the flags in the first page of an uncompressed tablespace."""
_CRC_TABLE = [reduce(lambda crc, _: (crc >> 1) ^ (0x82F63B78 * (crc & 1)), range(8), byte) for byte in range(256)]
_INVERTED = bytes(range(255, -1, -1))


class Layout(NamedTuple):
    """The server's settings of these names, which begin with `innodb_`. Paths start from the data directory."""

    data_home_dir: str = ""
    data_file_path: str = "ibdata1"
    undo_directory: str = ""


DEFAULT_LAYOUT = Layout()


def check_innodb_pages(directory: Path, layout: Layout = DEFAULT_LAYOUT) -> Check:
    """Check a data directory."""
    first, *others = (file.partition(":")[0] for file in layout.data_file_path.split(";") if file)
    system = directory / (layout.data_home_dir + "/" + first if layout.data_home_dir else first)
    if not system.exists():
        raise Damage(f"{system} is missing")
    if others:
        yield Uncovered("only the first file of InnoDB's system tablespace was checked")
    undo_logs = (directory / layout.undo_directory).glob("undo[0-9][0-9][0-9]")
    for path in [system, *undo_logs, *directory.glob("*/*.ibd")]:
        # The header counts the pages of all files, and may be written long after a tablespace has shrunk.
        is_sized = not others and "autoshrink" not in layout.data_file_path if path == system else path.suffix == ".ibd"
        find_loss = partial(_find_loss, path, may_be_new=path != system, is_sized=is_sized)
        yield from confirm(find_loss, f"{path} has lost its header or its end")
        if _page_bytes(path):
            yield from check_pages(path, partial(_find_invalid, system))
        elif any(read_disk(path, 0, _FLAGS.stop) or b""):
            yield Uncovered("the pages of compressed InnoDB tables were not checked")
        elif (read_disk(path, 0, CHUNK_BYTES) or b"").strip(b"\0"):  # Otherwise it is new, and still in the redo log.
            yield Uncovered(f"{path} has no header, so its pages were not checked")


def _find_loss(path: Path, may_be_new: bool, is_sized: bool) -> bytes | None:
    """Return the first bytes of a file as evidence if they are no header, or count more pages than the file has.

    With `may_be_new`, zeros in place of the header are no loss. The count is checked only if `is_sized`.
    """
    head = read_disk(path, 0, _FLAGS.stop) or b""
    if head[_TYPE] != _HEADER_TYPE:
        return None if may_be_new and not any(head) else head
    size, count = _PAGE_BYTES.get(head[_FLAGS]), int.from_bytes(head[_PAGE_COUNT], "big")
    if is_sized and size and count and len(read_disk(path, (count - 1) * size, size) or b"") < size:
        return head
    return None


def _page_bytes(path: Path) -> int | None:
    """Return the page size of a `full_crc32` tablespace, or None for another format.

    Unknown flags may be damaged ones. That is the case if the first page is valid with known flags in their place.
    """
    size = _PAGE_BYTES.get((read_disk(path, 0, _FLAGS.stop) or b"")[_FLAGS])
    if size is not None:
        return size
    head = read_disk(path, 0, 2 * max(_PAGE_BYTES.values())) or b""
    for flags, size in _PAGE_BYTES.items():
        if len(head) >= size and _are_valid([head[: _FLAGS.start] + flags + head[_FLAGS.stop : size]]):
            return size
        if not any(head[: _FLAGS.stop]) and len(head) >= 2 * size and _are_valid([head[size : 2 * size]]):
            return size  # Without a header, the second page shows the format.
    return None


def _find_invalid(system: Path, path: Path, offset: int, data: bytes) -> Pages:
    size = _page_bytes(path)  # ALTER TABLE may have replaced the file since the last step.
    if size is None:
        return {}
    pages = used_pages(offset, data, size)
    if path == system:  # Its second and third extent are the doublewrite buffer, which a crash may tear.
        extent = max(1 << 20, 64 * size)
        pages = {at: page for at, page in pages.items() if not extent <= at < 3 * extent}
    are_valid = _are_valid(pages.values())
    return {
        at: page
        for at, page in pages.items()
        if int.from_bytes(page[4:8], "big") != at // size or not (are_valid or _are_valid([page]))
    }


def _are_valid(pages: Iterable[bytes]) -> bool:
    """Verify many pages with one pass of the CRC, which is slow in Python.

    Without the CRC's initial and final inversion, a valid page is a multiple of its polynomial, and so is any XOR of
    shifted pages. The shift keeps equal damage in two pages from cancelling out.
    """
    total = 0
    for page in pages:
        multiple = page[:4].translate(_INVERTED) + page[4:-4] + page[:-5:-1].translate(_INVERTED)
        total = (total << 32) ^ int.from_bytes(multiple, "little")
    crc, size = 0, total.bit_length() // 8 + 1
    for byte in total.to_bytes(size, "little"):
        crc = _CRC_TABLE[(crc & 255) ^ byte] ^ (crc >> 8)
    return crc == 0
