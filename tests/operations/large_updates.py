"""A key-value service with a request whose update almost fills a frame."""

from collections.abc import Sequence

from exec_wrapper.examples.key_value import PUT, KeyValueAdapter, Outcome, encode_field

LARGE = b"~"


def create_adapter(_arguments: Sequence[str]) -> KeyValueAdapter:
    adapter = KeyValueAdapter()
    adapter._handlers[LARGE] = lambda _, context: Outcome(
        b"", PUT + encode_field(b"large") + encode_field(bytes([context.sequence]) * (2**24 - 9000))
    )
    return adapter
