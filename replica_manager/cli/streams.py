"""Standard streams that cope with closed descriptors, broken pipes and full disks.

They escape what could control a terminal, whichever command prints it and wherever the text comes from.

They also know when a command has last written, so that one mechanism keeps every command from being silent for long.
"""

import contextlib
import io
import os
import re
import select
import signal
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any, TextIO

SILENCE_S_MAX = 12.0
"""A command that has written nothing for this long says that it is still working."""
_CONTROL = re.compile(r"(\x1b\[[0-9;]*m|\A\r|\r\n)|[\0-\x08\x0b-\x1f\x7f-\x9f\udc80-\udc9f]")
"""Group 1 is what commands use themselves: a colour, or the return with which a progress line begins."""


class OutputFailed(OSError):
    """Raised when standard output cannot be written.

    It has no `errno`, because click and rich exit on their own when they see `EPIPE`.
    """

    def __init__(self, cause: OSError) -> None:
        """Wrap `cause`, the error of the failed write."""
        super().__init__(f"cannot write to standard output: {cause.strerror}")
        self.is_reader_gone = isinstance(cause, BrokenPipeError)


class _Heartbeat(threading.Thread):
    """Writes a line to standard error whenever the command has been silent for `SILENCE_S_MAX`."""

    def __init__(self) -> None:
        super().__init__(name="heartbeat", daemon=True)
        self.stopped = threading.Event()
        self.pauses: list[object] = []
        """One element for each `silence` in effect. Unlike a counter, a list is safe to change from any thread."""
        self.written_s = time.monotonic()
        self.is_line_open = False
        """Whether the last output on standard error, such as a progress bar, has left the cursor within a line."""

    def run(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # they must interrupt the main thread
        beat_s = 0.0
        while not self.stopped.wait(SILENCE_S_MAX / 12):
            now_s = time.monotonic()
            if not self.pauses and now_s - max(self.written_s, beat_s) >= SILENCE_S_MAX:
                line = "\n" * self.is_line_open + f"{'':11}still working, {now_s - self.written_s:.0f} s on this step\n"
                beat_s, self.is_line_open = now_s, False
                # This bypasses `sys.stderr`, whose lock a daemon thread must not hold when the process exits.
                with contextlib.suppress(OSError):
                    os.write(2, line.encode())


_HEARTBEAT = _Heartbeat()


def start_heartbeat() -> None:
    """From now on, report on standard error that the command is still working whenever it is silent for long."""
    _HEARTBEAT.start()


def stop_heartbeat() -> None:
    """Let the command be silent from now on. For one that serves or streams, silence is normal."""
    _HEARTBEAT.stopped.set()
    if _HEARTBEAT.is_alive():
        _HEARTBEAT.join()  # only a process with one thread can enter a network namespace


@contextlib.contextmanager
def silence() -> Iterator[None]:
    """Let the command be silent during the block, as it must be while it waits for the user."""
    _HEARTBEAT.pauses.append(None)
    try:
        yield
    finally:
        _HEARTBEAT.written_s, _HEARTBEAT.is_line_open = time.monotonic(), False
        _HEARTBEAT.pauses.pop()


class _Descriptor(io.FileIO):
    """A standard stream that discards output that it cannot write.

    Standard output raises `OutputFailed` for its first failure only. Standard error never raises. A closed pipe is
    ignored unless `needs_reader` is set, so that the command finishes its work and keeps its exit code.
    """

    needs_reader = False
    _has_failed = False

    def write(self, data: Any) -> int:
        try:
            with silence():  # a pager may block the write for as long as the user reads
                while (count := super().write(data)) is None:  # another process has made the pipe non-blocking
                    select.select([], [self], [])
            if self.fileno() == 2 and count:
                _HEARTBEAT.is_line_open = data[count - 1] != ord("\n")
        except OSError as error:
            is_ignored = self.fileno() == 2 or (isinstance(error, BrokenPipeError) and not self.needs_reader)
            if not is_ignored and not self._has_failed:
                self._has_failed = True
                raise OutputFailed(error) from error
            return len(data)
        return count


class _EscapingStream(io.TextIOWrapper):
    """A stream that a person reads."""

    allows_controls = False

    def write(self, text: str) -> int:
        super().write(text if self.allows_controls else _CONTROL.sub(lambda one: one[1] or ascii(one[0])[1:-1], text))
        return len(text)


def allow_controls() -> None:
    """Let a command that draws the whole screen move the cursor. It must escape all other text itself."""
    _EscapingStream.allows_controls = True


def prepare_streams() -> None:
    """Replace `sys.stdout` and `sys.stderr` with streams that accept any character and fail only with
    `OutputFailed`.
    """
    # A closed standard descriptor would be reused for the next file, which would then receive the output.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
    sys.stdin = sys.stdin or open(0, closefd=False)  # noqa: SIM115  (open until the process ends)
    sys.stdout, sys.stderr = _stream(1, sys.stdout), _stream(2, sys.stderr)


def end_with_reader() -> None:
    """Make a command with endless output exit with code 0 when its reader closes the pipe."""
    _Descriptor.needs_reader = True


def _stream(descriptor: int, former: TextIO | None) -> TextIO:
    raw = _Descriptor(descriptor, "w", closefd=False)
    is_prompt = descriptor == 2 or raw.isatty() or bool(getattr(former, "write_through", False))
    kind = _EscapingStream if descriptor == 2 or raw.isatty() else io.TextIOWrapper
    return kind(io.BufferedWriter(raw), former.encoding if former else "utf-8", "backslashreplace", None, is_prompt)
