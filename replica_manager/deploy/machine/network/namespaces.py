"""Named network namespaces, stored below `/run/netns` and compatible with `ip netns`.

Each thread has its own network namespace. `call_in` runs a function in a temporary thread that enters the namespace.
`enter` moves a whole process, which must still be single-threaded.

Like `ip netns add`, creating the first namespace turns `/run/netns` into a permanent mount point. If a later `ip netns
add` did that instead, its mount would cover the existing names, and they could no longer be removed.
"""

import ctypes
import errno
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from replica_manager.deploy.machine.network.errors import NetworkError
from replica_manager.system.abilities import how_to_get
from replica_manager.system.locks import locked

DIRECTORY = Path("/run/netns")
PROCESSES = Path("/proc")

_CLONE_NEWNET = 0x40000000
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_PRIVATE = 1 << 18
_MS_SHARED = 1 << 20
_MNT_DETACH = 0x2
_LIBC = ctypes.CDLL(None, use_errno=True)


def path_of(name: str) -> Path:
    """Return the file that the namespace is bound to. An absolute path stands for itself."""
    return DIRECTORY / name


def exists(name: str) -> bool:
    """Return whether the namespace exists. A file with no namespace bound to it is left over from a crash."""
    try:
        return path_of(name).stat().st_dev != DIRECTORY.stat().st_dev
    except OSError:
        return False


def names() -> list[str]:
    """Return the names of all files below `/run/netns`, including those of partly created namespaces."""
    return sorted(path.name for path in DIRECTORY.iterdir()) if DIRECTORY.is_dir() else []


def create(name: str) -> bool:
    """Create a namespace unless it exists. Return whether it was created.

    Raises:
        NetworkError: a kernel call fails, usually because the caller is not root.
    """
    if exists(name):
        return False
    try:
        DIRECTORY.mkdir(mode=0o755, parents=True, exist_ok=True)
        _make_mount_point()
        path_of(name).touch(mode=0o444)
    except OSError as error:
        raise NetworkError(f"network namespace {name} cannot be created: {error.strerror}") from error
    _in_thread(lambda: _unshare_and_bind(name))
    return True


def delete(name: str) -> bool:
    """Remove a namespace with its devices, or a file left over from a crash. Return whether either existed.

    Processes in the namespace keep it alive, without a name, until they exit.

    Raises:
        NetworkError: a kernel call fails.
    """
    path = path_of(name)
    if not path.exists():
        return False
    # It is bound more than once if `/run/netns` became a mount point after the namespace was created.
    while exists(name):
        _check(_LIBC.umount2(os.fsencode(path), _MNT_DETACH), f"network namespace {name} cannot be removed")
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        raise NetworkError(f"network namespace {name} cannot be removed: {error.strerror}") from error
    return True


def enter(name: str) -> None:
    """Move this process into a namespace. Open sockets stay in their original namespace.

    Raises:
        NetworkError: the process has other threads, which would stay outside, or the namespace does not exist.
    """
    if threading.active_count() != 1:
        raise NetworkError(f"network namespace {name} cannot be entered by a process with several threads")
    enter_thread(name)


def call_in[ResultT](name: str, action: Callable[[], ResultT]) -> ResultT:
    """Run `action` in a new thread inside a namespace. Return its result or raise its exception.

    Sockets and processes that `action` creates stay in that namespace.
    """

    def in_namespace() -> ResultT:
        enter_thread(name)
        return action()

    return _in_thread(in_namespace)


def process_ids(name: str) -> list[int]:
    """Return the ids of the processes in a namespace, excluding this process."""
    try:
        wanted = path_of(name).stat().st_ino
    except OSError:
        return []
    return [pid for pid in _all_process_ids() if pid != os.getpid() and _namespace_of(pid) == wanted]


def _all_process_ids() -> list[int]:
    return sorted(int(path.name) for path in PROCESSES.iterdir() if path.name.isdigit())


def _namespace_of(pid: int) -> int | None:
    try:
        return os.stat(PROCESSES / str(pid) / "ns" / "net").st_ino
    except OSError:
        # The process has exited or is a zombie.
        return None


def _make_mount_point() -> None:
    """Turn `/run/netns` into a mount point, unless it is one or already holds names that the mount would cover.

    Source: ip-netns(8) does the same, under the same lock.
    """
    directory = os.fsencode(DIRECTORY)
    with locked(DIRECTORY, os.O_DIRECTORY):
        is_mount = _LIBC.mount(b"", directory, b"none", _MS_SHARED | _MS_REC, None) == 0
        if is_mount or names():
            return
        what = f"{DIRECTORY} cannot be turned into a mount point"
        _check(_LIBC.mount(directory, directory, b"none", _MS_BIND | _MS_REC, None), what)
        # Make it private first. As a peer of the underlying mount, it would bind every namespace twice.
        for propagation in (_MS_PRIVATE, _MS_SHARED):
            _check(_LIBC.mount(b"", directory, b"none", propagation | _MS_REC, None), what)


def _unshare_and_bind(name: str) -> None:
    """Move the calling thread into a new namespace and bind that to `name`, so that it outlives the thread."""
    _check(_LIBC.unshare(_CLONE_NEWNET), f"network namespace {name} cannot be created")
    source = b"/proc/thread-self/ns/net"
    bound = _LIBC.mount(source, os.fsencode(path_of(name)), b"none", _MS_BIND, None)
    _check(bound, f"network namespace {name} cannot be bound to its name")


def enter_thread(name: str) -> None:
    """Move only this thread, and those that it starts later. Raises `NetworkError`."""
    try:
        descriptor = os.open(path_of(name), os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise NetworkError(f"network namespace {name} cannot be entered: {error.strerror}") from error
    try:
        _check(_LIBC.setns(descriptor, _CLONE_NEWNET), f"network namespace {name} cannot be entered")
    finally:
        os.close(descriptor)


def _in_thread[ResultT](action: Callable[[], ResultT]) -> ResultT:
    """Run `action` in a new thread. Return its result or raise its exception."""
    with ThreadPoolExecutor(1, "in-namespace") as thread:
        return thread.submit(action).result()


def _check(status: int, what: str) -> None:
    """Check the result of a libc call.

    Raises:
        NetworkError: `status` is not 0. The message includes the text of `errno`.
    """
    if status != 0:
        code = ctypes.get_errno()
        hint = f"; {how_to_get('CAP_SYS_ADMIN', 'CAP_NET_ADMIN')}" if code == errno.EPERM else ""
        raise NetworkError(f"{what}: {os.strerror(code)}{hint}")
