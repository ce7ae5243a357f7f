"""The key-value service with three flaws, each set off by a key. Active replicas work correctly with all of them."""

import os
from collections.abc import Iterator, Sequence

from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.examples.key_value import create_adapter as create_correct_adapter
from exec_wrapper.service_adapter import SequencedUpdate

UNAPPLIABLE, UNLOADABLE, FORGOTTEN = b"unappliable", b"unloadable", b"forgotten"


class FragileAdapter(KeyValueAdapter):
    """Ends at an update with one key, refuses a snapshot with another, and loads a snapshot without a third."""

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        if any(UNAPPLIABLE in update for _, update in updates):
            os._exit(11)
        super().apply_updates(updates, up_to)

    def set_state(self, point: int, state_format: int, parts: Iterator[bytes]) -> None:
        super().set_state(point, state_format, parts)
        if UNLOADABLE in self._values:
            raise ValueError("a row violates a constraint")
        self._values.pop(FORGOTTEN, None)


def create_adapter(arguments: Sequence[str]) -> KeyValueAdapter:
    """Return the adapter for the command line of the correct one."""
    correct = create_correct_adapter(arguments)
    correct.__class__ = FragileAdapter
    return correct
