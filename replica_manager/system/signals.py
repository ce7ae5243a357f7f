"""The signals, besides SIGINT, that request a graceful shutdown."""

import signal
from collections.abc import Sequence


def end_signals() -> Sequence[signal.Signals]:
    """Return SIGTERM, and SIGHUP unless it is ignored: under `nohup` a process must outlive its terminal."""
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        return (signal.SIGTERM,)
    return (signal.SIGTERM, signal.SIGHUP)
