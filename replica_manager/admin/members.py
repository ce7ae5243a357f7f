"""Queries several members of a cell at the same time, so that one that hangs does not delay the others."""

import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from functools import partial
from typing import NamedTuple

from agreement.identifiers import MemberId
from replica_manager.admin.connections import connect
from replica_manager.admin.control_client import ControlClient
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ControlTimeout
from replica_manager.protocol.control_methods import Call
from replica_manager.protocol.identifiers import member_name

Connector = Callable[[Config, MemberId, float], AbstractContextManager[ControlClient]]
OnMissing = Callable[[MemberId, ControlError], None]
"""Receives each member that a result does not cover, and the reason."""


def ignore_missing(_member: MemberId, _error: ControlError) -> None:
    """The default `OnMissing`."""


def servers_of(config: Config) -> list[MemberId]:
    """Return the servers of the cell."""
    return [MemberId.server(server.id) for server in config.server]


def witnesses_of(config: Config) -> list[MemberId]:
    """Return the witnesses of the cell."""
    return [MemberId.witness(witness.id) for witness in config.witness]


class Answers[ResultT](NamedTuple):
    """What the servers have answered. Each one that was asked is in exactly one of the mappings, by its id."""

    results: dict[int, ResultT]
    errors: dict[int, ControlError]


def ask_all[ResultT](
    config: Config,
    ask: Call[ResultT] | Callable[[int, ControlClient], ResultT],
    servers: Iterable[int] | None = None,
    *,
    timeout_s: float,
    limit_s: float | None = None,
    connector: Connector | None = None,
) -> Answers[ResultT]:
    """Ask the servers in parallel. One that is silent, refuses or sends an invalid answer only adds an error.

    Args:
        ask: the call for every server, or a function that receives a server's id and a connection to it.
        servers: the default is all servers in the cell file.
        timeout_s: for connecting, and for each response.
        limit_s: for all calls to one server together. Set it if a server may lie, and answer slowly on purpose.
        connector: takes the place of `connect`.
    """

    def ask_one(member: MemberId, client: ControlClient) -> ResultT:
        return client.call(ask) if isinstance(ask, Call) else ask(member.number, client)

    members = servers_of(config) if servers is None else map(MemberId.server, servers)
    outcomes = ask_members(config, members, ask_one, timeout_s, limit_s, connector).items()
    return Answers(
        {member.number: outcome for member, outcome in outcomes if not isinstance(outcome, ControlError)},
        {member.number: outcome for member, outcome in outcomes if isinstance(outcome, ControlError)},
    )


def ask_members[ResultT](
    config: Config,
    members: Iterable[MemberId],
    ask: Callable[[MemberId, ControlClient], ResultT],
    timeout_s: float,
    limit_s: float | None = None,
    connector: Connector | None = None,
) -> dict[MemberId, ResultT | ControlError]:
    """Like `ask_all`, for a question to witnesses too."""

    def run(member: MemberId) -> ResultT:
        with (connector or connect)(config, member, timeout_s) as client:
            return ask(member, client)

    return in_parallel(members, run, limit_s)


def in_parallel[ResultT](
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


def start_thread[ResultT](action: Callable[[], ResultT]) -> Future[ResultT]:
    """Run `action` in a daemon thread."""
    future: Future[ResultT] = Future()

    def run() -> None:
        try:
            future.set_result(action())
        except Exception as error:  # noqa: BLE001  (raised again in the thread that waits)
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future
