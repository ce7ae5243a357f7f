"""Remembers that local domains have reported lost writes, until the operator acknowledges that.

A report is only a domain's claim. Alone, it changes the health of its own server. If the domain has asked for it
with a notice, the report also *counts*: the server has it ordered, and the replicas refuse writes after those of
`f + 1` domains. See `exec_wrapper/adapters/outside/losses.py`.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.system.durable_files import remove_mark, replace_file

LOSSES_FILE: Final = "lost-writes"
"""While it exists, a loss is not acknowledged. It lists the domains whose reports count."""
_COUNTED_MAX: Final = 16
"""More than `f + 1` reports decide nothing further."""


class LostWrites:
    """The reports on one server."""

    def __init__(self, file: Path | None, record: Callable[..., None]) -> None:
        """Read what an earlier process has stored in `file`. With None, nothing is stored."""
        self._file, self._record = file, record
        self.is_open = self._is_stored = False
        """Whether a report waits for the operator."""
        self.counted: set[str] = set()
        if file is not None:
            with suppress(OSError):
                self.counted = set(file.read_text(errors="replace").split())
                self.is_open = self._is_stored = True
        self.unordered = set(self.counted)
        """The counted reports that the replicas may not have yet. To order one twice does no harm."""

    def note(self, domain: str, *, counts: bool) -> None:
        """Take a report."""
        self.is_open = True
        if counts and (domain in self.counted or len(self.counted) < _COUNTED_MAX):
            self._is_stored &= domain in self.counted
            self.counted.add(domain)
            self.unordered.add(domain)
        if self._file is not None and not self._is_stored:
            with suppress(OSError):  # The next report tries again.
                replace_file(self._file, " ".join(sorted(self.counted)).encode())
                self._is_stored = True

    def acknowledge(self) -> bool:
        """Forget all reports, and return whether there were any.

        Raises:
            RequestRefused: the file cannot be removed.
        """
        if not self.is_open:
            return False
        try:
            if self._file is not None:
                remove_mark(self._file)
        except OSError as error:
            raise RequestRefused(
                "failed", f"cannot remove {self._file}: {error}", "check this server's disk"
            ) from error
        self.is_open = self._is_stored = False
        self.counted, self.unordered = set(), set()
        self._record("losses_acknowledged")
        return True
