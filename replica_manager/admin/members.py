"""Queries several members of a cell at the same time, so that one that hangs does not delay the others."""

import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import partial
from typing import TypeVar

import msgspec

from agreement.identifiers import MemberId
from replica_manager.admin.connections import connect
from replica_manager.admin.control_client import ControlClient
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ControlTimeout, ControlUnavailable
from replica_manager.protocol.identifiers import member_name

ResultT = TypeVar("ResultT")
OnMissing = Callable[[MemberId, ControlError], None]
"""Receives each member that a result does not cover, and the reason."""


def ignore_missing(_member: MemberId, _error: ControlError) -> None:
    """The default `OnMissing`."""


def servers_of(config: Config) -> list[MemberId]:
    """Return the servers of the cell."""
    return [MemberId.server(one.id) for one in config.server]


def witnesses_of(config: Config) -> list[MemberId]:
    """Return the witnesses of the cell."""
    return [MemberId.witness(one.id) for one in config.witness]


def ask_members(
    config: Config, members: Iterable[MemberId], ask: Callable[[MemberId, ControlClient], ResultT], timeout_s: float
) -> dict[MemberId, ResultT | ControlError]:
    """Call `ask` with a connection to each member, in parallel. `timeout_s` applies to each response.

    `ask` checks the answers with `msgspec.convert`. A member whose answer fails that counts as one that has none.
    """

    def run(member: MemberId) -> ResultT:
        with connect(config, member, timeout_s) as client:
            try:
                return ask(member, client)
            except msgspec.ValidationError as error:
                raise ControlUnavailable(f"{member_name(member)} sent an invalid answer") from error

    return in_parallel(members, run)


def in_parallel(
    members: Iterable[MemberId], action: Callable[[MemberId], ResultT], limit_s: float | None = None
) -> dict[MemberId, ResultT | ControlError]:
    """Run `action` for each member, and return its result or the `ControlError` that it raised.

    An action that takes longer than `limit_s` is abandoned with `ControlTimeout`. The threads are daemons, because
    a name lookup has no timeout and must delay neither Ctrl-C nor the exit of the command.
    """
    futures = {member: start_thread(partial(action, member)) for member in members}
    deadline_s = None if limit_s is None else time.monotonic() + limit_s
    results: dict[MemberId, ResultT | ControlError] = {}
    for member, future in futures.items():
        try:
            results[member] = future.result(None if deadline_s is None else max(0.0, deadline_s - time.monotonic()))
        except ControlError as error:
            results[member] = error
        except TimeoutError:
            results[member] = ControlTimeout(f"{member_name(member)} did not respond in time")
    return results


def start_thread(action: Callable[[], ResultT]) -> Future[ResultT]:
    """Run `action` in a daemon thread."""
    future: Future[ResultT] = Future()

    def run() -> None:
        try:
            future.set_result(action())
        except Exception as error:  # noqa: BLE001  (raised again in the thread that waits)
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future
