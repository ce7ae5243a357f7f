"""Version 2 of the key-value store: identical for clients, but with a new state format.

It is an example of a change that `spare image roll` deploys to a running cell; see docs/serve/adapter.md. Format 2
starts with a header line and sorts the entries by value length, longest first. Format 1 is byte for byte that of
`key_value`.
"""

from collections.abc import Iterator, Sequence
from itertools import chain

from exec_wrapper.examples import key_value
from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.examples.key_value_commands import encode_field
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
        # Sort now, because the snapshot must be fixed when this method returns. The list shares the values.
        entries = sorted(self._values.items(), key=lambda entry: (-len(entry[1]), entry[0]))
        pieces = (encode_field(key) + encode_field(value) for key, value in entries)
        return cut_into_parts(chain([HEAD], pieces), part_bytes_max)

    def set_state(self, point: int, state_format: int, parts: Iterator[bytes]) -> None:
        """Replace all entries with a snapshot in either format."""
        if state_format != STATE_FORMAT:
            super().set_state(point, state_format, parts)
            return
        start = b""
        for part in parts:
            start += part
            if len(start) >= len(HEAD):
                break
        if not start.startswith(HEAD):
            raise ValueError(f"a state in format 2 must start with {HEAD!r}, not {start[: len(HEAD)]!r}")
        # The rest differs from format 1 only in its order, which does not matter for loading.
        super().set_state(point, FORMER_FORMAT, chain([start[len(HEAD) :]], parts))


def create_adapter(arguments: Sequence[str]) -> KeyValueNextAdapter:
    """Create an adapter from the same command-line arguments as `key_value`."""
    options = key_value.parse_arguments(arguments)
    return KeyValueNextAdapter(options.directory, options.snapshot)


__all__ = ["KeyValueNextAdapter", "create_adapter"]
