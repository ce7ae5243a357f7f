"""Remembers that a domain could not apply an agreed update, for as long as that affects the server's health.

The other domains of that time may have the update in their journals, and then cannot start again. The condition
therefore lasts until all of them are replaced. It is stored in a file, because a cell without domains keeps restarting
its servers. The report is only a domain's claim, so it changes nothing but the health.
"""

from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from exec_wrapper.errors import UpdateNotApplied
from replica_manager.system.durable_files import remove_mark, replace_file

FILE_NAME = "unapplied-update"
_REPORT = f"{UpdateNotApplied.__name__}: "


def cause_in(reason: str) -> str:
    """Return a wrapper's words about an update that it could not apply; empty if it stopped for another reason."""
    return reason.partition(_REPORT)[2]


class UnappliedUpdates:
    """The affected domains of one server."""

    def __init__(self, file: Path | None) -> None:
        """Read the domains that an earlier process has stored in `file`. With None, nothing is stored."""
        self._file = file
        self._affected: set[str] = set()
        if file is not None:
            with suppress(OSError):
                self._affected = set(file.read_text(errors="replace").split())

    def note(self, domains: Iterable[str]) -> None:
        """Record the domains that exist while one of them fails."""
        self._store(self._affected.union(domains))

    def on_fresh_boot(self, domain: str) -> None:
        """Forget an earlier domain of this name."""
        self._store(self._affected - {domain})

    def is_open(self, with_state: Collection[str]) -> bool:
        """Whether the condition lasts. `with_state` are the local domains that are known to hold the state."""
        if with_state and self._affected.isdisjoint(with_state):
            self._store(set())
        return bool(self._affected)

    def _store(self, affected: set[str]) -> None:
        is_changed, self._affected = affected != self._affected, affected
        if is_changed and self._file is not None:
            with suppress(OSError):  # After a restart, the next failure opens the condition again.
                if affected:
                    replace_file(self._file, " ".join(sorted(affected)).encode())
                else:
                    remove_mark(self._file)
