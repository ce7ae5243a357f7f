"""The error and the notes with which an import explains itself."""

import logging

from exec_wrapper.protocol.image_interface import NOTES_LOGGER
from exec_wrapper.stores.store import StoreError

NOTES_MAX = 50
_TEXT_LENGTH_MAX = 400
_log = logging.getLogger(NOTES_LOGGER)


class DumpError(StoreError):
    """Raised when a dump cannot be loaded unchanged. The text has two lines: the cause, and `hint:` with the remedy."""

    def __init__(self, cause: str, remedy: str) -> None:
        super().__init__(f"{_one_line(cause)}\nhint: {remedy}")


def truncated(cause: str) -> DumpError:
    """Return the error for a dump that ends too early."""
    remedy = "Create or copy the dump again, as SQL. Check that the program succeeds, and that the disk has space."
    return DumpError("the dump is truncated: " + cause, remedy)


def client_command(line_number: int, name: bytes) -> DumpError:
    """Return the error for a command of the interactive client. It could run a program or read a file."""
    cause = f"line {line_number} has the client command {shown(name)}, which an import does not run"
    return DumpError(cause, "Remove the line. If it includes another file, put that file's content in its place.")


def shown(name: bytes) -> str:
    """Return a short piece of a dump for a message."""
    return name[:80].decode(errors="replace")


class Notes:
    """Tells the operator what an import has adapted or left out. Each note appears once."""

    def __init__(self) -> None:
        self._given: set[str] = set()

    def add(self, text: str) -> None:
        """Log `text`, unless it is known or there are too many notes."""
        if text not in self._given and len(self._given) <= NOTES_MAX:
            self._given.add(text)
            _log.warning("%s", _one_line(text) if len(self._given) <= NOTES_MAX else "further notes are left out")


def _one_line(text: str) -> str:
    return " ".join(text.split())[:_TEXT_LENGTH_MAX]
