"""Reads files from the archive of a container image or a root file system, without unpacking it."""

import posixpath
import tarfile
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import Final

_LINKS_MAX: Final = 40
"""As in Linux."""


class Tree:
    """The files of an image. Symbolic links are resolved as inside the container."""

    def __init__(self, archive: Path) -> None:
        """Index the archive, which takes about a second for 20,000 files, unless it was the last one indexed."""
        status = archive.stat()
        self._archive = archive
        self._extents, self._links, self.sizes = _index(archive, (status.st_ino, status.st_size, status.st_ctime_ns))
        """The size of each entry, also of directories and links."""

    def resolve(self, path: str) -> str:
        """Return an absolute path without its links; the empty string if they form a loop."""
        done, pending, link_count = "/", path.split("/")[::-1], 0
        while pending and link_count <= _LINKS_MAX:
            step = posixpath.normpath(posixpath.join(done, pending.pop()))
            if (target := self._links.get(step)) is None:
                done = step
            else:
                done, link_count = "/" if target.startswith("/") else done, link_count + 1
                pending += target.split("/")[::-1]
        return "" if pending else done

    def read(self, path: str, bytes_max: int, start: int = 0) -> bytes:
        """Return a part of a file; nothing if there is no such file."""
        offset, size = self._extents.get(self.resolve(path), (0, 0))
        with self._archive.open("rb") as file:
            file.seek(offset + start)
            return file.read(min(max(size - start, 0), bytes_max))

    def size(self, path: str) -> int:
        """Return the size of a file; 0 if there is no such file."""
        return self._extents.get(self.resolve(path), (0, 0))[1]

    def files_below(self, directory: str) -> list[str]:
        """Return the paths of the regular files at any depth in a directory."""
        prefix = self.resolve(directory).rstrip("/") + "/"
        return [path for path in self._extents if path.startswith(prefix)]


@lru_cache(maxsize=1)
def _index(archive: Path, _version: object) -> tuple[dict[str, tuple[int, int]], dict[str, str], list[int]]:
    extents: dict[str, tuple[int, int]] = {}
    links, sizes = {}, []
    with tarfile.open(archive) as tar:
        for member in members(tar):
            path = posixpath.normpath(f"/{member.name}")
            sizes.append(member.size)
            if member.isfile():
                extents[path] = (member.offset_data, member.size)
            elif member.issym():
                links[path] = member.linkname
            elif member.islnk() and (original := posixpath.normpath(f"/{member.linkname}")) in extents:
                extents[path] = extents[original]
    return extents, links, sizes


def members(tar: tarfile.TarFile) -> Iterator[tarfile.TarInfo]:
    """Yield the members of an archive. Iterating over `tar` itself would keep all of them in memory."""
    while (member := tar.next()) is not None:
        tar.members.clear()  # type: ignore[attr-defined]
        yield member
