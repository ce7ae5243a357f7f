"""The files and users of a container image. An *inner* path is one as the container sees it."""

import os
import shutil
import stat
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from exec_wrapper.adapters.errors import StartFailed

_LINKS_MAX = 40
"""As in Linux."""
_TEXT_BYTES_MAX = 16 << 20
_ID_MAX = 65535
"""A domain of the driver `lxc` has no further ids."""


class Account(NamedTuple):
    """The identity of a process."""

    user_id: int
    group_id: int
    groups: list[int]
    home: str


class Tree:
    """An unpacked image. Its links are followed as in the container, so no path leads out of it."""

    def __init__(self, root: str) -> None:
        self.root = root

    def contains(self, path: str) -> bool:
        """Return whether a path of the guest is in the tree."""
        return is_below(path, self.root)

    def inner(self, path: str) -> str:
        """Return the inner path for a path of the guest in the tree."""
        return path[len(self.root) :] or "/"

    def resolve(self, inner: str) -> str:
        """Return the guest's path, which has no links and need not exist. A running container may add a link later."""
        done: list[str] = []
        rest, link_count = inner.split("/"), 0
        while rest:
            name = rest.pop(0)
            path = os.path.join(self.root, *done, name)
            if name in ("", "."):
                continue
            if name == "..":
                del done[-1:]
            elif os.path.islink(path):
                link_count += 1
                if link_count > _LINKS_MAX:
                    raise StartFailed(f"{inner} in the container image is a loop of links; correct the image")
                target = os.readlink(path)
                done, rest = [] if target.startswith("/") else done, target.split("/") + rest
            else:
                done.append(name)
        return os.path.join(self.root, *done)

    @contextmanager
    def _directory(self, path: str, creates: bool = False) -> Iterator[int]:
        """Open a resolved path. This fails if the container has put a link into it since."""
        descriptor = os.open(self.root, os.O_DIRECTORY)
        try:
            for name in filter(None, self.inner(path).split("/")):
                if creates:
                    with suppress(FileExistsError):
                        os.mkdir(name, 0o755, dir_fd=descriptor)
                child = os.open(name, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=descriptor)
                os.close(descriptor)
                descriptor = child
            yield descriptor
        except NotADirectoryError as error:
            raise NotADirectoryError(error.errno, "not a directory in the container image", self.inner(path)) from error
        finally:
            os.close(descriptor)

    def make_directory(self, inner: str, owner: Account | None = None, mode: int = 0o755) -> str:
        """Create a directory unless the image has it, and return the guest's path."""
        path = self.resolve(inner)
        is_new = not os.path.lexists(path)
        with self._directory(path, creates=True) as directory:
            if is_new:
                os.fchown(directory, *(owner[:2] if owner else (0, 0)))
                os.fchmod(directory, mode)
        return path

    def read(self, inner: str) -> bytes:
        """Return the content of a small file; nothing if there is no regular file."""
        parent, name = os.path.split(self.resolve(inner))
        with suppress(FileNotFoundError, NotADirectoryError), self._directory(parent) as directory:
            if stat.S_ISREG(os.lstat(name, dir_fd=directory).st_mode):
                with open(os.open(name, os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory), "rb") as file:
                    content = file.read(_TEXT_BYTES_MAX + 1)
                if len(content) > _TEXT_BYTES_MAX:
                    raise StartFailed(f"{inner} in the container image exceeds {_TEXT_BYTES_MAX} bytes")
                return content
        return b""

    def write(self, inner: str, content: bytes, mode: int | None = None) -> str:
        """Replace a file or a link, and return the guest's path. A file keeps its owner, and by default its mode."""
        parent, name = self.resolve(os.path.dirname(inner)), os.path.basename(inner)
        owner, old_mode = (0, 0), 0o644
        with self._directory(parent, creates=True) as directory:
            with suppress(FileNotFoundError):
                old = os.lstat(name, dir_fd=directory)
                if stat.S_ISDIR(old.st_mode):
                    raise StartFailed(f"cannot write the file {inner}, which is a directory in the container image")
                if stat.S_ISREG(old.st_mode):
                    owner, old_mode = (old.st_uid, old.st_gid), old.st_mode & 0o777
                os.unlink(name, dir_fd=directory)  # It may be one of the many names of BusyBox.
            with open(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=directory), "wb") as file:
                file.write(content)
                os.fchown(file.fileno(), *owner)
                os.fchmod(file.fileno(), old_mode if mode is None else mode)
        return os.path.join(parent, name)

    def remove(self, inner: str) -> None:
        """Remove a file if it exists."""
        with suppress(FileNotFoundError), self._directory(self.resolve(os.path.dirname(inner))) as directory:
            os.unlink(os.path.basename(inner), dir_fd=directory)

    def remove_with_content(self, inner: str) -> None:
        """Like `remove`, but also for a directory."""
        try:
            self.remove(inner)
        except IsADirectoryError:
            with self._directory(self.resolve(os.path.dirname(inner))) as directory:
                shutil.rmtree(os.path.basename(inner), dir_fd=directory)

    def files(self, top: str = "/", skipped: Collection[str] = ()) -> Iterator[tuple[str, "os.DirEntry[str]"]]:
        """Yield all but directories below `top`, with their inner paths. `skipped` has paths of the guest."""
        pending = [self.resolve(top)]
        while pending:
            with suppress(FileNotFoundError, NotADirectoryError), os.scandir(pending.pop()) as entries:
                for entry in (found for found in entries if found.path not in skipped):
                    if entry.is_dir(follow_symlinks=False):
                        pending.append(entry.path)
                    else:
                        yield self.inner(entry.path), entry

    def account(self, user: str) -> Account:
        """Resolve `USER[:GROUP]` as Docker does: a number needs no entry, and a group replaces all of the user's."""
        name, _, group = user.partition(":")
        name = name or "0"
        groups = self._records("/etc/group")
        record = _find(self._records("/etc/passwd"), name, "user")
        user_id, home = int(record[2]), record[5] or "/"
        if group:
            ids = [int(_find(groups, group, "group")[2])]
        else:
            ids = [int(record[3]) if record[3].isdecimal() else 0]
            ids += [int(fields[2]) for fields in groups if record[0] and record[0] in fields[3].split(",")]
        if max(user_id, *ids) > _ID_MAX:
            raise StartFailed(f"user {user!r} has an id above {_ID_MAX}; set another user under [container]")
        return Account(user_id, ids[0], sorted(set(ids)), home)

    def _records(self, inner: str) -> list[list[str]]:
        """Return the valid lines of /etc/passwd or /etc/group as fields, padded with empty ones."""
        lines = (line.strip().split(":") + [""] * 6 for line in os.fsdecode(self.read(inner)).splitlines())
        return [fields for fields in lines if fields[2].isdecimal() and not fields[0].startswith("#")]


def is_below(path: str, directory: str) -> bool:
    """Return whether a normalized path is the directory or is in it."""
    return path == directory or path.startswith(directory + "/")


def _find(records: list[list[str]], name: str, kind: str) -> list[str]:
    """Return the record with this name or number. Make one up for a number or for root if there is none."""
    for record in records:
        if int(record[2]) == int(name) if name.isdecimal() else record[0] == name:
            return record
    if name.isdecimal() or name == "root":
        return ["", "", name if name.isdecimal() else "0", "", "", ""]
    raise StartFailed(f"the container image has no {kind} {name!r}; name one that it has, or give a number")
