"""What the conversion tells the operator."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal, NamedTuple

Kind = Literal["converted", "dropped", "check", "data", "refused"]


class Refusal(Exception):
    """Raised when a value cannot be read or converted. The text has the cause and the next step, but no password."""


class Note(NamedTuple):
    """A statement about a key. `service` is empty for a whole file, and `key` for a whole service."""

    kind: Kind
    service: str
    key: str
    text: str

    def __str__(self) -> str:
        return ": ".join(filter(None, self[1:]))


class Notes:
    """Collects notes, so that all refusals are reported at once."""

    def __init__(self) -> None:
        self._notes: dict[Note, None] = {}

    def add(self, kind: Kind, service: str, key: str, text: str) -> None:
        self._notes[Note(kind, service, key, text)] = None

    def of(self, kind: Kind) -> list[Note]:
        return [note for note in self._notes if note.kind == kind]

    def leave_out(self, service: str, reason: str) -> None:
        """Report a whole service as dropped. Mistakes in its keys no longer matter."""
        self._notes = {note: None for note in self._notes if note.service != service}
        self.add("dropped", service, "", reason)

    def refuse_alone(self, service: str, key: str, text: str) -> None:
        """Record a refusal that makes it pointless to act on any other note."""
        self._notes = {Note("refused", service, key, text): None}

    @contextmanager
    def at(self, service: str, key: str) -> Iterator[None]:
        """Record a `Refusal` of the block, and continue after the block."""
        try:
            yield
        except Refusal as refusal:
            self.add("refused", service, key, str(refusal))
