"""Makes a server on another host leave the cell, and waits for one to come back."""

import time

from replica_manager.admin.cell_view import CellView, look_at_servers
from replica_manager.admin.commands import send_command
from replica_manager.config.schema import Config
from replica_manager.protocol.applying import STANDBY
from replica_manager.protocol.control_errors import ControlTimeout, ControlUnavailable, RequestRefused
from replica_manager.protocol.control_methods import Control
from replica_manager.protocol.health import SERVES
from replica_manager.protocol.status import NO_STATUS
from replica_manager.records.processes import Reporter
from replica_manager.system.processes import wait_for

POLL_S = 0.3
LEAVE_S = 60.0
"""Time for the departure to be agreed and for the process to exit."""


def leave_from_afar(config: Config, server: int, report: Reporter, limit_s: float = LEAVE_S) -> None:
    """Make `server` leave the cell, and wait until another server confirms it and `server` no longer responds.

    Raises:
        ControlError: the server cannot be reached, or cannot leave now.
        ControlTimeout: the departure was not confirmed in time.
    """
    try:
        send_command(config, server, Control.leave())
    except ControlUnavailable:
        if not _has_left(look_at_servers(config), server):
            raise
        report(f"server {server} does not respond and is already out of the cell; it rejoins when it starts")
        return
    report(f"server {server} is leaving")
    wait_until_left(config, server, limit_s)


def wait_until_left(config: Config, server: int, limit_s: float = LEAVE_S) -> None:
    """Wait until the cell goes on without `server`. That its process has ended does not show this: it may have crashed.

    Raises:
        ControlTimeout: no other server confirms it in time.
    """
    if not wait_for(lambda: _has_left(look_at_servers(config), server), limit_s, POLL_S):
        message = f"no other server has confirmed within {limit_s:g} s that server {server} has left"
        raise ControlTimeout(message, "see `spare status`")


def wait_until_joined(config: Config, server: int, report: Reporter, limit_s: float) -> None:
    """Wait until `server` serves, or is part of a standby.

    Raises:
        ControlTimeout: it does not serve in time.
        RequestRefused: as for `is_confirmed_to_serve`.
    """
    deadline_s, shown = time.monotonic() + limit_s, ""
    while not is_confirmed_to_serve(view := look_at_servers(config), server):
        if (state := view.state_of(server)) != shown:
            report(f"server {server}: {state}")
            shown = state
        if time.monotonic() > deadline_s:
            raise ControlTimeout(f"server {server} is not serving after {limit_s:g} s: {state}", "see `spare events`")
        time.sleep(POLL_S)


def is_confirmed_to_serve(view: CellView, server: int) -> bool:
    """Return whether `server` serves, or is part of a standby.

    Raises:
        RequestRefused: it cannot until the operator has run another command.
    """
    if view.answers.get(server, NO_STATUS).needs_key:
        message = f"server {server} is running, but has no key that it may vote with"
        hint = f"`spare keys refresh s{server}` gives it one; for a new member, run `spare cell reconfigure`"
        raise RequestRefused("not_ready", message, hint)
    if not view.verdict:
        _require_role(view, server)
    return view.state_of(server) in (*SERVES, STANDBY)


def _require_role(view: CellView, server: int) -> None:
    """Raise `RequestRefused` if waiting is pointless, because the server cannot take its role in a standby pair."""
    state, start = view.state_of(server), f"server {server} is running, but"
    if state == STANDBY and view.state in SERVES:
        hint = "repeat `spare standby promote` in the former primary's directory"
        raise RequestRefused("not_ready", f"{start} has missed the promotion", hint)
    if state == "learning" and view.is_standby:
        hint = "detach the standby, and create it again"
        raise RequestRefused("not_ready", f"{start} has no state, and a standby cannot send it one", hint)
    if view.answers.get(server, NO_STATUS).is_retired:
        raise RequestRefused("not_ready", f"{start} a promotion has stopped this cell", "see `spare status`")


def _has_left(view: CellView, server: int) -> bool:
    """Only a server in a quorum can confirm it. If the leader leaves, that is after the next election."""
    is_out = any(row.server == server and not row.live for row in view.newest.servers)
    return is_out and server not in view.answers
