"""The methods of the control socket and the management port, each with its parameters, result and access rule.

A member serves a method with `Control.retire.served_by(handler)`, and a command calls it with
`client.call(Control.retire(domain="s0.g1"))`. mypy checks both against the declaration, and each end validates what
it receives.
"""

import inspect
import typing
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import cached_property
from typing import Annotated, Any, Concatenate, Literal, Protocol

import msgspec
from msgspec import Meta

from replica_manager.protocol import applying, following
from replica_manager.protocol import control_results as results
from replica_manager.protocol.archiving import Digest, Holdings, Position, Timeline
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_results import Document, Number
from replica_manager.protocol.control_roles import ADMIN, FOLLOWER, LOCAL, MEMBER, VIEWER, Audit, Rule
from replica_manager.protocol.drills import DrillOrder
from replica_manager.protocol.status import Record, Status

Handler = Callable[[dict[str, Any]], Any]
"""Takes a request's parameters as JSON. Returns the result, an awaitable of it, or an async iterator for a stream."""
RULES: dict[str, Rule] = {}
"""The access rule of each method of `Control`, by name."""


class Call[ResultT_co]:
    """A method with its arguments, ready to be sent."""

    def __init__(self, name: str, parameters: dict[str, Any], result_type: Any) -> None:
        self.name, self.parameters, self._result_type = name, parameters, result_type

    def read(self, answer: object) -> Any:
        """Return the result, or an item of the stream, in its declared type. Raises `msgspec.ValidationError`."""
        if self._result_type is Status:
            return Status.parse(answer)
        result = msgspec.convert(answer, self._result_type)
        if isinstance(answer, dict) and isinstance(result, dict):
            return answer | result  # A command may print it, with the keys of a newer release.
        return result


class Method[**ParametersP, ResultT]:
    """One declared method. Calling it returns a `Call`."""

    def __init__(self, name: str, declaration: Callable[..., object], *, is_strict: bool) -> None:
        self.name, self._declaration, self._is_strict = name, declaration, is_strict

    def __call__(self, *whole: ParametersP.args, **named: ParametersP.kwargs) -> Call[ResultT]:
        parameters = msgspec.to_builtins(whole[0], builtin_types=(bytes,)) if whole else named
        result_type = self._types["return"]
        is_stream = typing.get_origin(result_type) is AsyncIterator
        return Call(self.name, parameters, typing.get_args(result_type)[0] if is_stream else result_type)

    def served_by(self, handler: Callable[ParametersP, ResultT | Awaitable[ResultT]]) -> dict[str, Handler]:
        """Return the entry for a member's table of handlers. `handler` may raise `RequestRefused`."""

        async def handle(parameters: dict[str, Any]) -> Any:
            checked = checked_parameters(parameters, self._whole_type or self._named_type, self.name)
            whole, named = ([checked], {}) if self._whole_type else ([], msgspec.structs.asdict(checked))
            result = typing.cast(Callable[..., Any], handler)(*whole, **named)
            result = await result if inspect.isawaitable(result) else result
            return result.document if isinstance(result, Record) else result

        return {self.name: handle}

    @cached_property
    def _types(self) -> dict[str, Any]:
        return typing.get_type_hints(self._declaration, include_extras=True)

    @cached_property
    def _parameters(self) -> list[inspect.Parameter]:
        return list(inspect.signature(self._declaration).parameters.values())[1:]

    @cached_property
    def _whole_type(self) -> Any:
        """The struct that holds all parameters, if the declaration has one."""
        names = [parameter.name for parameter in self._parameters if parameter.kind is parameter.POSITIONAL_ONLY]
        return self._types[names[0]] if names else None

    @cached_property
    def _named_type(self) -> type[msgspec.Struct]:
        fields = [
            (field.name, self._types[field.name], msgspec.NODEFAULT if field.default is field.empty else field.default)
            for field in self._parameters
        ]
        return msgspec.defstruct(self.name, fields, kw_only=True, forbid_unknown_fields=self._is_strict)


def checked_parameters[ResultT](parameters: object, kind: type[ResultT], context: str) -> ResultT:
    """Return the parameters of a request as a `kind`. Raises `RequestRefused`, whose message starts with `context`."""
    try:
        return msgspec.convert(parameters, kind, str_keys=True)
    except msgspec.ValidationError as error:
        raise RequestRefused("bad_request", f"{context}: {error}") from error


class _Declare(Protocol):
    def __call__[ResultT, **ParametersP](
        self, declaration: Callable[Concatenate[Any, ParametersP], ResultT], /
    ) -> Method[ParametersP, ResultT]: ...


def method(
    role: str = ADMIN,
    recorded: tuple[str, ...] = (),
    audit: Audit = "always",
    *,
    is_for_peers: bool = False,
    is_for_follower: bool = False,
    is_strict: bool = False,
) -> _Declare:
    """Declare a method with a `Rule`. With `is_strict`, a parameter that is not declared is refused."""

    def declare(declaration: Callable[..., Any]) -> Method[Any, Any]:
        RULES[declaration.__name__] = Rule(role, recorded, audit, is_for_peers, is_for_follower)
        return Method(declaration.__name__, declaration, is_strict=is_strict)

    return declare


def form_of(name: str) -> _Declare:
    """Declare other types for the method `name`, which depend on the mode or on a parameter. Its rule applies."""
    return lambda declaration: Method(name, declaration, is_strict=False)


def rule_of(method: str) -> Rule:
    """Return the rule of a method. One that is not declared needs `admin`, and is recorded without its parameters."""
    return RULES.get(method, Rule())


def is_allowed(role: str, method: str) -> bool:
    """Return whether a caller with `role` may call `method`."""
    if role == FOLLOWER:
        return rule_of(method).is_for_follower
    needed = rule_of(method).role
    return role in (LOCAL, needed) or (role == ADMIN and needed != LOCAL)


EVENTS_AT_ONCE_MAX = 1000
EventCount = Annotated[int, Meta(ge=1, le=EVENTS_AT_ONCE_MAX)]
SequenceNumber = Annotated[int, Meta(ge=1, le=2**62)]
ImageName = Annotated[str, Meta(min_length=1, max_length=200)]
Resolution = Literal["skip", "retry"]
OutboxAction = Literal["list", "retry", "delete"]
PauseId = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9]{1,64}\Z")]


class Control(Protocol):
    """The declarations. The parameters are the keys of `params`; a positional one is a struct that has all of them."""

    # -- every member ------------------------------------------------------------------------------------------

    @method(VIEWER, audit="remote", is_for_follower=True)
    def status(self) -> Status: ...

    @method(VIEWER, audit="remote", is_strict=True)
    def events(
        self, *, since_id: int = -1, limit: EventCount = 100, kinds: Sequence[str] | None = None, follow: bool = False
    ) -> object:
        """List the events after `since_id`, or the newest if it is negative. The caller validates each by itself."""

    @form_of("events")
    def follow_events(
        self, *, since_id: int, limit: EventCount, kinds: Sequence[str] | None, follow: Literal[True]
    ) -> AsyncIterator[object]:
        """Stream those events, and then every new one."""

    @method(VIEWER, audit="remote")
    def read_log(self, *, name: str, offset: int = 0) -> results.LogPiece | None:
        """Read `events`, `audit` or `audit_head`, if it exists. A negative offset counts from the end."""

    @method(ADMIN, ("dry_run",))
    def reload(self, *, dry_run: bool = False) -> results.Reloaded: ...

    # These four carry only documents that an authority has signed, and the member verifies them.
    @method(MEMBER, audit="remote")
    def certificates(self) -> results.Certificates: ...

    @method(MEMBER, audit="remote")
    def revocations(self, *, known: Sequence[str] = ()) -> results.Revocations: ...

    @method(MEMBER)
    def install_certificate(self, *, certificate: str, authority: str) -> Document: ...

    @method(MEMBER, ("holder",))
    def install_revocation(self, *, revocation: str, holder: str = "") -> Document: ...

    # -- servers of every mode ---------------------------------------------------------------------------------

    @method(ADMIN, ("reason",))
    def stop(self, *, reason: str = "") -> Document | None: ...

    @method(VIEWER, ("sequence",), "hourly")
    def explain(self, *, sequence: SequenceNumber) -> Document: ...

    @method(ADMIN, ("sequence", "action", "accepts_loss"))
    def resolve(self, *, sequence: SequenceNumber, action: Resolution, accepts_loss: bool = False) -> Document: ...

    @method(ADMIN, ("kind", "image"))
    def recover(self, *, kind: Literal["lightweight", "resilient"] = "lightweight") -> results.Started: ...

    @method(ADMIN)
    def accept_clock(self) -> results.ClockAccepted: ...

    @method(ADMIN)
    def acknowledge(self) -> results.Acknowledged: ...

    @method(VIEWER, audit="remote")
    def set_aside(self) -> results.SetAsideFiles: ...

    @method(ADMIN, ("paths", "force"))
    def prune(self, *, paths: Sequence[str] = (), force: bool = False) -> results.Pruned: ...

    @method(VIEWER, audit="remote")
    def image(self, *, wanted: str) -> str:
        """Return the `NAME-DIGEST` of the image that the server would boot for `wanted`."""

    @method(VIEWER, audit="remote")
    def approvals(self) -> dict[str, bytes]:
        """Return the approval files by name."""

    @method(ADMIN, ("content",))
    def add_approval(self, *, content: str) -> str:
        """Store an approval or a revocation if the cell's key has signed it. Return the file's name."""

    @method(ADMIN)
    def scrub(self) -> Status:
        """Begin a scrub. The result has only the fields about scrubs, as has that of `note_checkpoint`."""

    @method(ADMIN)
    def check_disks(self) -> dict[str, tuple[str, str]]:
        """Return the state and the text of a `ScrubReport` for each of the server's domains."""

    @method(ADMIN)
    def note_checkpoint(self) -> Status: ...

    @method(ADMIN, ("id",))
    def pause(self) -> AsyncIterator[results.Paused]: ...

    @method(ADMIN, ("id",))
    def keep_pause(self, *, id: PauseId) -> Document: ...

    @method(ADMIN, ("id",))
    def drain_pause(self) -> Document: ...

    @method(ADMIN, ("id",))
    def end_pause(self, *, id: str | None = None) -> results.PauseEnded: ...

    # -- backups and the archive -------------------------------------------------------------------------------

    @method(ADMIN, is_for_peers=True)
    def note_backup(self) -> Document: ...

    @method(ADMIN, is_for_peers=True)
    def note_restore_test(self) -> Document: ...

    @method(ADMIN, audit="hourly", is_for_peers=True)
    def archive(self) -> Holdings: ...

    @method(ADMIN, ("timeline",), is_for_peers=True)
    def archive_begin(self, *, timeline: Timeline, former: Timeline) -> Document: ...

    @method(ADMIN, audit="hourly", is_for_peers=True)
    def archive_read(
        self, *, timeline: Timeline, after: Position, through: Position, run: str | None = None
    ) -> AsyncIterator[bytes]:
        """Stream a segment. With `run`, this is refused if the server has restarted, as is `archive_pushed`."""

    @method(ADMIN, audit="hourly", is_for_peers=True)
    def archive_pushed(
        self,
        *,
        timeline: Timeline,
        through: Position,
        age_s: float,
        has_gap: bool,
        chain: Digest = "",
        run: str | None = None,
    ) -> Document: ...

    # -- the primary of a standby ------------------------------------------------------------------------------

    @method(ADMIN, ("name",))
    def follow_attach(self, *, history: Digest, name: following.Text = "") -> str:
        """Keep updates for a standby. Return the server's run."""

    @method(ADMIN, ("name",))
    def follow_detach(self, *, history: Digest, name: following.Text = "") -> None: ...

    @method(ADMIN, ("name",))
    def follow_resume(self, *, history: Digest, name: following.Text = "") -> int: ...

    @method(ADMIN, audit="hourly")
    def follow_creating(self, *, history: Digest, is_creating: bool = False) -> None: ...

    @method(ADMIN, audit="hourly", is_for_follower=True)
    def follow_retire(self, *, history: Digest, drains: bool = False, name: following.Text = "") -> int:
        """Refuse clients until `follow_resume`. Return the server's position."""

    @method(ADMIN, audit="hourly", is_for_follower=True)
    def follow_check(self, question: following.Question, /) -> following.Standing: ...

    @method(ADMIN, audit="hourly", is_for_follower=True)
    def follow_poll(self, question: following.Question, /) -> following.Offer: ...

    @method(ADMIN, audit="hourly", is_for_follower=True)
    def follow_report(self, progress: following.Progress, /) -> None: ...

    @method(ADMIN, audit="hourly", is_for_follower=True)
    def follow_assure(self, assurance: following.Assurance, /) -> None: ...

    # -- only in the modes with a cell state -------------------------------------------------------------------

    @method(ADMIN, ("domain",))
    def activate(self, *, domain: str) -> Document: ...

    @method(ADMIN, ("domain", "reason"))
    def retire(self, *, domain: str, reason: str = "") -> Document: ...

    @method(ADMIN)
    def leave(self) -> Document: ...

    @method(ADMIN, ("images",))
    def roll(self, *, images: dict[int, ImageName]) -> results.Started: ...

    @method(ADMIN, ("reason",))
    def halt_roll(self, *, reason: str = "") -> results.Started: ...

    @method(ADMIN, ("image", "dry_run"))
    def reject_image(self, *, image: ImageName, dry_run: bool = False) -> results.Rejection: ...

    @method(ADMIN)
    def checkpoint(self) -> results.Digests: ...

    @method(LOCAL, ("path",))
    def export(self, *, path: str, overwrite: bool = False) -> AsyncIterator[Document]: ...

    @method(ADMIN)
    def send_state(self) -> AsyncIterator[Document]: ...

    @method(VIEWER, audit="hourly")
    def disputes(self) -> list[Document]: ...

    @method(VIEWER, ("sequence",), "hourly")
    def dispute(self, *, sequence: int, block: Annotated[int, Meta(ge=0, lt=2**32)] = 0) -> Document: ...

    @method(ADMIN, ("name",), is_strict=True)
    def run_command(self, *, name: str, arguments: Sequence[str] = (), input: str = "") -> results.CommandResult: ...

    # Even the list needs `admin`: a subject or a webhook's URL may hold a secret.
    @method(ADMIN, ("action", "ids"), is_strict=True)
    def outbox(self, *, action: OutboxAction, ids: Sequence[str] = ()) -> Document: ...

    @method(ADMIN, ("quota_bytes",), is_strict=True)
    def quota(self, *, quota_bytes: Annotated[int, Meta(ge=0)]) -> dict[str, int]: ...

    # A viewer could list all files with it.
    @method(ADMIN, audit="hourly", is_strict=True)
    def search_name(self, *, inode: int, directory: int, cookie: int) -> results.NameFound: ...

    @method(ADMIN)
    def allow_writes(self) -> results.WritesAllowed: ...

    @method(ADMIN)
    def order_restart(self) -> results.RestartOrdered: ...

    @method(VIEWER, audit="remote")
    def drill_check(self, order: DrillOrder, /) -> Document: ...

    @method(ADMIN, ("id", "kind", "domain"))
    def drill(self, order: DrillOrder, /) -> AsyncIterator[Document]: ...

    @method(ADMIN, ("id", "kind", "domain"))
    def drill_begin(self, order: DrillOrder, /) -> Document: ...

    @method(ADMIN, ("fault", "domain"))
    def inject(self, command: Document, /) -> Document:
        """Cause a fault. `server.control.fault_commands` has the commands; a server loads it only for tests."""

    # -- only in a standby of the default mode -----------------------------------------------------------------

    @method(ADMIN, audit="hourly", is_for_follower=True)
    def applier(self) -> applying.Progress: ...

    @method(ADMIN, audit="hourly", is_for_follower=True)
    def applier_upload(self, piece: applying.Piece, /) -> Document: ...

    @method(ADMIN, audit="hourly", is_for_follower=True)
    def applier_append(self, append: applying.Append, /) -> applying.Progress: ...

    @method(ADMIN, audit="hourly", is_for_follower=True)
    def applier_read(self, *, after: int) -> AsyncIterator[bytes]: ...

    @method(ADMIN)
    def applier_seal(self) -> applying.Progress: ...

    @method(ADMIN)
    def applier_promote(self, *, cut: applying.Cut) -> Document: ...

    # -- only with `pbft` and `rebft`; see `server.byzantine.control` ------------------------------------------

    @form_of("explain")
    def explain_operation(self, *, sequence: Number) -> results.Explanation: ...

    @form_of("recover")
    def replace_domain(self, *, image: str = "") -> Status: ...

    @method(VIEWER, audit="remote", is_for_follower=True)
    def copied(self) -> results.CopiedPoint | None: ...

    @method(VIEWER, audit="remote", is_for_follower=True)
    def handover(self, *, epoch: Number, signed: bool = False) -> bytes: ...

    @method(ADMIN)
    def new_key(self) -> Annotated[bytes, Meta(min_length=32, max_length=32)]: ...

    @method(ADMIN, ("away",))
    def note_host_recovery(
        self,
        *,
        exposure_s: Annotated[float, Meta(ge=0, le=1e12)],
        is_window: bool,
        key_limits: dict[str, int],
        away: Annotated[int, Meta(ge=0, le=255)] | None = None,
    ) -> None:
        """Note for how long some host has not been reinstalled, the `key_limits`, and whose turn has begun."""

    @method(ADMIN)
    def show_tpm(self, *, pcrs: results.Pcrs, nonce: Annotated[bytes, Meta(max_length=32)]) -> results.TpmProof:
        """With `minbft` and `reminbft`: quote these PCRs, so that the operator can enrol the TPM again."""

    @method(ADMIN)
    def submit(self, *, request: bytes) -> Document: ...

    @method(ADMIN, audit="hourly")
    def result(self, *, request: bytes) -> tuple[int, bytes] | None:
        """Return an `Outcome` and the reply. That type is not named here, because a witness must not load it."""

    @method(ADMIN, audit="hourly")
    def offer(self, *, number: Number) -> results.Offer | None: ...

    @method(ADMIN, audit="hourly")
    def part(self, *, number: Number, index: Number | None = None) -> AsyncIterator[bytes]: ...

    @method(ADMIN)
    def judge_states(self, *, domain: str, point: Number, digests: Sequence[tuple[int, str]]) -> bool: ...

    @method(ADMIN, audit="hourly")
    def standing(self) -> results.Standing: ...

    @method(ADMIN, ("slot",))
    def take_unordered(self, *, request: bytes, slot: Number) -> Document: ...
