"""A key-value service with a request whose update almost fills a frame."""

from collections.abc import Sequence

from exec_wrapper.examples import key_value
from exec_wrapper.examples.key_value import PUT, KeyValueAdapter, Outcome, encode_field

LARGE, HUGE = b"~", b"^"
"""For frames of 16 MiB, and of 64 MiB."""


def create_adapter(arguments: Sequence[str]) -> KeyValueAdapter:
    adapter = key_value.create_adapter(arguments)
    adapter._handlers[HUGE] = lambda *_: Outcome(b"", PUT + encode_field(b"large") + encode_field(b"abc" * (20 << 20)))
    adapter._handlers[LARGE] = lambda _, context: Outcome(
        b"", PUT + encode_field(b"large") + encode_field(bytes([context.sequence]) * (2**24 - 9000))
    )
    return adapter
