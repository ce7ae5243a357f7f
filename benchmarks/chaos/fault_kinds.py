"""Every kind of fault that a schedule can inject, how it is injected, and the events that prove it. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Literal, NamedTuple, get_args

FaultName = Literal[
    "wrong-reply",
    "wrong-read",
    "wrong-update",
    "hidden-update",
    "hang",
    "slow",
    "crash",
    "flood",
    "garbage",
    "equivocation",
    "rounding-database",
    "stop-domain",
    "suspend-domain",
    "kill-manager",
    "freeze-manager",
    "crash-server",
    "cut",
    "fill-disk",
    "step-clock",
]


class Place(Enum):
    """What a fault is injected into. The values appear in error messages."""

    DOMAIN = "a domain (such as `s0.active` or `s1.passive`)"
    SERVER = "a server (such as `s0`, `leader` or `follower`)"


class Mechanism(Enum):
    """How a fault is injected."""

    REQUEST = "a request that commands the domain to misbehave"
    IMAGE = "an image variant that one server boots"
    COMMAND = "a control command to the server"
    PROCESS = "signals to processes"
    NETWORK = "a packet filter in the server's namespace"
    DISK = "the server's own file system"


class Sign(NamedTuple):
    """Describes an event that proves a fault: it has this kind and concerns the target."""

    kind: str
    about: str = ""
    """The key in the event's data that names the target. If empty, the target server must have logged the event."""
    is_absent: bool = False
    """If set, the key holds a list from which the target must be missing."""


@dataclass(frozen=True, slots=True)
class FaultKind:
    """The properties of one kind of fault."""

    place: Place
    mechanism: Mechanism
    signs: tuple[Sign, ...]
    """Any one of these proves that the fault took effect."""
    is_replaced: bool = True
    """Whether the domain is lost for good, so that redundancy returns only when another domain has replaced it."""
    is_lie: bool = False
    """Whether the cell may rightly declare the domain faulty."""
    ends_server: bool = False
    """Whether processes of the server exit and are restarted."""
    lasts: bool = False
    """Whether the fault lasts for `duration_s` and is then undone."""
    ends_when_shown: bool = False
    """Whether the fault is undone earlier, as soon as an event proves it."""


_CONTRADICTS = Sign("vote_contradicts", "domain")
_GONE = Sign("domain_gone", "domain")
_MISBEHAVED = Sign("domain_misbehaved", "domain")
_SUSPECTED = Sign("domain_suspected", "domain")
_MISSED = Sign("vote_stalled", "contributed", is_absent=True)
_OVERTAKEN = Sign("caught_up", "domain")
"""The request became stable before the domain answered, so the domain received the updates instead."""
_PEER_GONE = (
    Sign("peer_down", "member"),
    Sign("server_suspected", "suspect"),
    Sign("witness_used", "silent"),
    Sign("peer_unreachable", "member"),
)
_SILENT = (Sign("server_suspected", "suspect"), Sign("witness_used", "silent"), Sign("removed"), Sign("rejoining"))


def _lie(*signs: Sign) -> FaultKind:
    return FaultKind(Place.DOMAIN, Mechanism.REQUEST, signs, is_lie=True)


KINDS: Mapping[FaultName, FaultKind] = {
    "wrong-reply": _lie(_CONTRADICTS),
    # The ordered repetition is answered correctly, so nothing is proven: every domain that voted is replaced.
    "wrong-read": FaultKind(Place.DOMAIN, Mechanism.REQUEST, (Sign("read_disputed", "domains"),)),
    "wrong-update": _lie(_CONTRADICTS),
    "hidden-update": _lie(_CONTRADICTS),
    "hang": FaultKind(Place.DOMAIN, Mechanism.REQUEST, (_SUSPECTED, _MISSED, _GONE)),
    "slow": FaultKind(Place.DOMAIN, Mechanism.REQUEST, (_SUSPECTED, _MISSED, _OVERTAKEN, _GONE), is_replaced=False),
    "crash": FaultKind(Place.DOMAIN, Mechanism.REQUEST, (_GONE,)),
    "flood": _lie(_MISBEHAVED),
    "garbage": _lie(_MISBEHAVED, _GONE),
    "equivocation": _lie(_MISBEHAVED, _CONTRADICTS),
    "rounding-database": FaultKind(Place.SERVER, Mechanism.IMAGE, (_CONTRADICTS,), is_lie=True),
    "stop-domain": FaultKind(Place.DOMAIN, Mechanism.COMMAND, (_GONE,)),
    "suspend-domain": FaultKind(Place.DOMAIN, Mechanism.COMMAND, (_SUSPECTED, _MISSED, _GONE)),
    "kill-manager": FaultKind(Place.SERVER, Mechanism.PROCESS, _PEER_GONE, ends_server=True),
    "freeze-manager": FaultKind(Place.SERVER, Mechanism.PROCESS, _SILENT, lasts=True),
    "crash-server": FaultKind(Place.SERVER, Mechanism.PROCESS, _PEER_GONE, ends_server=True),
    "cut": FaultKind(Place.SERVER, Mechanism.NETWORK, (*_SILENT, Sign("public_unreachable", "server")), lasts=True),
    "fill-disk": FaultKind(
        Place.SERVER,
        Mechanism.DISK,
        (Sign("manager_stopping"), Sign("domain_gone", "domain")),
        ends_server=True,
        lasts=True,
        ends_when_shown=True,
    ),
    "step-clock": FaultKind(Place.SERVER, Mechanism.COMMAND, (Sign("clock_stepped"),), lasts=True),
}

assert set(KINDS) == set(get_args(FaultName)), "every fault name needs an entry in KINDS"
