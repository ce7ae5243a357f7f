"""Entries for snapshots, repairs, proactive recoveries and image roll-outs."""

from replica_manager.core.cell.entries.requests import BaseEntry


class RecoveryPoint(BaseEntry, frozen=True, tag=6):
    """Domains give their state as it is after every entry before this one.

    One point is open at a time: a domain that still streams its state for an earlier one could not give this one's
    later.
    """

    kind: str
    """`checkpoint`: digests are compared and reported, nothing is replaced.  `recovery`: next generations get it.
    `export`: the server that orders it writes it to a file."""
    seen: int
    token: int
    """Of a recovery: its number."""
    attempt: int = 0
    """Of an export: 0: as few domains as can be enough give their state; higher: all do."""


class PointClosed(BaseEntry, frozen=True, tag=7):
    """Every domain has given its state at `point`, or is gone; ordered by every server that knows, the first counts.

    An export ends when its own server says so, in whatever way.
    """

    point: int
    digests: list[tuple[str, bytes]]
    """Of a checkpoint: content digest per domain, by name."""


class RepairPoint(BaseEntry, frozen=True, tag=13):
    """Domains give their state as it is before this entry, so that fresh domains of one server are filled with it.

    Source: design "Repair" (Deviates: the thesis waits for the next recovery).
    """

    domains: list[str]
    """The fresh domains, all of one server; booted, empty."""
    attempt: int
    """0: as few domains as can be enough give their state; higher: all do."""
    seen: int
    image: str = ""
    """What they were booted from; empty: a command without image."""
    state_format: int = 0
    """The newest in which they take it, as they say."""


class DomainReady(BaseEntry, frozen=True, tag=14):
    """A fresh domain holds the agreed state, and may be relied on."""

    domain: str
    cursor: int
    seen: int


class RecoveryBegun(BaseEntry, frozen=True, tag=19):
    """Every server gets a fresh domain from a clean image in the place of one that has served long.

    Source: SPARE §4.5; design "Proactive recovery".
    """

    kind: str
    """`lightweight` or `resilient`."""
    number: int
    """One higher than that of the last recovery: so that several triggers begin one."""
    token: int
    """Chosen by who asks for it; 0: nobody waits for its end."""
    server: int = -1
    """Of a step of a roll-out: the only server of which a domain is replaced."""
    place: str = ""
    """Of a step of a roll-out: the role of the domain that is replaced; empty: it is none."""
    image: str = ""
    """Of a step of a roll-out: what the fresh domain boots."""


class NextBooted(BaseEntry, frozen=True, tag=20):
    """A server's next generation is booted, and empty."""

    domain: str
    number: int
    """Of the recovery."""
    image: str = ""
    """What it was booted from; empty: a command without image."""
    state_format: int = 0
    """The newest in which it takes a state, as it says."""


class Switch(BaseEntry, frozen=True, tag=21):
    """A server's next generation holds the agreed state: its sleeper becomes active, and the new one sleeps."""

    domain: str
    """The next generation."""
    seen: int


class RecoveryAborted(BaseEntry, frozen=True, tag=22):
    """The recovery goes on without the servers that hold it up.

    Before its point those whose next generation is not there; afterwards, as states differ or do not come, all whose
    next generation holds none yet.
    """

    number: int
    reason: str


class SettleImage(BaseEntry, frozen=True, tag=23):
    """A server of a new cell tells what its first domains have booted: its fresh ones boot that, too."""

    server: int
    image: str
    state_format: int
    """The newest that all of them give and take."""


class RollOutBegun(BaseEntry, frozen=True, tag=24):
    """An operator wants other images on some servers.

    Source: SPARE §4.5.4; design "Choice and evolution".
    """

    token: int
    images: list[tuple[int, str]]
    """Server and new image, ascending."""


class ProveImage(BaseEntry, frozen=True, tag=25):
    """A domain on a new image has given enough votes that became stable, as its own server has counted."""

    domain: str
    number: int
    """Of the roll-out."""
    votes: int


class HaltRollOut(BaseEntry, frozen=True, tag=26):
    """An operator halts a roll-out, which goes back to the former images then."""

    number: int
    reason: str
