"""Finds and inspects the processes of a service in /proc, however they have detached themselves.

Each carries a *tag*: the value of its limit on file locks. The kernel has not enforced that limit since Linux 2.4, and
unlike a parent, a session or the environment, it survives everything that a daemon does.

Source: proc(5), getrlimit(2).
"""

import os
import re
import resource
import secrets
import signal
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

SIGNAL_TIMEOUT_S = 30.0
_RLIMIT_LOCKS = 10
_RANGE_MAX = 64
"""Up to this many new ids are looked up one by one. For more, listing /proc is faster."""
_LISTS_CHILDREN = os.path.exists("/proc/thread-self/children")
_TAG = re.compile(rb"Max file locks +\S+ +(\d+)")
_THREAD = re.compile(rb"State:\t(.).*\nvoluntary_ctxt_switches:\t(\d+)", re.DOTALL)


class ProcessInfo(NamedTuple):
    """A live process."""

    name: str
    parent: int


class ThreadInfo(NamedTuple):
    """A live thread."""

    state: bytes
    wait_count: int
    """How often it has begun to wait. A thread that waits twice with the same count has not run in between."""

    @property
    def is_running(self) -> bool:
        """Whether it is using the processor or the disk, or is about to."""
        return self.state in (b"R", b"D")


def new_tag() -> int:
    """Return a tag that no other service on this machine has."""
    return (1 << 40) + secrets.randbits(40)


def set_tag(tag: int) -> None:
    """Tag the calling process and its future descendants."""
    resource.setrlimit(_RLIMIT_LOCKS, (tag, tag))


def has_tag(process_id: int, tag: int) -> bool:
    found = _TAG.search(_read(f"/proc/{process_id}/limits"))
    return found is not None and int(found[1]) == tag


def tagged(tag: int) -> list[int]:
    """Return the ids of all live processes with the tag."""
    return [pid for pid in process_ids() if has_tag(pid, tag) and inspect(pid) is not None]


def process_ids() -> list[int]:
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def last_id() -> int:
    """Return the id that the kernel has given to the newest process or thread."""
    return int(_read("/proc/loadavg").split()[-1])


def ids_between(earlier: int, later: int) -> Iterable[int]:
    """Return a superset of the processes that were created between two calls of `last_id`."""
    if 0 <= later - earlier <= _RANGE_MAX:
        return range(earlier + 1, later + 1)
    if later < earlier:  # The ids have wrapped around.
        return [pid for pid in process_ids() if pid > earlier or pid <= later]
    return [pid for pid in process_ids() if earlier < pid <= later]


def inspect(process_id: int) -> ProcessInfo | None:
    """Return None if the process has exited, or if the id is that of a thread."""
    head, _, rest = _read(f"/proc/{process_id}/stat").rpartition(b") ")
    fields = rest.split(None, 36)
    # A zombie is alive while it has further threads (`fields[17]`). A thread has the exit signal -1 (`fields[35]`).
    if not fields or (fields[0] in (b"Z", b"X") and int(fields[17]) <= 1) or fields[35] == b"-1":
        return None
    return ProcessInfo(head.partition(b" (")[2].decode(errors="replace"), int(fields[1]))


def inspect_all(targets: Iterable[int]) -> dict[int, ProcessInfo]:
    """Return those of the processes that are alive, by their ids."""
    return {pid: info for pid in targets if (info := inspect(pid)) is not None}


def has_threads(process_id: int) -> bool:
    """Return whether a process has more than one thread."""
    try:
        return os.stat(f"/proc/{process_id}/task").st_nlink > 3  # Two links, and one for each thread.
    except (FileNotFoundError, ProcessLookupError):
        return False


def threads(process_id: int) -> dict[int, ThreadInfo]:
    """Return the threads of a process by their ids."""
    found = {}
    with suppress(FileNotFoundError, ProcessLookupError):
        for name in os.listdir(f"/proc/{process_id}/task"):
            status = _THREAD.search(_read(f"/proc/{process_id}/task/{name}/status"))
            if status is not None and status[1] not in (b"Z", b"X"):
                found[int(name)] = ThreadInfo(status[1], int(status[2]))
    return found


def descendants(ancestor: int) -> list[int]:
    """Return the ids of the processes below one."""
    children: dict[int, list[int]] = {}
    for process_id, info in inspect_all(process_ids()).items():
        children.setdefault(info.parent, []).append(process_id)
    found = [ancestor]
    for process_id in found:
        found.extend(children.pop(process_id, []))
    return found[1:]


def offspring(ancestor: int) -> list[int]:
    """Like `descendants`, and much faster for a process with few of them."""
    if not _LISTS_CHILDREN:
        return descendants(ancestor)
    found = [ancestor]
    for process_id in found:
        for thread in threads(process_id) if has_threads(process_id) else [process_id]:
            found += map(int, _read(f"/proc/{process_id}/task/{thread}/children").split())
    return found[1:]


def thread_name(thread: int) -> str:
    return _read(f"/proc/{thread}/comm").decode(errors="replace").rstrip("\n")


def blocking_call(thread: int) -> tuple[int, list[int]] | None:
    """Return the number and the arguments of the system call in which a thread waits, if there is one."""
    words = _read(f"/proc/{thread}/syscall").split()
    return (int(words[0]), [int(word, 16) for word in words[1:7]]) if len(words) > 6 else None


def open_paths(process_id: int) -> dict[str, str]:
    """Return the working directory and the open files of a process, by their links in /proc."""
    paths = {}
    with suppress(FileNotFoundError, ProcessLookupError):
        for name in ["cwd", *("fd/" + number for number in os.listdir(f"/proc/{process_id}/fd"))]:
            link = f"/proc/{process_id}/{name}"
            with suppress(FileNotFoundError, ProcessLookupError):
                paths[link] = os.readlink(link)
    return paths


def has_root(process_id: int, root: str) -> bool:
    """Return whether a process runs in that directory's chroot. Its first thread may have exited."""
    for thread in threads(process_id):
        with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            return os.path.samefile(f"/proc/{process_id}/task/{thread}/root", root)
    return False


def send_signal(targets: Iterable[int], number: int) -> None:
    """Send a signal to those of the processes that still exist."""
    for process_id in targets:
        with suppress(ProcessLookupError):
            os.kill(process_id, number)


def kill_all(targets: list[int]) -> None:
    """Kill processes, and wait until they are gone."""
    send_signal(targets, signal.SIGKILL)
    deadline_s = time.monotonic() + SIGNAL_TIMEOUT_S
    while any(map(inspect, targets)) and time.monotonic() < deadline_s:
        time.sleep(0.001)


def pause_tagged(tag: int) -> list[int]:
    """Pause all processes with the tag, and return their ids once none of them runs or can start another."""
    deadline_s = time.monotonic() + SIGNAL_TIMEOUT_S
    paused: list[int] = []
    while time.monotonic() < deadline_s:
        # The parent of a paused vfork() child stays in state D.
        is_running = any(thread.state == b"R" for pid in paused for thread in threads(pid).values())
        fresh = [pid for pid in tagged(tag) if pid not in paused]
        if not fresh and not is_running:
            break
        send_signal(fresh, signal.SIGSTOP)
        paused += fresh
        time.sleep(0.001)
    return paused


def _read(path: str) -> bytes:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            return os.read(descriptor, 8192)
        finally:
            os.close(descriptor)
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return b""
