"""`spare deploy` and `spare undeploy`, and the options of all commands that reach hosts through Ansible."""

import functools
import json
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, plan_options, require_servers
from replica_manager.cli.streams import stop_heartbeat
from replica_manager.cli.terminal import Terminal, exit_code
lazy from replica_manager.config.schema import Config
lazy from replica_manager.deploy.hosts import controller
lazy from replica_manager.deploy.interface import Options

_FILE = click.Path(path_type=Path, exists=True, dir_okay=False)
_LOGIN_OPTIONS = (
    click.option("--ssh-user", default="", metavar="USER", help="Log in as root, or as a user who may use sudo."),
    click.option("--ssh-config", type=_FILE, help="SSH configuration file.  [default: ~/.ssh/config]"),
    click.option("--ask-sudo-password", "asks_sudo_password", is_flag=True, help="Prompt for the sudo password."),
)
_HOST_OPTIONS = (
    click.option(
        "--package", type=_FILE, help="SPARE's Debian package.  [default: the newest in dist/ or next to the cell file]"
    ),
    click.option(
        "--images",
        type=click.Path(path_type=Path, file_okay=False),
        help="Image catalog to copy.  [default: image_dir]",
    ),
    *_LOGIN_OPTIONS,
    click.option(
        "--wait", "wait_s", type=click.IntRange(min=1), help="Seconds to wait at each step.  [default: twice boot_ms]"
    ),
)


def host_options(function: Callable[..., int], offered: Sequence[Any] = _HOST_OPTIONS) -> Callable[..., int]:
    """Add the options for reaching hosts and deploying to them, and pass them to the command as `options`."""

    @functools.wraps(function)
    def collect(*arguments: Any, **values: Any) -> int:
        if values["asks_sudo_password"]:
            stop_heartbeat()  # Ansible prompts on the terminal, and does not say when it has the answer
        names = ("package", "images", "ssh_user", "ssh_config", "asks_sudo_password")
        own = {name: values.pop(name) for name in names if name in values}
        options = Options(**own, timeout_s=values.pop("wait_s", None) or 0)
        return function(*arguments, options=options, **values)

    return functools.reduce(lambda command, option: option(command), reversed(offered), collect)


def install_options(function: Callable[..., int]) -> Callable[..., int]:
    """Like `host_options`, for a command whose `--wait` has another meaning."""
    return host_options(function, _HOST_OPTIONS[:-1])


def login_options(function: Callable[..., int]) -> Callable[..., int]:
    """Like `host_options`, for a command that installs nothing."""
    return host_options(function, _LOGIN_OPTIONS)


def restart_options(function: Callable[..., int]) -> Callable[..., int]:
    """Add --without and --accept-loss."""
    without = click.option(
        "--without",
        type=int,
        multiple=True,
        metavar="SERVER",
        help=(
            "On one machine: restart without this lost server, even if no majority remains. The server must not be "
            "running anywhere. Writes that only it has are lost. May be repeated."
        ),
    )
    accept_loss = click.option(
        "--accept-loss", is_flag=True, help="On one machine: restart even if the logs may lack acknowledged writes."
    )
    return without(accept_loss(function))


def require_restart_options(config: Config, without: tuple[int, ...], *, fresh: bool, accept_loss: bool) -> None:
    """Reject invalid or conflicting restart options."""
    if fresh and (without or accept_loss):
        raise click.UsageError("--fresh replaces the state, so it cannot be combined with --without or --accept-loss")
    require_servers(config, without, "--without")
    if len(set(without)) == len(config.server):
        raise click.BadParameter("at least one server must remain", param_hint="--without")


@click.command()
@click.option("--stop", is_flag=True, help="Stop the cell, and keep its state.")
@click.option("--fresh", is_flag=True, help="Start the cell empty, and set its former state aside.")
@restart_options
@click.option("--role-step", type=click.Choice(["layout", "plan", "finish", "record"]), hidden=True)
@host_options
@config_option
@plan_options
@click.pass_obj
def deploy(
    settings: Settings,
    options: Options,
    stop: bool,
    fresh: bool,
    role_step: str | None,
    yes: bool,
    dry_run: bool,
    without: tuple[int, ...] = (),
    accept_loss: bool = False,
) -> int:
    """Start the cell, or apply its edited file and a new release.

    A cell of hosts is installed over SSH. A stopped cell restarts from its disks. In a running cell, members reload
    their settings or restart one at a time, and then the gateways, if the service needs them. After a failure, run the
    command again. The exit code is 3 if the cell runs, but needs attention.
    """
    if role_step:
        stop_heartbeat()  # the role would take the lines for a part of an error message
        click.echo(json.dumps(controller.answer(role_step, sys.stdin.buffer.read())))
        return ExitCode.OK
    if stop and fresh:
        raise click.UsageError("--stop and --fresh cannot be combined")
    if stop and (without or accept_loss):
        raise click.UsageError("--without and --accept-loss apply to a start, so they cannot be combined with --stop")
    deployment = Terminal(settings, yes, dry_run).deployment(options)
    if stop:
        deployment.stop()
        return ExitCode.OK
    require_restart_options(deployment.config, without, fresh=fresh, accept_loss=accept_loss)
    return exit_code(deployment.deploy(fresh=fresh, without=without, accepts_loss=accept_loss))


@click.command()
@click.option("--purge", is_flag=True, help="Also delete the service's data, keys and logs, and on hosts the images.")
@click.option("--without", "left_out", metavar="HOST", multiple=True, help="Leave out a lost host. May be repeated.")
@login_options
@config_option
@plan_options
@click.pass_obj
def undeploy(
    settings: Settings, options: Options, purge: bool, left_out: tuple[str, ...], yes: bool, dry_run: bool
) -> int:
    """Stop the cell, and remove its units, networks and settings.

    Without --purge, the data stays, and `spare deploy` brings the cell back. Other cells, backups, the package and the
    cell file are never deleted. After a failure, run the command again.
    """
    Terminal(settings, yes, dry_run).deployment(options).remove(purge=purge, left_out=left_out)
    return ExitCode.OK
