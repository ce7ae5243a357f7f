"""Options that many commands share."""

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

lazy from replica_manager.admin.fault_model import fault_model
lazy from replica_manager.config.applied import APPLIED_VARIABLE, read_applied
lazy from replica_manager.config.loader import load
lazy from replica_manager.config.paths import CellPaths
lazy from replica_manager.config.schema import CellSection, Config
lazy from replica_manager.deploy.hosts.installed import installed_cells
lazy from replica_manager.deploy.hosts.names import CELL_VARIABLE
lazy from replica_manager.protocol.modes import ModeName
lazy from replica_manager.records.home import recorded_home, require_no_copy, require_own_members, require_present
lazy from replica_manager.system.required_mounts import require_mounted

DEFAULT_FILE = "spare.toml"
_FILE_VARIABLE = "SPARE_CONFIG"
_READING = {
    *("events", "logs", "history", "doctor", "cell check", "disks list"),
    *("service dump", "keys show", "image list", "image show", "image verify", "image build"),
}
"""The commands that only read a cell's files, so that a copy may run them whatever it shares with its original."""


@dataclass(slots=True)
class Settings:
    """Global options, which may appear before or after the command name."""

    config_path: Path | None = None

    @property
    def path(self) -> Path:
        """The configuration file: the named one, else that in the working directory, else that of this host.

        Raises:
            UsageError: this host has several cells, or not the one that the environment names; or as `_named`.
        """
        if self._named() is not None or os.path.lexists(DEFAULT_FILE):
            return self.config_path or Path(DEFAULT_FILE)
        return _installed_file() or Path(DEFAULT_FILE)

    @property
    def cell_files(self) -> list[Path]:
        """The file that a build must consider besides those of its site. It need not exist."""
        return [self._named() or Path(DEFAULT_FILE)]

    def _named(self) -> Path | None:
        """Raises `UsageError` for an empty variable: a script that has failed to set it must not get another cell."""
        if self.config_path is None and os.environ.get(_FILE_VARIABLE) == "":
            raise click.UsageError(f"{_FILE_VARIABLE} is empty; name a cell file, or unset it to use the default")
        return self.config_path

    def load(self, *, suits_every_mode: bool = False) -> Config:
        """Return the configuration. A member passes `suits_every_mode`, so that it does not load the check.

        Raises:
            ConfigError: the file has errors.
            ForeignDirectory: the command would change another cell, of which this one is a copy.
            UsageError: the running command does not apply in the cell's mode.
        """
        applied = os.environ.pop(APPLIED_VARIABLE, "")  # Child processes must not inherit it.
        config = read_applied(Path(applied)) if applied else load(self.path)
        if applied:
            require_present(CellPaths.of(config))
        context = click.get_current_context(silent=True)
        command = "" if context is None else _command_name(context)
        if command not in _READING:
            if command != "proxy" or recorded_home(config):  # A proxy may run with a copy of the cell file alone.
                require_own_members(config)
            require_no_copy(config)
        if not suits_every_mode:
            require_applicable(config.cell.mode)
        return config


class DataPath(click.Path):
    """A place of the service's data. It must be named, and its file system must be mounted."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the path, or fail before the command does anything."""
        if value == "":
            self.fail("the name is empty", param, ctx)
        require_mounted(Path(value))
        return super().convert(value, param, ctx)


def not_empty(_context: click.Context, _option: click.Parameter, value: str | None) -> str:
    """Return an option's text, or "" if it is omitted. A script's unset variable must not select the default."""
    if value == "":
        raise click.BadParameter("the value is empty; to use the default, omit the option")
    return value or ""


def _installed_file() -> Path | None:
    # A command that logs in to the hosts needs the workstation's file. It must not take a copy in the wrong directory.
    context = click.get_current_context(silent=True)
    if context is not None and "ssh_config" in context.params and context.params.get("of_hosts", True):
        return None
    cells, chosen = installed_cells(), os.environ.get(CELL_VARIABLE, "")
    if chosen in cells or (not chosen and len(cells) <= 1):
        return cells.get(chosen) or next(iter(cells.values()), None)
    problem = f"this host has no cell {chosen}" if chosen else "this host has several cells"
    choices = "".join(f"\n  -c {path} for the cell {name}" for name, path in cells.items())
    raise click.UsageError(f"{problem}; name a cell file with -c, or a cell with {CELL_VARIABLE}{choices}")


def _command_name(context: click.Context) -> str:
    return context.command_path.removeprefix(context.find_root().command_path).strip()


def require_applicable(mode: ModeName) -> None:
    """Raise a usage error if the running command, or one of its options, does not apply in this mode."""
    context = click.get_current_context(silent=True)
    if context is None:
        return
    refused = fault_model(CellSection(name="", mode=mode)).refused_commands
    name = _command_name(context)
    options = [one.opts[-1] for one in context.command.params if context.params.get(one.name or "")]
    for words in (name, *(f"{name} {option}" for option in options)):
        if words in refused:
            raise click.UsageError(f'`spare {words}` does not apply with mode = "{mode}": {refused[words]}')


def require_servers(config: Config, servers: Sequence[int], option: str = "--server") -> None:
    """Raise a usage error if `option` names a server that the cell does not have."""
    for server in servers:
        if all(server != one.id for one in config.server):
            raise click.BadParameter(f"the cell has no server {server}", param_hint=option)


def config_option[FunctionT: Callable[..., Any]](function: FunctionT) -> FunctionT:
    """Add `-c FILE`."""

    def keep(ctx: click.Context, _option: click.Parameter, value: Path | None) -> None:
        settings = ctx.ensure_object(Settings)
        is_inherited = ctx.get_parameter_source("config") is click.core.ParameterSource.ENVIRONMENT
        if value is not None and not (is_inherited and settings.config_path):  # `-c` may precede the command's name.
            settings.config_path = value

    return click.option(
        "-c",
        "--config",
        type=click.Path(path_type=Path, dir_okay=False),
        envvar=_FILE_VARIABLE,
        expose_value=False,
        callback=keep,
        help=f"Configuration file of the cell.  [default: {DEFAULT_FILE}]",
    )(function)


def load_option[FunctionT: Callable[..., Any]](function: FunctionT) -> FunctionT:
    """Add `--no-load`, which the command receives as `may_load`."""
    words = "Check only the checksums, without loading the state into a fresh instance."
    return click.option("--no-load", "may_load", is_flag=True, flag_value=False, default=True, help=words)(function)


def output_option[FunctionT: Callable[..., Any]](function: FunctionT) -> FunctionT:
    """Add `-o table|wide|json`. `output.table` handles `wide`, so a command tests only for `json`."""
    return click.option(
        "-o",
        "--output",
        type=click.Choice(["table", "wide", "json"]),
        default="table",
        help="Output format.  [default: table]",
    )(function)


def number_option[FunctionT: Callable[..., Any]](
    flag: str, bounds: click.IntRange | click.FloatRange, *, default: float, help: str | None = None
) -> Callable[[FunctionT], FunctionT]:
    """Return an option that takes a number, and shows its default."""
    return click.option(flag, type=bounds, default=default, show_default=True, help=help)


def choice_option[FunctionT: Callable[..., Any]](
    flag: str, choices: Sequence[str], *, default: str, help: str | None = None
) -> Callable[[FunctionT], FunctionT]:
    """Return an option that takes one of `choices`, and shows its default."""
    return click.option(flag, type=click.Choice(choices), default=default, show_default=True, help=help)


def driver_option[FunctionT: Callable[..., Any]](summary: str | None = None) -> Callable[[FunctionT], FunctionT]:
    """Return the option `--driver`."""
    return choice_option("--driver", ["libvirt", "lxc", "subprocess"], default="libvirt", help=summary)


def all_option[FunctionT: Callable[..., Any]](function: FunctionT) -> FunctionT:
    """Add `--all` to a command that lists domains."""
    return click.option("-a", "--all", "is_all", is_flag=True, help="Include retired domains.")(function)


def plan_options[FunctionT: Callable[..., Any]](function: FunctionT) -> FunctionT:
    """Add `--yes` and `--dry-run` to a command that changes the cell."""
    function = click.option("--dry-run", is_flag=True, help="Show the plan without executing it.")(function)
    return click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")(function)
