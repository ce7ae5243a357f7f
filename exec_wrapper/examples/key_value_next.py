"""The next version of the key-value store: the same to its clients, with its states in another format.

The example of a change that `spare image roll` brings into a running cell: `docs/write-an-adapter.md`, "Another state
format".  Format 2 begins with a line that names it, and has the entries in the order of their values' lengths, longest
first.  Format 1 is that of `key_value`, to the byte.
"""

from typing import Dict, Iterator, Sequence

from exec_wrapper.examples import key_value
from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.examples.key_value_commands import decode_fields, encode_field
from exec_wrapper.state_parts import cut_into_parts

HEAD = b"key-value, format 2\n"
FORMER_FORMAT = key_value.STATE_FORMAT
STATE_FORMAT = 2


class KeyValueNextAdapter(KeyValueAdapter):
    """A key-value store that gives and takes its state in both formats."""

    version = "2"
    state_format = STATE_FORMAT

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        """Return the entries; in the former format exactly what the former version returns."""
        if state_format != STATE_FORMAT:
            return super().take_state(point, state_format, part_bytes_max)
        # Whole, and now: the snapshot is fixed on return.
        content = b"".join(super().take_state(point, FORMER_FORMAT, part_bytes_max))
        entries = sorted(_entries(content).items(), key=lambda entry: (-len(entry[1]), entry[0]))
        return cut_into_parts(
            [HEAD, *(encode_field(key) + encode_field(value) for key, value in entries)], part_bytes_max
        )

    def set_state(self, point: int, state_format: int, parts: Iterator[bytes]) -> None:
        """Replace everything by a state in either format."""
        if state_format != STATE_FORMAT:
            super().set_state(point, state_format, parts)
            return
        content = b"".join(parts)
        if not content.startswith(HEAD):
            raise ValueError("a state in format 2 begins with %r, not %r" % (HEAD, content[: len(HEAD)]))
        entries = sorted(_entries(content[len(HEAD) :]).items())
        former = b"".join(encode_field(key) + encode_field(value) for key, value in entries)
        super().set_state(point, FORMER_FORMAT, iter([former]))


def _entries(content: bytes) -> Dict[bytes, bytes]:
    fields = decode_fields(content, 0)
    if len(fields) % 2:
        raise ValueError("a state ends with a key")
    return {fields[index]: fields[index + 1] for index in range(0, len(fields), 2)}


def create_adapter(arguments: Sequence[str]) -> KeyValueNextAdapter:
    """Return an adapter for the command line of `key_value`."""
    options = key_value.parse_arguments(arguments)
    return KeyValueNextAdapter(options.directory, options.snapshot)


__all__ = ["KeyValueNextAdapter", "create_adapter"]
