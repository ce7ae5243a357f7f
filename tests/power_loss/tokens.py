"""Unique tokens that clients append to the key-value service. Pure.

A key holds a few tokens of one client, so that a token that was executed twice is there twice.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from exec_wrapper.examples.key_value_commands import encode_append

TOKENS_PER_KEY = 16
"""Every append writes the whole value: few are cheap."""
_END = b";"


@dataclass(frozen=True, slots=True)
class Token:
    """One append of one client of one round."""

    round_number: int
    client: int
    index: int

    @property
    def key(self) -> bytes:
        """Where it goes."""
        return b"%d.%d.%d" % (self.round_number, self.client, self.index // TOKENS_PER_KEY)

    @property
    def text(self) -> bytes:
        """What is appended, without the end mark."""
        return b"%d.%d.%d" % (self.round_number, self.client, self.index)

    @property
    def request(self) -> bytes:
        """The command for the service."""
        return encode_append(self.key, self.text + _END)

    @property
    def stored(self) -> tuple[bytes, bytes]:
        """How the ledger knows it. Under another key, it is both lost and foreign."""
        return self.key, self.text


def stored_tokens(entries: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return the tokens in all `(key, value)` of the service's state."""
    return [(key, text) for key, value in entries for text in value.split(_END) if text]
