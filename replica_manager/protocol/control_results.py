"""The results of the control methods that have no module of their own.

A server of `pbft` or `rebft` may send anything, so the values that are read from one have bounds.
"""

from typing import Annotated, Any, NamedTuple, NotRequired, TypedDict

from msgspec import Meta, Struct

TEXT_LENGTH_MAX = 500

Number = Annotated[int, Meta(ge=0, le=2**62)]
Text = Annotated[str, Meta(max_length=TEXT_LENGTH_MAX)]
Hex = Annotated[str, Meta(pattern=r"^[0-9a-f]{0,64}\Z")]
DomainName = Annotated[str, Meta(pattern=r"^s[0-9]{1,3}\.g[0-9]{1,9}\Z")]
Document = dict[str, Any]
"""A JSON object that its receiver ignores, prints as it is, or decodes in a layer above this one."""


class Started(TypedDict):
    """The recovery or roll-out that a command has started or halted."""

    number: int
    kind: NotRequired[str]


class Rejection(TypedDict):
    """A rejected image, and the domains that run it."""

    image: str
    domains: list[str]


class Digests(TypedDict):
    """See `admin.commands.Checkpoint`."""

    point: int
    digests: dict[str, str]
    lost: NotRequired[dict[str, str]]
    missing: NotRequired[list[tuple[int, str]]]


class CommandResult(TypedDict):
    """The voted result of a management command."""

    name: str
    exit_status: int
    output: str


class Reloaded(TypedDict):
    """The settings that differ from the cell file, and those of them that only a restart applies."""

    changed: list[str]
    needs_restart: list[str]


class SetAsideFile(TypedDict):
    """A disk or log that a server no longer uses."""

    server: NotRequired[int]
    path: str
    bytes: int
    kept_because: str | None


class SetAsideFiles(TypedDict):
    """What one server has set aside."""

    set_aside: list[SetAsideFile]


class Pruned(TypedDict):
    """Why each file that was not deleted is kept, by path."""

    kept: dict[str, str]


class LogPiece(TypedDict):
    """The bytes of a log from `offset` on. `size` is that of the whole file."""

    offset: int
    size: int
    data: bytes


class Certificates(TypedDict):
    """The member's certificate and that of the members' authority, in PEM form."""

    certificate: str
    authority: str


class Revocations(TypedDict):
    """The ids of all revoked keys, and the revocations that the caller lacks."""

    keys: list[str]
    new: list[str]


class Paused(TypedDict):
    """Whether the server was paused before the call."""

    was_paused: bool


class PauseEnded(TypedDict):
    """Whether the call has ended a pause."""

    has_ended: bool


class ClockAccepted(TypedDict):
    """By how many seconds the service's time was set back."""

    released_s: float


class Acknowledged(TypedDict):
    """Whether the server knew of lost writes, and whether the replicas may have counted reports of them."""

    was_open: bool
    is_counted: NotRequired[bool]


class WritesAllowed(TypedDict):
    """Whether a vote confirms that the replicas have forgotten the reports of lost writes."""

    is_done: bool


class RestartOrdered(TypedDict):
    """The HTTP status of the voted reply to `RESTART_JOB`, or 0 without one."""

    status: int


class NameFound(TypedDict):
    """The service's reply to a search for a name, in hexadecimal."""

    reply: str


# -- only with `pbft` and `rebft` ------------------------------------------------------------------------------


class Explanation(Struct, frozen=True):
    """The answer to `explain`: one server's result of one operation."""

    slot: Number
    client: Annotated[str, Meta(min_length=1, max_length=64)]
    timestamp_us: Annotated[int, Meta(ge=0, le=2**53)]
    outcome: Text
    """Empty while the operation has no result."""
    digest: Hex
    """Of the reply."""
    may_be_answered: bool = True
    """Whether an earlier process of the server may have had a result. Release 0.5.0 does not say."""


class Offer(Struct, frozen=True):
    """The answer to `offer`: the snapshot that a server has taken for the operator."""

    domain: DomainName
    service: Text
    point: Number
    digest: Hex
    """Of the state's content."""
    manifest: Hex
    state_format: Annotated[int, Meta(ge=0, lt=2**32)]


Pcrs = tuple[Annotated[int, Meta(ge=0, le=15)], Annotated[int, Meta(ge=0, le=15)]]


class TpmProof(Struct, frozen=True):
    """The answer to `show_tpm`: an attestation key, the values of two PCRs, and a quote of them."""

    key: Annotated[bytes, Meta(max_length=65)]
    position: Annotated[bytes, Meta(min_length=32, max_length=32)]
    chain: Annotated[bytes, Meta(min_length=32, max_length=32)]
    quote: Annotated[bytes, Meta(max_length=512)]
    signature: Annotated[bytes, Meta(max_length=64)]


class Standing(Struct, frozen=True):
    """The answer to `standing`. A faulty server may claim anything."""

    epoch: Number
    delivered_slot: Number
    executed_slot: Number | None
    """The slot at which it can take a snapshot. None if it has no state that its log describes."""
    floor_slot: Number | None
    """See `Replica.floor_slot`. None if it may have cast votes that this does not cover."""
    is_working: bool
    """Whether its domain is booting or executing, so that `executed_slot` may still change."""


class CopiedPoint(NamedTuple):
    """The answer to `copied`: the fields of a `Copied`. Members of the other modes must not load `agreement.pbft`."""

    position: Number
    time_us: Number = 0
    chain: Annotated[bytes, Meta(max_length=32)] = b""
