"""Finds the threads that will wake up by themselves. The kernel shows their system calls, even without the shim.

Source: proc(5), "/proc/pid/syscall", "/proc/pid/fdinfo" and "/proc/pid/timers";
the system calls of Linux on x86-64.
"""

import re
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from exec_wrapper.adapters.http import process_table as table

_HARMLESS = re.compile(r"|Timeout|(timeout|reaper)\.rb:.*|AR Pool Reaper|connection_poo\*|jemalloc_bg_thd")
"""The names of the threads that never act for an application.

Ruby's Timeout sleeps on after its block has ended. Rails closes idle connections, and jemalloc returns free memory.
Ruby names a thread after its source file, and cuts a long name with `*`. It keeps one that has ended for 3 s, without
a name.
"""
_NONE = 0xFFFFFFFF
"""The timeout -1, as an `int`."""
_POLL, _SELECT, _NANOSLEEP, _TIMED_SIGNAL, _FUTEX, _RESTART, _TIMED_SEMAPHORE = 7, 23, 35, 128, 202, 219, 220
_CLOCK_NANOSLEEP, _EPOLL, _TIMED_SEND, _TIMED_RECEIVE, _PSELECT, _PPOLL = 230, 232, 242, 243, 270, 271
_EPOLL_WITH_MASK, _EPOLL_PRECISE, _FUTEX_VECTOR = 281, 441, 449

_POINTERS = {
    _NANOSLEEP: 0,
    _CLOCK_NANOSLEEP: 2,
    _PPOLL: 2,
    _TIMED_SIGNAL: 2,
    _FUTEX: 3,
    _FUTEX_VECTOR: 3,
    _TIMED_SEMAPHORE: 3,
    _EPOLL_PRECISE: 3,
    _SELECT: 4,
    _PSELECT: 4,
    _TIMED_SEND: 4,
    _TIMED_RECEIVE: 4,
}
"""The argument of each call that points to its timeout, or is null."""
_NUMBERS = {_POLL: 2, _EPOLL: 3, _EPOLL_WITH_MASK: 3, _RESTART: 2}
"""The argument that is its timeout. A call is restarted after a pause. Only a `poll` may then have no timeout."""
_WATCHED_COUNTS = {_SELECT: 0, _PSELECT: 0, _POLL: 1, _PPOLL: 1, _EPOLL: 2, _EPOLL_WITH_MASK: 2, _EPOLL_PRECISE: 2}
"""The argument that is 0 unless it watches descriptors."""
_ARMED = re.compile(r"(?m)^it_value: \((?!0, 0\))")
_TIMER = re.compile(r"(?m)^signal: (?!26/)")
"""Every Ruby process has a timer for `SIGVTALRM`, which only interrupts its own threads."""


def timed_threads(workers: Collection[int], others: Collection[int], announced: Collection[int] = ()) -> set[int]:
    """Return the threads of these processes that wait with a timeout, or for a timer of the kernel.

    A worker's first thread may wait in that way for its next connection. The `announced` threads are known to have one.
    """
    found = {thread for pid in others for thread in table.threads(pid) if _is_timed(thread, announced)}
    for worker in workers:
        found.update(thread for thread in table.threads(worker) if _is_timed(thread, announced, thread == worker))
    found.update(filter(_has_armed_timerfd, (*workers, *others)), filter(_has_posix_timer, others))
    return {thread for thread in found if not _HARMLESS.fullmatch(table.thread_name(thread))}


def _has_armed_timerfd(process_id: int) -> bool:
    with suppress(PermissionError):
        links = [link for link, target in table.open_paths(process_id).items() if target == "anon_inode:[timerfd]"]
        return any(_has_line(link.replace("/fd/", "/fdinfo/"), _ARMED) for link in links)
    return False


def _has_posix_timer(process_id: int) -> bool:
    """The kernel does not show whether it is armed. A worker may have one for its own limit on a request's time."""
    return _has_line(f"/proc/{process_id}/timers", _TIMER)


def _has_line(path: str, pattern: re.Pattern[str]) -> bool:
    with suppress(OSError):
        return bool(pattern.search(Path(path).read_text(encoding="ascii")))
    return False


def _is_timed(thread: int, announced: Collection[int], accepts: bool = False) -> bool:
    call = table.blocking_call(thread)
    if call is None:  # It runs, or we may not look.
        return thread in announced
    number, arguments = call
    if accepts and number in _WATCHED_COUNTS and arguments[_WATCHED_COUNTS[number]]:
        return False
    if accepts and number == _RESTART:
        return thread in announced
    if number in _NUMBERS:
        return arguments[_NUMBERS[number]] & _NONE != _NONE
    return number in _POINTERS and arguments[_POINTERS[number]] != 0
