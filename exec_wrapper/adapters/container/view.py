"""The mounts in a container's tree. They are made while no process of the container runs.

The image keeps its own `/run` and `/tmp`. The sockets of the databases stay hidden, because they admit root as the
administrator; the container reaches them by TCP.
"""

import os
import shutil
import stat
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

from exec_wrapper.adapters.container.tree import Tree, is_below
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.http import mounts
from exec_wrapper.protocol.description import DESCRIPTION_PATH, Description
from exec_wrapper.stores.files.selection import selections

CONSOLE = "/dev/console"
"""A named pipe for the container's output. Unlike the guest's console, any user can open it again as /dev/stdout."""
_DEVICES = ("null", "zero", "full", "random", "urandom", "tty")
_LINKS = {"fd": "/proc/self/fd", "stdin": "fd/0", "stdout": "fd/1", "stderr": "fd/2", "ptmx": "pts/ptmx"}
LANE_DIRECTORIES = ("/tmp", "/var/tmp", "/run", "/var/run", "/dev/shm")  # noqa: S108 - in the container
_COPY_MIB_MAX = 32


def show_own_processes(tree: Tree | None) -> None:
    """Give the calling process a /proc for its namespace of process ids, in a container's tree or in the guest."""
    path = tree.resolve("/proc") if tree else "/proc"
    mounts.enter_private_namespace()
    mounts.mount_processes(path)
    if tree:
        _cover_first_process(path)


def _cover_first_process(processes: str) -> None:
    first = Path(processes, "1")  # Images take it for their own process, and log to its descriptors.
    mounts.mount_empty(str(first), b"mode=755,size=4k")
    (first / "fd").mkdir()
    for number in "12":
        (first / "fd" / number).symlink_to(CONSOLE)


class View:
    """What a container sees beyond the files of its image."""

    def __init__(self, tree: Tree, description: Description) -> None:
        """Make the mounts, in the namespace of the adapter."""
        self._tree = tree
        self.points: list[str] = []
        """The guest's paths of the mounts."""
        self.volumes = [spec.options["path"] for spec in description.stores if spec.kind == "files"]
        self.check_volumes()
        self._layers = ExitStack()
        try:
            self._cover_tree()
            self._pin(store.directory for store in selections(description))
            self._cover_tree()
            self._mount_processes()
            self._mount_devices()
            self._mount_secrets(description)
            self._show(description.run_directory, flags=os.ST_NODEV | os.ST_NOSUID)
            shim = Path(description.shim_path)
            programs = {shim, *shim.parent.glob("spare*"), *DESCRIPTION_PATH.parent.glob("run_*")}
            for path in (Path(__file__).parents[1], Path("/sys/devices/system/cpu"), *sorted(programs)):
                if path.exists():
                    self._show(str(path))
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Remove all mounts."""
        self._layers.close()

    def _cover_tree(self) -> None:
        mounts.bind(self._tree.root, self._tree.root, os.ST_NODEV)
        self._layers.callback(mounts.unmount, self._tree.root, even_if_busy=True)

    def _pin(self, directories: Iterable[str]) -> None:
        """Keep the container from removing or renaming these directories and those above them.

        Linux refuses that for a mount point, even if the mount is covered. Covered mounts are not on any path, so a
        file can still be renamed into a volume.
        """
        paths = {str(path) for directory in directories for path in (directory, *Path(directory).parents)}
        for path in sorted(filter(self._tree.contains, paths - {self._tree.root})):
            if not os.path.lexists(path):  # It may have been lost in a power failure.
                os.mkdir(path)
            mounts.bind(path, path)

    def check_volumes(self) -> None:
        """Raise `StartFailed` if a volume's path has a link. Its store would follow that in the guest."""
        tree = self._tree
        for path in filter(tree.contains, self.volumes):
            if (target := tree.resolve(tree.inner(path))) != path:
                pair = (tree.inner(path), tree.inner(target))
                raise StartFailed(
                    "the container has turned {} into a link; name its target, {}, in `state`".format(*pair)
                )

    def _point(self, inner: str, is_directory: bool = True) -> str:
        """Create and record a mount point, and return its path in the guest. It may overlap no other, and no volume."""
        path = self._tree.resolve(inner)
        for other in (*self.points, *self.volumes):
            if is_below(path, other) or is_below(other, path):
                raise StartFailed(
                    f"the adapter needs {inner} in the container, but that overlaps {self._tree.inner(other)}; "
                    "remove the volume or the link"
                )
        if is_directory:
            self._tree.make_directory(inner)
        elif not os.path.isfile(path):
            self._tree.write(self._tree.inner(path), b"")
        self.points.append(path)
        return path

    def _show(self, source: str, inner: str = "", flags: int = os.ST_RDONLY) -> None:
        mounts.bind(source, self._point(inner or source, os.path.isdir(source)), flags)

    def _mount_processes(self) -> None:
        self._show("/proc")
        _cover_first_process(self.points[-1])

    def _mount_devices(self) -> None:
        devices = Path(self._point("/dev"))
        mounts.mount_empty(str(devices), b"mode=755,size=1m")
        for name in _DEVICES:
            if os.path.exists("/dev/" + name):
                (devices / name).touch()
                mounts.bind("/dev/" + name, str(devices / name), os.ST_RDONLY)
        for name, target in _LINKS.items():
            (devices / name).symlink_to(target)
        mounts.mount_empty(str(devices / "shm"))
        mounts.mount_terminals(str(devices / "pts"))
        os.mkfifo(devices / "console")
        (devices / "console").chmod(0o622)

    def _mount_secrets(self, description: Description) -> None:
        """Every user may read them, since only the entry point knows which one it will become."""
        copies = self._point(description.secrets_directory)
        mounts.mount_empty(copies, b"mode=755")
        for secret in sorted(Path(description.secrets_directory).glob("[!.]*")):
            copy = shutil.copyfile(secret, os.path.join(copies, secret.name))
            os.chmod(copy, 0o444)
            if not self._tree.read("/run/secrets/" + secret.name):  # The description may have a file for it.
                self._show(copy, "/run/secrets/" + secret.name)
        mounts.mount_read_only(copies)

    def separate_lane(self, directories: Iterable[str]) -> None:
        """In a lane's namespace, replace the temporary directories and the given inner ones with copies in memory."""
        done = self.volumes[:]
        for path in sorted(map(self._tree.resolve, (*LANE_DIRECTORIES, *directories))):
            if os.path.isdir(path) and not any(is_below(path, other) for other in done):
                original = os.open(path, os.O_PATH)
                try:
                    mounts.mount_empty(path)
                    self._copy(f"/proc/self/fd/{original}/.", path, _COPY_MIB_MAX << 20)
                finally:
                    os.close(original)
                done.append(path)

    def _copy(self, source: str, path: str, bytes_left: int) -> int:
        """Copy a directory tree, and return the rest of the byte limit. Mounts and volumes are bound, not copied."""
        status = os.lstat(source)
        is_directory = stat.S_ISDIR(status.st_mode)
        if path in self.points or path in self.volumes:
            (os.mkdir if is_directory else os.mknod)(path)
            mounts.bind(source, path)
            return bytes_left
        if is_directory:
            os.makedirs(path, exist_ok=True)
            for name in os.listdir(source):
                bytes_left = self._copy(os.path.join(source, name), os.path.join(path, name), bytes_left)
        elif stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode):
            bytes_left -= status.st_size
            if bytes_left < 0:
                raise StartFailed(f"a lane copies at most {_COPY_MIB_MAX} MiB, and {path} exceeds that")
            shutil.copyfile(source, path, follow_symlinks=False)
        else:
            return bytes_left
        os.lchown(path, status.st_uid, status.st_gid)
        shutil.copystat(source, path, follow_symlinks=False)
        return bytes_left
