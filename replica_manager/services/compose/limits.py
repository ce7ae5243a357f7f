"""The limits on a compose project. Aliases, variables, `include` and `extends` multiply what its files contain."""

from collections.abc import Sized
from typing import Any, Final

from replica_manager.services.compose.notes import Refusal

SERVICES_MAX: Final = 200
MOUNTS_MAX: Final = 200
"""Of the services that are converted. The conversion compares all pairs."""
ENTRIES_MAX: Final = 2000
"""In a list, a mapping or an `.env` file."""
VARIABLE_CHARACTERS_MAX: Final = 128 * 1024
"""Linux starts no program with a longer variable."""
KEY_CHARACTERS_MAX: Final = 32 * 1024
"""For any other key of a service, such as its command."""
READS_MAX: Final = 2000
VALUES_MAX: Final = 500_000
CHARACTERS_MAX: Final = 16 << 20


class TooLarge(Exception):
    """Raised when a project exceeds its budget. Unlike a `Refusal`, it ends the reading."""


class Budget:
    """Counts what is read, copied and substituted, each time that it is."""

    def __init__(self) -> None:
        self._reads = self._values = self._characters = 0

    def spend(self, value: Any, reads: int = 0) -> None:
        """Count a value and all that it contains. Raises `TooLarge`."""
        values, characters = size_of(value)
        self._reads += reads
        self._values += values
        self._characters += characters
        if self._reads > READS_MAX:
            raise TooLarge(f"{READS_MAX} files and documents")
        if self._values > VALUES_MAX or self._characters > CHARACTERS_MAX:
            raise TooLarge(f"{VALUES_MAX} values or {CHARACTERS_MAX >> 20} MiB")


def size_of(value: Any) -> tuple[int, int]:
    """Return the number of values in `value`, and of the characters in its keys and texts."""
    values, characters, pending = 0, 0, [value]
    while pending:
        values += 1
        if isinstance(item := pending.pop(), str):
            characters += len(item)
        elif isinstance(item, dict):
            characters += sum(map(len, item))
            pending += item.values()
        elif isinstance(item, list | tuple):
            pending += item
    return values, characters


def require_few(items: Sized, count_max: int, noun: str) -> None:
    if len(items) > count_max:
        raise Refusal(f"has more than {count_max} {noun}; remove some")


def require_small(key: str, value: Any) -> None:
    """Refuse a key of a service that exceeds its limit, in its short or its long form."""
    if key in ("environment", "labels") and isinstance(value, dict | list):
        require_few(value, ENTRIES_MAX, "entries")
        if any(
            size_of(item)[1] > VARIABLE_CHARACTERS_MAX for item in (value.items() if isinstance(value, dict) else value)
        ):
            raise Refusal(f"has an entry of more than {VARIABLE_CHARACTERS_MAX >> 10} KiB; pass it as a file")
    elif size_of(value)[1] > KEY_CHARACTERS_MAX:
        raise Refusal(f"has more than {KEY_CHARACTERS_MAX >> 10} KiB of text; shorten it, or move it into a file")
