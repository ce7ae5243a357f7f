"""The signals that request a shutdown or a reload."""

import signal
from collections.abc import Callable, Sequence
lazy import asyncio


def reset_inherited() -> None:
    """Undo the parent's settings that would break this process and its children.

    While SIGCHLD is ignored, the kernel discards exit codes, and `subprocess` reports 0 for a program that has failed.
    A blocked signal would keep a member from stopping or reloading.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def end_signals() -> Sequence[signal.Signals]:
    """Return SIGTERM, and SIGHUP unless it is ignored: under `nohup` a process must outlive its terminal."""
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        return (signal.SIGTERM,)
    return (signal.SIGTERM, signal.SIGHUP)


class _EarlyReload:
    """Remembers a SIGHUP that arrives before the event loop handles signals."""

    is_wanted = False

    def __call__(self, _number: int, _frame: object) -> None:
        self.is_wanted = True


def defer_reload() -> None:
    """Keep SIGHUP from ending a member that is still starting. `handle_member_signals` then reloads."""
    signal.signal(signal.SIGHUP, _EarlyReload())


def handle_member_signals(
    *, stop: Callable[[str], None], stop_as_planned: Callable[[str], None], reload: Callable[[], None]
) -> None:
    """Handle SIGINT, SIGTERM and SIGHUP, in this order, in the running event loop. The first two get a reason."""
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGINT, stop, "signal SIGINT")
    loop.add_signal_handler(signal.SIGTERM, stop_as_planned, "signal SIGTERM")
    former = signal.getsignal(signal.SIGHUP)
    loop.add_signal_handler(signal.SIGHUP, reload)
    if isinstance(former, _EarlyReload) and former.is_wanted:
        loop.call_soon(reload)
