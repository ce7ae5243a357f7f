"""A dump is found in its container, or the error names the format and what to do."""

import bz2
import codecs
import errno
import gzip
import io
import lzma
import tarfile
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest

from exec_wrapper.stores.dumps.errors import DumpError, Notes
from exec_wrapper.stores.dumps.sources import opened
from tests.listings import fail_listings

TEXT = "-- MySQL dump 10.13\nINSERT INTO t VALUES ('ü😀\r\n\u2028', '\n');\n"
DUMP = TEXT.encode()


def zipped(files: dict[str, bytes]) -> bytes:
    with zipfile.ZipFile(buffer := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return buffer.getvalue()


def tarred(files: dict[str, bytes]) -> bytes:
    with tarfile.open(fileobj=(buffer := io.BytesIO()), mode="w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


@pytest.fixture
def read(tmp_path: Path) -> Callable[[bytes], bytes]:
    def read(content: bytes) -> bytes:
        (tmp_path / "dump").write_bytes(content)
        with opened(tmp_path / "dump", None, Notes()) as script:
            return b"".join(script)

    return read


PACKED = {
    "gzip": gzip.compress(DUMP),
    "gzip twice": gzip.compress(gzip.compress(DUMP)),
    "bzip2": bz2.compress(DUMP),
    "xz": lzma.compress(DUMP),
    "zip": zipped({"export": DUMP}),
    "zip of macOS": zipped({"a/site.sql": DUMP, "__MACOSX/a/._site.sql": b"\0", "a/README": b"text"}),
    "tar.gz": gzip.compress(tarred({"../site.sql.bz2": bz2.compress(DUMP), "uploads/a.png": b"\x89PNG"})),
}
ENCODED = {
    "byte order mark": codecs.BOM_UTF8 + DUMP,
    "text mode of Windows": DUMP.replace(b"\n", b"\r\n"),
}


@pytest.mark.parametrize("form", [*PACKED, *ENCODED])
def test_the_text_is_found_unchanged(read: Callable[[bytes], bytes], form: str) -> None:
    assert read((PACKED | ENCODED)[form]) == DUMP


@pytest.mark.parametrize("mark", ["", "\N{BYTE ORDER MARK}"])
@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_a_dump_in_utf16_or_utf32_is_refused(read: Callable[[bytes], bytes], encoding: str, mark: str) -> None:
    with pytest.raises(DumpError, match="is UTF-16, UTF-32"):
        read((mark + TEXT).encode(encoding))


def test_the_line_ends_of_an_unknown_maker_are_kept(read: Callable[[bytes], bytes]) -> None:
    script = b"-- notes\r\nINSERT INTO t VALUES ('a\r\nb');\r\n"
    assert read(script) == script


@pytest.mark.parametrize("form", PACKED)
def test_a_truncated_container_is_refused(read: Callable[[bytes], bytes], form: str) -> None:
    with pytest.raises(DumpError, match=r"cannot read the dump.*\nhint: "):
        read(PACKED[form][:-6])


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"\x28\xb5\x2f\xfd\0", "Zstandard.*\nhint: .*zstd -d"),
        (b"<!DOCTYPE html><title>Log in</title>", "HTML"),
        (b"-- notes\rDO 1;\r", "CR alone"),
        (b"PGDMP\1\16", "from PostgreSQL"),
        (zipped({"a.sql": DUMP, "b.sql": DUMP}), "2 dumps: a.sql, b.sql"),
        (tarred({"a.csv": b"1", "b.csv": b"2"}), "no .sql file"),
        (zipped({}), "no .sql file"),
    ],
    ids=range(7),
)
def test_another_format_is_named(read: Callable[[bytes], bytes], content: bytes, message: str) -> None:
    with pytest.raises(DumpError, match=message):
        read(content)


def test_an_unreadable_directory_may_hold_another_part_of_the_dump(tmp_path, monkeypatch):
    (tmp_path / "schema.sql").write_bytes(DUMP)
    (tmp_path / "data").mkdir()
    fail_listings(monkeypatch, tmp_path / "data", errno.EACCES)
    with pytest.raises(DumpError, match="Permission denied"), opened(tmp_path, None, Notes()):
        pass
