"""`spare status`, `spare topology`, `spare replicas`."""

import contextlib
import sys
import time
from typing import Any

import click
lazy from rich.live import Live

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, all_option, config_option, output_option
from replica_manager.cli.output import console, inert, print_json
from replica_manager.cli.streams import allow_controls, end_with_reader, stop_heartbeat
lazy from replica_manager.admin.cell_view import CellView, look
lazy from replica_manager.cli.views import (
    domain_table,
    status_document,
    status_tables,
    topology_document,
    topology_tree,
)
lazy from replica_manager.deploy.hosts.front.status import FrontStatus, look_at_front
lazy from replica_manager.deploy.machine.mode_change import require_compatible_mode

REDRAW_S = 2.0
_FRONT_CODES = {
    "serving": ExitCode.OK,
    "degraded": ExitCode.DEGRADED,
    "not_serving": ExitCode.NOT_SERVING,
    "unknown": ExitCode.TIMEOUT,
}
INTERVAL = click.FloatRange(min=0.1)


@click.command()
@config_option
@output_option
@all_option
@click.option(
    "-w",
    "--watch",
    type=INTERVAL,
    is_flag=False,
    flag_value=REDRAW_S,
    help=f"Refresh the display at this interval in seconds ({REDRAW_S:g} if no value is given).",
)
@click.pass_obj
def status(settings: Settings, output: str, watch: float | None, is_all: bool = False) -> int:
    """Show the health of the cell, its members and domains.

    Exit codes: 0 serving or standby, 3 degraded but serving, 4 not serving, 5 unknown or no answer in time.
    They include the front.
    """
    config = settings.load()
    require_compatible_mode(config)
    if watch is None:
        view = look(config)
        front = _show_status(view, output, is_all, indent=2)
        code = _exit_code(view)
        # The front of a standby is not ready until the promotion.
        has_clients = code in (ExitCode.OK, ExitCode.DEGRADED) and view.shown_state != "standby"
        return max(code, _FRONT_CODES[front.state]) if front and has_clients else code
    stop_heartbeat()
    with contextlib.suppress(KeyboardInterrupt):  # the normal way to stop --watch
        _redraw(lambda: look(config), output, watch, is_all)
    return ExitCode.OK


@click.command()
@config_option
@output_option
@all_option
@click.pass_obj
def topology(settings: Settings, output: str, is_all: bool = False) -> int:
    """Show servers, addresses, storage, domains and witnesses.

    Addresses and images are those in the cell file, even if it has not been deployed yet.
    """
    view = look(settings.load())
    if output == "json":
        print_json(topology_document(view))
    else:
        console().print(topology_tree(view, is_all=is_all))
    return ExitCode.OK


@click.command()
@config_option
@output_option
@all_option
@click.pass_obj
def replicas(settings: Settings, output: str, is_all: bool = False) -> int:
    """Show the role, progress and resource use of each domain."""
    view = look(settings.load())
    if output == "json":
        print_json({"domains": [domain.document for domain in view.domains()]})
    elif view.answers:
        console().print(domain_table(view, is_all=is_all))
    if not view.answers:
        for line in (f"no server of cell {view.config.cell.name} answers", *view.unreachable_lines()):
            click.echo(inert(line), err=True)
    return _exit_code(view)


def _show_status(view: CellView, output: str, is_all: bool, *, indent: int | None) -> FrontStatus | None:
    """Print the status, and return that of the front."""
    front = _front(view)
    if output == "json":
        print_json({**status_document(view), **({"front": front.document()} if front else {})}, indent=indent)
    else:
        console().print(_tables(view, front, is_all))
    return front


def _tables(view: CellView, front: FrontStatus | None, is_all: bool) -> Any:
    return status_tables(view, is_all=is_all, front_lines=front.lines() if front else ())


def _front(view: CellView) -> FrontStatus | None:
    if not view.config.front.is_enabled:
        return None
    return look_at_front(view.config)


def _redraw(take: Any, output: str, interval_s: float, is_all: bool) -> None:
    """Show the status repeatedly. On a terminal, redraw it in place; otherwise append each report."""
    if output == "json" or not sys.stdout.isatty():
        end_with_reader()
        while True:
            _show_status(take(), output, is_all, indent=None)
            sys.stdout.flush()
            time.sleep(interval_s)

    def tables() -> Any:
        return _tables(view := take(), _front(view), is_all)

    allow_controls()
    with Live(tables(), console=console(), auto_refresh=False, screen=True) as live:
        while True:
            live.update(tables(), refresh=True)
            time.sleep(interval_s)


def _exit_code(view: CellView) -> ExitCode:
    if view.is_timeout or view.state == "unknown":
        return ExitCode.TIMEOUT
    codes = {"serving": ExitCode.OK, "standby": ExitCode.OK, "degraded": ExitCode.DEGRADED}
    return codes.get(view.shown_state, ExitCode.NOT_SERVING)
