"""An operator's orders to a cell: to whichever server can take them."""

from collections.abc import Callable, Mapping
from typing import Any

from replica_manager.admin.cell_view import connect_to_servers, find_hung
from replica_manager.admin.control_client import ControlClient
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ControlUnavailable, RequestRefused

TIMEOUT_S = 30.0
TOLD_EVERY = 100
"""Decisions between two lines of progress."""


def order(
    config: Config,
    method: str,
    *,
    hung: Mapping[int, ControlError] | None = None,
    timeout_s: float = TIMEOUT_S,
    **parameters: Any,
) -> Mapping[str, Any]:
    """Give an order to the first server that serves; `hung`: see `connect_to_servers`.

    Raises:
        RequestRefused: it had no effect, and why.
        ControlTimeout: it was taken, and nobody knows what came of it.
        ControlUnavailable: no server answers.
    """
    refusal: RequestRefused | None = None
    for _, client in connect_to_servers(config, timeout_s, hung):
        try:
            answer: Mapping[str, Any] = client.call(method, **parameters)
        except RequestRefused as error:
            if error.code != "not_ready":
                raise
            refusal = error
            continue
        return answer
    raise refusal or ControlUnavailable(f"no server of cell {config.cell.name} answers")


def resolve_all(config: Config, first: int, last: int, action: str, tell: Callable[[str], None]) -> list[int]:
    """Decide alike about every open request from `first` to `last`; return which these were.  Tells how far it is.

    From the last one down: while the first one waits no domain meets what is behind it.

    Raises:
        RequestRefused: none of them is open, or the cell can do without none; why is said of `first`.
        ControlTimeout, ControlUnavailable: as for `order`.
    """
    resolved: list[int] = []
    refusal: RequestRefused | None = None
    hung = find_hung(config)
    for sequence in range(last, first - 1, -1):
        if last - sequence and (last - sequence) % TOLD_EVERY == 0:
            tell(f"{len(resolved)} resolved, {sequence - first + 1} to go")
        try:
            order(config, "resolve", hung=hung, sequence=sequence, action=action)
        except RequestRefused as error:
            if error.code != "no_effect":
                raise
            refusal = error
        else:
            resolved.append(sequence)
    if refusal is not None and not resolved:
        raise refusal
    return sorted(resolved)


def send_command(config: Config, server: int, method: str, **parameters: Any) -> Mapping[str, Any]:
    """Give an order to one server.

    Raises:
        RequestRefused, ControlTimeout, ControlUnavailable: as for `order`.
    """
    with ControlClient(CellPaths.of(config).control_socket(server), TIMEOUT_S) as client:
        answer: Mapping[str, Any] = client.call(method, **parameters)
        return answer
