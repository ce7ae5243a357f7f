"""One request as its client saw it."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Operation:
    """A request, from the time it was first sent until its reply.

    Invariant: `replied_ns` is `None` if and only if `reply` is `None`. Otherwise it is at least `invoked_ns`.
    """

    client: str
    """The name of the client. It is used only in explanations."""
    payload: bytes
    invoked_ns: int
    """When the request was first sent. All times of a history come from the same clock."""
    replied_ns: int | None = None
    """When the reply arrived. `None` means pending: the request may have taken effect at any later time, or never."""
    reply: bytes | None = None

    def __post_init__(self) -> None:
        """Check the invariant."""
        assert (self.replied_ns is None) == (self.reply is None), "reply and replied_ns must be set together"
        assert self.replied_ns is None or self.replied_ns >= self.invoked_ns, "the reply is earlier than the request"

    @property
    def is_pending(self) -> bool:
        """Whether the request has no reply, so that its outcome is unknown."""
        return self.replied_ns is None
