"""The signals that ask a process to end in good order, beside SIGINT."""

import signal
from collections.abc import Sequence


def end_signals() -> Sequence[signal.Signals]:
    """Return SIGTERM, and SIGHUP unless it is ignored: `nohup` has a process outlive its terminal."""
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        return (signal.SIGTERM,)
    return (signal.SIGTERM, signal.SIGHUP)
