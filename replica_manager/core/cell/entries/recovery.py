"""Entries for snapshots, repairs, proactive recoveries and image roll-outs."""

from replica_manager.core.cell.entries.requests import BaseEntry


class RecoveryPoint(BaseEntry, frozen=True, tag=6):
    """Requests snapshots of the state after all earlier entries.

    Only one snapshot position is open at a time: a domain that is still sending one snapshot could not take the next
    one at its position.
    """

    kind: str
    """`checkpoint`: the digests are compared and reported, and nothing is replaced. `recovery`: the next generations
    load the snapshot. `export`: the proposing server writes it to a file.
    """
    seen: int
    token: int
    """For a recovery, its number. Otherwise chosen by the requester."""
    attempt: int = 0
    """For an export: at 0, only as many domains as needed are donors; above 0, all are."""


class PointClosed(BaseEntry, frozen=True, tag=7):
    """Closes a checkpoint or an export.

    A checkpoint is complete when no donor's snapshot is outstanding. Every server that sees this proposes the entry,
    and the first one counts. An export is closed only by its own server, whether it succeeded or not.
    """

    point: int
    digests: list[tuple[str, bytes]]
    """For a checkpoint: each domain's content digest, sorted by name."""


class RepairPoint(BaseEntry, frozen=True, tag=13):
    """Requests snapshots of the state after all earlier entries, for the fresh domains of one server.

    Deviates: the thesis replaces a faulty domain only at the next proactive recovery.
    """

    domains: list[str]
    """The fresh domains, which are booted but have no state. All are on one server."""
    attempt: int
    """At 0, only as many domains as needed are donors; above 0, all are."""
    seen: int
    image: str = ""
    """The image that they booted; empty for domains that are started by a command."""
    state_format: int = 0
    """The highest state format that they can read, as they report it."""


class Resuming(BaseEntry, frozen=True, tag=70):
    """A joining server has booted a domain from the disk of a former one, and fetches the updates before this entry."""

    domain: str
    former: str
    state_format: int
    """The highest state format that it can read, as it reports it."""


class Cloned(BaseEntry, frozen=True, tag=121):
    """A fresh domain has started on a copy of a clean disk, and has applied the stable updates that this lacked."""

    domain: str
    origin: str
    """Identifies that disk among those of its server."""
    number: int
    """The number of the recovery in which it is the next generation; 0 in a repair."""
    seen: int
    image: str
    state_format: int
    """The highest state format that it can read, as it reports it."""


class DomainReady(BaseEntry, frozen=True, tag=14):
    """A fresh domain has loaded the agreed state and can be given a role."""

    domain: str
    cursor: int
    seen: int


class RecoveryBegun(BaseEntry, frozen=True, tag=19):
    """Starts a proactive recovery: on every server, a fresh domain from a clean image replaces the oldest one.

    Source: SPARE §4.5.
    """

    kind: str
    """`lightweight` or `resilient`."""
    number: int
    """The previous recovery's number plus one, so that concurrent triggers start only one recovery."""
    token: int
    """Chosen by the requester; 0 if no command waits for the result."""
    server: int = -1
    """For a roll-out step: the only server on which a domain is replaced."""
    place: str = ""
    """For a roll-out step: the role of the domain to replace. Empty for an ordinary recovery."""
    image: str = ""
    """For a roll-out step: the image that the fresh domain boots."""


class NextBooted(BaseEntry, frozen=True, tag=20):
    """A server's next generation has booted, and has no state yet."""

    domain: str
    number: int
    """The number of the recovery."""
    image: str = ""
    """The image that it booted; empty for a domain that is started by a command."""
    state_format: int = 0
    """The highest state format that it can read, as it reports it."""


class Switch(BaseEntry, frozen=True, tag=21):
    """A server's next generation has the agreed state. It becomes passive, and the passive replica becomes active."""

    domain: str
    """The next generation."""
    seen: int


class RecoveryAborted(BaseEntry, frozen=True, tag=22):
    """Continues a recovery without the servers that delay it.

    Before the snapshot position is ordered, these are the servers whose next generation has not booted. Afterwards,
    when snapshots differ or time out, they are all servers whose next generation has no state yet.
    """

    number: int
    reason: str


class SettleImage(BaseEntry, frozen=True, tag=23):
    """A server of a new cell reports the image of its first domains. Its fresh domains will boot that image too."""

    server: int
    image: str
    state_format: int
    """The highest state format that all of these domains can write and read."""


class RollOutBegun(BaseEntry, frozen=True, tag=24):
    """An operator starts a roll-out of new images to some servers.

    Source: SPARE §4.5.4.
    """

    token: int
    images: list[tuple[int, str]]
    """Pairs of server and new image, sorted by server."""


class ProveImage(BaseEntry, frozen=True, tag=25):
    """A domain on a new image has cast enough votes that became stable, as counted by its own server."""

    domain: str
    number: int
    """The number of the roll-out."""
    votes: int


class HaltRollOut(BaseEntry, frozen=True, tag=26):
    """An operator halts a roll-out, which then returns to the previous images."""

    number: int
    reason: str
