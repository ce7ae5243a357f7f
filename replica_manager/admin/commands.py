"""Sends operator commands to a cell, either to any server that is ready or to one particular server."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from agreement.identifiers import MemberId
from replica_manager.admin.cell_view import connect_to_servers, find_hung
from replica_manager.admin.connections import connect
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ControlUnavailable, RequestRefused
from replica_manager.protocol.control_methods import Call, Control, Resolution
from replica_manager.protocol.control_results import Document
from replica_manager.protocol.reasons import NOT_OPEN, display_reason

TIMEOUT_S = 30.0
REQUEST_LIMIT_S = 120.0
"""For a command that the service executes, and that may have to wait for a slow request."""
TOLD_EVERY = 100
"""`resolve_all` reports its progress after this many requests."""

Confirm = Callable[[Sequence[str]], bool]
"""Shows the steps of a plan, and returns whether to execute it."""


class UnknownDomain(ControlError):
    """Raised when no server reports the domain that a command names."""


class Interrupted(ControlUnavailable):
    """Raised when the cell stops while a command waits for the end of its work."""


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The state digests of all domains at one log position."""

    point: int
    """The snapshot position: the checkpoint entry's sequence number. The states include all earlier entries."""
    digests: Mapping[str, str]
    """The hexadecimal state digest, by domain id."""
    missing: Mapping[int, str] = field(default_factory=dict)
    """The servers that have sent fewer digests than they should have domains, each with the reason."""
    lost: Mapping[str, str] = field(default_factory=dict)
    """The domains that ran at the start, but have failed or have sent no digest, each with the reason."""

    @property
    def is_equal(self) -> bool:
        """Whether there is at least one digest and all digests are equal."""
        return len(set(self.digests.values())) == 1


def order[ResultT](
    config: Config,
    method: Call[ResultT],
    *,
    hung: Mapping[int, ControlError] | None = None,
    timeout_s: float = TIMEOUT_S,
) -> ResultT:
    """Send a command to the first server that is ready for it, and return the result.

    For `hung`, see `connect_to_servers`.

    Raises:
        RequestRefused: the command had no effect; the error has the reason.
        ControlTimeout: the server did not respond in time. The command may still take effect.
        ControlUnavailable: no server responds.
    """
    refusal: RequestRefused | None = None
    for _, client in connect_to_servers(config, timeout_s, hung):
        try:
            return client.call(method)
        except RequestRefused as error:
            if error.code != "not_ready":
                raise
            refusal = error
    raise refusal or ControlUnavailable(f"no server of cell {config.cell.name} responds")


def resolution(sequence: int, action: Resolution, *, accepts_loss: bool) -> Call[Document]:
    """Return the call that resolves a request. It has `accepts_loss` only if that is set, for servers of 0.5.0."""
    if accepts_loss:
        return Control.resolve(sequence=sequence, action=action, accepts_loss=True)
    return Control.resolve(sequence=sequence, action=action)


def resolve_all(
    config: Config,
    first: int,
    last: int,
    action: Resolution,
    tell: Callable[[str], None],
    *,
    accepts_loss: bool = False,
) -> list[int]:
    """Apply `action` to every open request from `first` to `last`, and return the resolved sequence numbers.

    Requests are resolved in descending order. As long as the first one blocks execution, no domain can reach a later
    one that is still unresolved. `tell` receives progress lines.

    Raises:
        RequestRefused: no request was resolved, because none is open or the cell cannot skip any. The error has the
            reason for `first`.
        ControlError: some were resolved, but others stay open.
        ControlTimeout, ControlUnavailable: as for `order`.
    """
    resolved: list[int] = []
    still_open: list[RequestRefused] = []
    refusal: RequestRefused | None = None
    hung = find_hung(config)
    for sequence in range(last, first - 1, -1):
        if last - sequence and (last - sequence) % TOLD_EVERY == 0:
            tell(f"{len(resolved)} resolved, {sequence - first + 1} to go")
        try:
            order(config, resolution(sequence, action, accepts_loss=accepts_loss), hung=hung)
        except RequestRefused as error:
            if error.code != "no_effect":
                raise
            refusal = error
            if not str(error).endswith(display_reason(NOT_OPEN)):
                still_open.append(error)
        else:
            resolved.append(sequence)
    if refusal is not None and not resolved:
        raise refusal
    if still_open:
        message = f"{action} was applied to {len(resolved)} of the requests, but refused for {len(still_open)}"
        raise ControlError(f"{message}; {still_open[-1]}", still_open[-1].hint)
    return sorted(resolved)


def send_command[ResultT](config: Config, server: int, method: Call[ResultT], **parameters: Any) -> ResultT:
    """Send a command to one particular server, and return the result.

    Raises:
        RequestRefused, ControlTimeout, ControlUnavailable: as for `order`.
    """
    with connect(config, MemberId.server(server), TIMEOUT_S) as client:
        return client.call(method, **parameters)
