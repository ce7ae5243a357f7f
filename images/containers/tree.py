"""Reads files from the archive of a container image, without unpacking it."""

import posixpath
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_LINKS_MAX: Final = 40
"""As in Linux."""


class Tree:
    """The files of an image. Symbolic links are resolved as inside the container."""

    def __init__(self, archive: Path) -> None:
        """Index the archive, which takes about a second for 20,000 files."""
        self._archive = archive
        self._extents: dict[str, tuple[int, int]] = {}
        self._links: dict[str, str] = {}
        with tarfile.open(archive) as tar:
            for member in members(tar):
                path, original = (posixpath.normpath(f"/{name}") for name in (member.name, member.linkname))
                if member.isfile():
                    self._extents[path] = (member.offset_data, member.size)
                elif member.issym():
                    self._links[path] = member.linkname
                elif member.islnk() and original in self._extents:
                    self._extents[path] = self._extents[original]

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


def members(tar: tarfile.TarFile) -> Iterator[tarfile.TarInfo]:
    """Yield the members of an archive. Iterating over `tar` itself would keep all of them in memory."""
    while (member := tar.next()) is not None:
        tar.members.clear()  # type: ignore[attr-defined]
        yield member
