"""Identifies and signals processes safely, although the kernel reuses process ids.

Source: proc(5), `stat` field 22 and `sys/kernel/random/boot_id`; pidfd_open(2).
"""

import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from replica_manager.system.system_calls import pidfd_open, pidfd_send_signal

POLL_S = 0.05


class ProcessIdentity(msgspec.Struct, frozen=True):
    """Identifies one process uniquely, even across reboots."""

    pid: int
    started_ticks: int
    """Clock ticks from the boot of the machine to the start of the process."""
    boot_id: str
    """Identifies the boot of the machine."""


def identify(pid: int) -> ProcessIdentity | None:
    """Return the identity of the process that has `pid` now; None if there is none or it has exited.

    A process has exited only when its last thread has. The main thread may be a zombie long before that, while other
    threads still hold resources such as the lock on a domain's disk.
    """
    try:
        stat = Path(f"/proc/{pid}/stat").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return None
    # The command name, in parentheses, may contain spaces and parentheses. The state follows it; the thread count is 17
    # fields later, and the start time 19. Source: proc(5).
    fields = stat.rpartition(b")")[2].split()
    if fields[0] in (b"Z", b"X") and int(fields[17]) <= 1:
        return None
    return ProcessIdentity(pid, int(fields[19]), boot_id())


def boot_id() -> str:
    """Return the id of the current boot of the machine."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def is_alive(identity: ProcessIdentity) -> bool:
    """Return whether exactly this process is still running. A zombie is not."""
    return identify(identity.pid) == identity


def send(identity: ProcessIdentity, number: signal.Signals) -> bool:
    """Send a signal to exactly this process; return whether it was still running."""
    try:
        descriptor = pidfd_open(identity.pid)
    except ProcessLookupError:
        return False
    try:
        # The descriptor pins the process: if the identity matches now, the signal cannot reach another process.
        if not is_alive(identity):
            return False
        pidfd_send_signal(descriptor, number)
    except ProcessLookupError:
        return False
    finally:
        os.close(descriptor)
    return True


def end_all(identities: Iterable[ProcessIdentity], patience_s: float, on_kill: Callable[[int], None]) -> None:
    """Send SIGTERM to processes, then SIGKILL to those that remain; wait up to 60 s more for them to exit.

    `patience_s` is the grace period between the two; 0 sends only SIGKILL. `on_kill` is called with the id of each
    process that is killed after its grace period.
    """
    asked = [identity for identity in identities if is_alive(identity)]
    if patience_s > 0:
        for identity in asked:
            send(identity, signal.SIGTERM)
        wait_until_ended(asked, patience_s)
    remaining = [identity for identity in asked if is_alive(identity)]
    for identity in remaining:
        if patience_s > 0:
            on_kill(identity.pid)
        send(identity, signal.SIGKILL)
        # SIGKILL also terminates a stopped process, so no SIGCONT is needed.
    wait_until_ended(remaining, patience_s=60.0)


def wait_for(condition: Callable[[], object], timeout_s: float, poll_s: float = POLL_S) -> bool:
    """Poll `condition` until it is true or the timeout expires; return whether it became true."""
    deadline_s = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline_s:
            return False
        time.sleep(poll_s)
    return True


def wait_until_ended(identities: Iterable[ProcessIdentity], patience_s: float) -> None:
    """Wait until all these processes have exited, but at most `patience_s`."""
    deadline_s = time.monotonic() + patience_s
    waiting = list(identities)
    while waiting and time.monotonic() < deadline_s:
        waiting = [identity for identity in waiting if is_alive(identity)]
        for identity in waiting:
            reap(identity.pid)
        if waiting:
            time.sleep(POLL_S)


def reap(pid: int) -> int | None:
    """Reap `pid` if it is an exited child; return its exit code, or the negated signal number. Otherwise None."""
    with suppress(ChildProcessError):
        ended, status = os.waitpid(pid, os.WNOHANG)
        if ended:
            return os.waitstatus_to_exitcode(status)
    return None


def variable_of(pid: int, name: str) -> str | None:
    """Return an environment variable with which process `pid` was started; None if it is unset or unreadable."""
    prefix = f"{name}=".encode()
    try:
        environment = Path(f"/proc/{pid}/environ").read_bytes()
    except OSError:
        return None
    return next((item[len(prefix) :].decode() for item in environment.split(b"\0") if item.startswith(prefix)), None)


def find_processes(is_wanted: Callable[[Path], bool]) -> Iterator[ProcessIdentity]:
    """Yield the processes, other than this one, whose directory in /proc satisfies `is_wanted`."""
    for directory in Path("/proc").iterdir():
        if not directory.name.isdigit() or int(directory.name) == os.getpid():
            continue
        try:
            wanted = is_wanted(directory)
        except OSError:
            continue  # the process has exited, or belongs to another user
        if wanted and (identity := identify(int(directory.name))) is not None:
            yield identity
