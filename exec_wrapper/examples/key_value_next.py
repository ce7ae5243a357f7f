"""Version 2 of the key-value store: identical for clients, but with a new state format.

It is an example of a change that `spare image roll` deploys to a running cell; see docs/write-an-adapter.md. Format 2
starts with a header line and sorts the entries by value length, longest first. Format 1 is byte for byte that of
`key_value`.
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
    """A key-value store that reads and writes snapshots in both formats."""

    version = "2"
    state_format = STATE_FORMAT

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        """Return a snapshot. In format 1 it is identical to the previous version's."""
        if state_format != STATE_FORMAT:
            return super().take_state(point, state_format, part_bytes_max)
        # Read everything now, because the snapshot must be fixed when this method returns.
        content = b"".join(super().take_state(point, FORMER_FORMAT, part_bytes_max))
        entries = sorted(_entries(content).items(), key=lambda entry: (-len(entry[1]), entry[0]))
        return cut_into_parts(
            [HEAD, *(encode_field(key) + encode_field(value) for key, value in entries)], part_bytes_max
        )

    def set_state(self, point: int, state_format: int, parts: Iterator[bytes]) -> None:
        """Replace all entries with a snapshot in either format."""
        if state_format != STATE_FORMAT:
            super().set_state(point, state_format, parts)
            return
        content = b"".join(parts)
        if not content.startswith(HEAD):
            raise ValueError("a state in format 2 must start with %r, not %r" % (HEAD, content[: len(HEAD)]))
        entries = sorted(_entries(content[len(HEAD) :]).items())
        former = b"".join(encode_field(key) + encode_field(value) for key, value in entries)
        super().set_state(point, FORMER_FORMAT, iter([former]))


def _entries(content: bytes) -> Dict[bytes, bytes]:
    fields = decode_fields(content, 0)
    if len(fields) % 2:
        raise ValueError("the state ends with a key that has no value")
    return {fields[index]: fields[index + 1] for index in range(0, len(fields), 2)}


def create_adapter(arguments: Sequence[str]) -> KeyValueNextAdapter:
    """Create an adapter from the same command-line arguments as `key_value`."""
    options = key_value.parse_arguments(arguments)
    return KeyValueNextAdapter(options.directory, options.snapshot)


__all__ = ["KeyValueNextAdapter", "create_adapter"]
