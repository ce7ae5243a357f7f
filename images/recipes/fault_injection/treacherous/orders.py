"""Fault commands and their text form. No I/O.

A command is embedded in an ordinary client request or in its update, and is found by searching the bytes, so this works
with any service. The text uses only characters that URL and form encoding leave unchanged, so it looks the same in an
HTTP request, a database row image and a key-value pair.
"""

import enum
import re
from typing import NamedTuple


class FaultKind(enum.Enum):
    """The faults that a domain can inject.

    Each kind has its own *occasions*: the events at which it could act. A command selects among them with `first`,
    `every` and `times`.
    """

    BEHAVE = "behave"
    """Cancel all earlier commands."""
    WRONG_REPLY = "wrong-reply"
    """Flip one bit of the reply. Occasion: a request with a non-empty reply."""
    WRONG_UPDATE = "wrong-update"
    """Flip one bit of the update, but send the correct reply. Occasion: a request with an update."""
    HIDDEN_UPDATE = "hidden-update"
    """Send an empty update although the state has changed. Occasion: a request with an update."""
    HANG = "hang"
    """Stop responding, but keep the connection open. Occasion: a request or a batch of updates."""
    SLOW = "slow"
    """Take `amount` ms longer. Occasion: a request or a batch of updates."""
    SLOWER = "slower"
    """Take `amount` times as long. Occasion: a request or a batch of updates."""
    CRASH = "crash"
    """Exit without sending `Failed`; a guest then powers off. Occasion: a request or a batch of updates."""
    FLOOD = "flood"
    """Repeat a response `amount` times, then send unsolicited frames until disconnected. Occasion: a response."""
    GARBAGE = "garbage"
    """Send `amount` bytes that are not valid frames after a response. Occasion: a response."""
    EQUIVOCATION = "equivocation"
    """Send a second, different reply for the same sequence number. Occasion: a request."""
    LATE_EQUIVOCATION = "late-equivocation"
    """After the first response on a new connection, contradict the last reply. Occasion: a connection."""
    WRONG_PART = "wrong-part"
    """Flip one bit of a snapshot part. Occasion: a part."""
    SHORT_STATE = "short-state"
    """End the snapshot in the middle of a part. Occasion: a part."""
    STALLED_STATE = "stalled-state"
    """Withhold a snapshot part, but keep answering requests. Occasion: a part."""
    ENDLESS_STATE = "endless-state"
    """Send another part after the last one. Occasion: the end of the snapshot, and each extra part."""
    WRONG_CURSOR = "wrong-cursor"
    """Report a cursor that is `amount` too high (too low if negative). Occasion: a connection."""
    FALSE_APPLIED = "false-applied"
    """Acknowledge a batch without applying it. Occasion: a batch that contains updates."""
    WRONG_READ = "wrong-read"
    """Flip one bit of the reply to an unordered read, but not to its ordered repetition. Occasion: such a read."""


class FaultOrder(NamedTuple):
    """One fault command."""

    number: int
    """An id chosen by the sender.

    A domain accepts each id once, because it may see a command again in a retried request or in a later update.
    """
    target: str
    """The domain that injects the fault, such as `s0.g1`; or a server, such as `s0`, for all its domains."""
    kind: FaultKind
    first: int = 1
    """The first occasion on which to act, counted from 1 after the command was received."""
    every: int = 1
    """From then on, act on every n-th occasion."""
    times: int = 0
    """The maximum number of times to act; 0 means no limit."""
    amount: int = 0
    """A parameter whose meaning depends on `kind`."""


_COUNT = rb"([0-9]{1,9})"
_TARGET = rb"(s[0-9]{1,3}(?:\.g[0-9]{1,6})?)"
_FIELDS = (rb"spare-fault", _COUNT, _TARGET, rb"([a-z-]{1,24})", _COUNT, _COUNT, _COUNT, rb"(-?[0-9]{1,9})", rb"end")
_ORDER = re.compile(rb"_".join(_FIELDS))
_KINDS = {kind.value.encode(): kind for kind in FaultKind}
"""Precomputed, because every update of a batch is searched while benchmarks measure the delay of a stalled reply."""


def encode_order(order: FaultOrder) -> bytes:
    """Return the text form of a fault command.

    Raises:
        ValueError: a field is out of range.
    """
    fields = (order.number, order.target, order.kind.value, order.first, order.every, order.times, order.amount)
    text = "spare-fault_{:d}_{}_{}_{:d}_{:d}_{:d}_{:d}_end".format(*fields)
    if find_orders(text.encode()) != [order]:
        raise ValueError(f"invalid fault command: a field of {order!r} is out of range")
    return text.encode()


def find_orders(data: bytes) -> list[FaultOrder]:
    """Return the fault commands in `data`, in order of appearance. Malformed ones are ignored."""
    found = []
    for match in _ORDER.finditer(data):
        number, target, kind, *counts = match.groups()
        first, every, times, amount = (int(count) for count in counts)
        if kind in _KINDS and first >= 1 and every >= 1:
            found.append(FaultOrder(int(number), target.decode(), _KINDS[kind], first, every, times, amount))
    return found
