"""System calls that portable builds of Python lack, made in one way on every build.

Python has `os.pidfd_open`, `os.memfd_create` and `posix_spawn(setsid=)` only if the C library that it was compiled
against had them, and portable builds are compiled against an old one.
Source: pidfd_open(2), pidfd_send_signal(2), process_madvise(2), memfd_create(2), syncfs(2), setsid(1).
"""

import ctypes
import errno
import os
import shutil
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

P_PIDFD: Final = 3
"""For `os.waitid`."""
_SYS_PIDFD_SEND_SIGNAL: Final = 424
_SYS_PIDFD_OPEN: Final = 434
_SYS_PROCESS_MADVISE: Final = 440
_MFD_CLOEXEC: Final = 1
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3

_libc: Final = ctypes.CDLL(None, use_errno=True)


def release_large_blocks(size: int) -> None:
    """Return freed blocks of at least `size` bytes to the kernel. Source: mallopt(3).

    By default, glibc raises that limit to the largest block that it has seen, and each thread then keeps such blocks.
    """
    _libc.mallopt(_M_MMAP_THRESHOLD, size)
    _libc.mallopt(_M_TRIM_THRESHOLD, 2 * size)


def pidfd_open(pid: int) -> int:
    """Return a pidfd for process `pid`; it is closed on exec.

    Raises:
        ProcessLookupError: there is no such process.
    """
    return _system_call(_SYS_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(descriptor: int, number: signal.Signals) -> None:
    """Send a signal to the process that a pidfd refers to.

    Raises:
        ProcessLookupError: the process has exited.
    """
    _system_call(_SYS_PIDFD_SEND_SIGNAL, descriptor, number, 0, 0)


def process_madvise(descriptor: int, areas: Sequence[tuple[int, int]], advice: int) -> None:
    """Advise the kernel about the memory of the process that a pidfd refers to. An area is an address and a length.

    Raises:
        OSError: the kernel is older than 5.10, this process lacks `CAP_SYS_NICE`, or the first area is not mapped.
    """
    vectors = (ctypes.c_size_t * (2 * len(areas)))(*(word for area in areas for word in area))
    _system_call(_SYS_PROCESS_MADVISE, descriptor, ctypes.addressof(vectors), len(areas), advice, 0, since="5.10")


def memfd_create(name: str) -> int:
    """Return the descriptor of a new in-memory file; it is closed on exec."""
    return _checked(_libc.memfd_create(name.encode(), _MFD_CLOEXEC))


def sync_file_system(directory: Path) -> None:
    """Make everything on the file system of `directory` durable, or raise `OSError`."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        _checked(_libc.syncfs(descriptor))
    finally:
        os.close(descriptor)


def spawn_in_session(command: Sequence[str], environment: Mapping[str, str], file_actions: Sequence[Any]) -> int:
    """Start `command` as the leader of a new session, with no signal blocked; return its process id.

    It inherits only the standard streams and what `file_actions` give it. Another descriptor may hold the lock or the
    pipe of whatever has called this program.

    Raises:
        OSError: it cannot be started.
    """
    if shutil.which("setsid") is None:
        raise FileNotFoundError(errno.ENOENT, "the program setsid is missing; install util-linux")
    if shutil.which(command[0]) is None:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), command[0])
    pid = os.posix_spawnp(
        "setsid",
        ["setsid", "--", *command],
        environment,
        file_actions=[*file_actions, *((os.POSIX_SPAWN_CLOSE, number) for number in _unwanted(file_actions))],
        setsigmask=(),
        setsigdef=[signal.SIGPIPE, signal.SIGXFSZ],  # Python ignores these, and a child would inherit that.
    )
    # Until the child has called setsid it is in our process group, and a signal to its own group would miss it.
    while os.getsid(pid) != pid and os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
        time.sleep(0.001)
    return pid


def _unwanted(file_actions: Sequence[Any]) -> Iterator[int]:
    """Yield the descriptors that a child would inherit, although it was not given them."""
    given = {action[2 if action[0] == os.POSIX_SPAWN_DUP2 else 1] for action in file_actions}
    for number in set(map(int, os.listdir("/proc/self/fd"))) - {0, 1, 2, *given}:
        with suppress(OSError):  # It has been closed since.
            if os.get_inheritable(number):
                yield number


def _system_call(*words: int, since: str = "5.4") -> int:
    return _checked(_libc.syscall(*map(ctypes.c_long, words)), since)


def _checked(result: int, since: str = "5.4") -> int:
    if result >= 0:
        return result
    number = ctypes.get_errno()
    hint = f"; SPARE needs Linux {since} or later" if number == errno.ENOSYS else ""
    raise OSError(number, os.strerror(number) + hint)
