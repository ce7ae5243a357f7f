"""Finds the SQL text in a dump file: behind compression, in an archive, or in one of `pg_dump`'s own formats.

Formats are recognized by their content, never by a file's name. No name in an archive is used as a path.
"""

import bz2
import codecs
import gzip
import lzma
import re
import shutil
import tarfile
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any

from exec_wrapper.stores.dumps.errors import DumpError, Notes
from exec_wrapper.stores.listing import paths_below

NESTING_MAX = 5
"""How many containers may enclose a dump. A compressed file in a compressed tar file has three."""
_HEAD_BYTES = 2048
_SCRATCH = "/var/tmp"  # noqa: S108 - for mkdtemp; /tmp is in memory
_CONTENTS = "toc.dat"
"""The table of contents of `pg_dump`'s directory format. Its tar format is such a directory in a tar file."""
_READ_ERRORS = (OSError, EOFError, zlib.error, lzma.LZMAError, zipfile.BadZipFile, tarfile.TarError, UnicodeError)
_DECOMPRESSORS: dict[bytes, Callable[[Any], Any]] = {
    rb"\x1f\x8b": gzip.open,
    rb"BZh[1-9]": bz2.open,
    rb"\xfd7zXZ\0": lzma.open,
}
_UNPACK = "Unpack it with `%s`, and import the result."
_AS_SQL = "Export the database again, in the format SQL."
_AS_WRITTEN = "PowerShell's `>` writes UTF-16. Dump again with --result-file=FILE, or --file=FILE for pg_dump."
_FOREIGN = (
    (rb"\x28\xb5\x2f\xfd", "compressed with Zstandard", _UNPACK % "zstd -d"),
    (rb"\x04\x22\x4d\x18", "compressed with LZ4", _UNPACK % "lz4 -d"),
    (rb"7z\xbc\xaf", "a 7-Zip archive", _UNPACK % "7z x"),
    (rb"Rar!", "a RAR archive", _UNPACK % "unrar x"),
    (rb"Salted__|age-encryption|-----BEGIN (PGP|AGE) ", "encrypted", "Decrypt it, and import the result."),
    (rb"SQLite format 3\0", "an SQLite database", "Put it into a state directory, and import that with --files."),
    (rb"XBSTCK01", "a physical backup", "Restore it on a server, and dump the database with mariadb-dump."),
    (rb"\xff\xfe|\xfe\xff|\0|[^\0]\0", "UTF-16, UTF-32 or binary data", _AS_WRITTEN),
    (rb"(\xef\xbb\xbf)?\s*<", "an XML or HTML document", _AS_SQL + " A failed download leaves an HTML page."),
    (rb"(\xef\xbb\xbf)?\s*[\[{]", "a JSON document", _AS_SQL),
    (rb"(--|#|/\*)[^\n]*\r[^\r\n\0][^\n]*\Z", "text whose lines end in CR alone", "Convert it with `mac2unix`."),
)
_CONVERTED_HEADER = re.compile(
    rb"(?:[^\r\n]*\r\n){0,3}-- (PostgreSQL database( cluster)? dump|(MySQL|MariaDB) dump [^\r\n]*)\r\n"
)
_DUMP_NAME = re.compile(r".*\.(sql|mysql|pgsql|psql|dump|pgdump|dmp|backup)(\.(gz|bz2|xz|zip|zst|lz4))?", re.IGNORECASE)
_METADATA_NAME = re.compile(r"(.*/)?(__MACOSX/.*|\._[^/]*|\.DS_Store)")

Script = Iterator[bytes]
"""The lines of a dump's SQL text, in the encoding that it declares."""
Restorer = Callable[[Path], Script]
"""Turns an archive of `pg_dump`, a file or a directory, into the lines of its SQL script."""
_Members = dict[str, Callable[[], Any]]
"""The regular files of an archive by name, each with a function that opens it."""


@contextmanager
def opened(path: Path, restore: Restorer | None, notes: Notes) -> Iterator[Script]:
    """Give the SQL text of the dump at `path`. Without `restore`, the archives of `pg_dump` are refused.

    Raises:
        DumpError: the file is damaged or has an unknown format. Reading the lines may raise it too.
    """
    with ExitStack() as stack:
        with _reading():
            script = _Unpacker(stack, restore, notes).unpack(path)
        yield stack.enter_context(closing(_guarded(script)))


class _Unpacker:
    """Opens one container after another. `stack` closes them."""

    def __init__(self, stack: ExitStack, restore: Restorer | None, notes: Notes) -> None:
        self._stack, self._restore, self._notes = stack, restore, notes
        self._depth = 0

    def unpack(self, path: Path) -> Script:
        if path.is_file():
            return self._of_stream(path.open("rb"))
        if (path / _CONTENTS).is_file():
            return self._restored(path)
        files = [file for file in paths_below(path) if file.is_file()]
        return self._of_members({str(file.relative_to(path)): partial(file.open, "rb") for file in files})

    def _of_stream(self, stream: Any) -> Script:
        self._stack.enter_context(stream)
        if self._depth > NESTING_MAX:
            raise DumpError(f"the dump is packed more than {NESTING_MAX} times", "Unpack it, and import the result.")
        self._depth += 1
        head = stream.read(_HEAD_BYTES)
        stream.seek(0)
        for magic, decompress in _DECOMPRESSORS.items():
            if re.match(magic, head):
                return self._of_stream(decompress(stream))
        if head.startswith((b"PK\3\4", b"PK\5\6")):
            return self._of_zip(self._stack.enter_context(zipfile.ZipFile(stream)))
        if head[257:263] in (b"ustar\0", b"ustar ") and b"\0" in head[:257]:
            return self._of_tar(stream)
        if head.startswith(b"PGDMP"):
            return self._restored(self._copied({"archive": lambda: stream}) / "archive")
        for magic, what, remedy in _FOREIGN:
            if re.match(magic, head):
                raise DumpError(f"the dump is {what}, which an import does not read", remedy)
        return self._of_text(stream, head)

    def _of_zip(self, archive: zipfile.ZipFile) -> Script:
        def open_member(member: zipfile.ZipInfo) -> Any:
            try:
                return archive.open(member)
            except RuntimeError as error:  # which includes NotImplementedError
                cause = "the ZIP file is encrypted, or has an unknown compression method"
                raise DumpError(cause, _UNPACK % "unzip") from error

        members = [member for member in archive.infolist() if not member.is_dir()]
        return self._of_members({member.filename: partial(open_member, member) for member in members})

    def _of_tar(self, stream: Any) -> Script:
        archive = self._stack.enter_context(tarfile.TarFile(fileobj=stream))
        members = [member for member in archive.getmembers() if member.isfile()]
        while stream.read(1 << 20):  # A decompressor checks its checksum only at the end.
            pass
        return self._of_members({member.name: partial(archive.extractfile, member) for member in members})

    def _of_members(self, members: _Members) -> Script:
        names = sorted(name for name in members if not _METADATA_NAME.fullmatch(name))
        paths = {name: PurePosixPath(name) for name in names}
        archives = [path.parent for path in paths.values() if path.name == _CONTENTS]
        if len(archives) == 1:
            files = {path.name: members[name] for name, path in paths.items() if path.parent == archives[0]}
            return self._restored(self._copied(files))
        dumps = names if len(names) == 1 else list(filter(_DUMP_NAME.fullmatch, names))
        if not dumps:
            raise DumpError("the archive or directory has no .sql file", "Name the dump itself with --sql.")
        if len(dumps) > 1:
            cause = "the archive or directory has {} dumps: {}".format(len(dumps), ", ".join(dumps[:5]))
            raise DumpError(cause, "Name one with --sql. If they are parts of one database, join them with `cat`.")
        if len(names) > 1:
            self._notes.add(f"of {len(names)} files, only {dumps[0]} is read")
        return self._of_stream(members[dumps[0]]())

    def _of_text(self, stream: Any, head: bytes) -> Script:
        lines: Script = iter(stream)
        if head.startswith(codecs.BOM_UTF8):
            head = head[len(stream.read(len(codecs.BOM_UTF8))) :]
        if _CONVERTED_HEADER.match(head):
            # These programs write LF. So every LF has become CRLF, also inside values, as in Windows' text mode.
            self._notes.add("the dump's line ends were converted to CRLF, and are converted back")
            lines = (line[:-2] + b"\n" if line.endswith(b"\r\n") else line for line in lines)
        return lines

    def _copied(self, files: _Members) -> Path:
        """Copy files with plain names into a temporary directory, because `pg_restore` needs a path."""
        directory = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="spare-dump-", dir=_SCRATCH)))
        for name, open_file in files.items():
            with open_file() as source, (directory / name).open("xb") as copy:
                shutil.copyfileobj(source, copy)
        return directory

    def _restored(self, path: Path) -> Script:
        if self._restore is None:
            raise wrong_database("PostgreSQL")
        return self._restore(path)


def wrong_database(kind: str) -> DumpError:
    """Return the error for a dump of the other kind of database."""
    remedy = "Use a service description with that database, or convert the data with the service's own tools."
    return DumpError(f"the dump is from {kind}, but the service has another kind of database", remedy)


def _guarded(lines: Iterator[bytes]) -> Generator[bytes, None, None]:
    with _reading():
        yield from lines


@contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except _READ_ERRORS as error:
        remedy = "The file may be truncated or damaged. Create or copy it again."
        raise DumpError(f"cannot read the dump: {error}", remedy) from error
