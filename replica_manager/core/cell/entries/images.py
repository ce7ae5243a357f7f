"""Entries that end a tie between images (docs/internals/rules.md, S12)."""

from replica_manager.core.cell.entries.requests import BaseEntry

IMAGE_REJECTED = "the operator rejected the results of its image"
"""The reason with which `RejectImage` retires a domain. It is part of the cell state."""


class ReplyDisputed(BaseEntry, frozen=True, tag=86):
    """Two images agree on the update of a request, but not on its reply. It takes effect, and its client gets an error.

    The entry is its own effect.
    """

    sequence: int
    seen: int
    update: bytes


class RejectImage(BaseEntry, frozen=True, tag=87):
    """An operator decides against an image. Its present domains are retired, and their votes no longer count."""

    image: str
    """`NAME-DIGEST`, or a name for all its builds."""
