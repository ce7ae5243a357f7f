"""Standard streams that cope with closed descriptors, broken pipes, full disks and limited encodings."""

import codecs
import io
import os
import select
import sys
from typing import Any, TextIO

_ERRORS = "spare-transliterate"
_PLAIN = {"…": "...", "→": "->", "←": "<-", "≤": "<=", "≥": ">=", "µ": "u", "·": "-", "±": "+-", "─": "-"}
_PLAIN |= {"\N{MULTIPLICATION SIGN}": "x", "\N{EN DASH}": "-", "\N{EM DASH}": "-"}


class OutputFailed(OSError):
    """Raised when standard output cannot be written.

    It has no `errno`, because click and rich exit on their own when they see `EPIPE`.
    """

    def __init__(self, cause: OSError) -> None:
        """Wrap `cause`, the error of the failed write."""
        super().__init__(f"cannot write to standard output: {cause.strerror}")
        self.is_reader_gone = isinstance(cause, BrokenPipeError)


class _Descriptor(io.FileIO):
    """A standard stream that discards output that it cannot write.

    Standard output raises `OutputFailed` for its first failure only. Standard error never raises. A closed pipe is
    ignored unless `needs_reader` is set, so that the command finishes its work and keeps its exit code.
    """

    needs_reader = False
    _has_failed = False

    def write(self, data: Any) -> int:
        try:
            while (count := super().write(data)) is None:  # another process has made the pipe non-blocking
                select.select([], [self], [])
        except OSError as error:
            is_ignored = self.fileno() == 2 or (isinstance(error, BrokenPipeError) and not self.needs_reader)
            if not is_ignored and not self._has_failed:
                self._has_failed = True
                raise OutputFailed(error) from error
            return len(data)
        return count


def prepare_streams() -> None:
    """Replace `sys.stdout` and `sys.stderr` with streams that accept any character and fail only with
    `OutputFailed`.
    """
    # A closed standard descriptor would be reused for the next file, which would then receive the output.
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
    codecs.register_error(_ERRORS, _transliterate)
    sys.stdin = sys.stdin or open(0, closefd=False)  # noqa: SIM115  (open until the process ends)
    sys.stdout, sys.stderr = _stream(1, sys.stdout), _stream(2, sys.stderr)


def end_with_reader() -> None:
    """Make a command with endless output exit with code 0 when its reader closes the pipe."""
    _Descriptor.needs_reader = True


def _stream(descriptor: int, former: TextIO | None) -> TextIO:
    raw = _Descriptor(descriptor, "w", closefd=False)
    is_prompt = descriptor == 2 or raw.isatty() or bool(getattr(former, "write_through", False))
    return io.TextIOWrapper(io.BufferedWriter(raw), former.encoding if former else "utf-8", _ERRORS, None, is_prompt)


def _transliterate(error: UnicodeError) -> tuple[str | bytes, int]:
    assert isinstance(error, UnicodeEncodeError)
    character = error.object[error.start]
    if "\udc80" <= character <= "\udcff":  # an undecodable byte of a file name
        return bytes([ord(character) - 0xDC00]), error.start + 1
    return _PLAIN.get(character) or character.encode("unicode_escape").decode(), error.start + 1
