"""The root of the command line: lazy groups, common options, and the supervisor that turns errors into sentences."""

import contextlib
import difflib
import importlib
import os
import signal
import sys
import traceback
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option
from replica_manager.cli.streams import OutputFailed
from replica_manager.system.signals import end_signals


class _Lazy(NamedTuple):
    """A command that is imported when it is used."""

    module: str
    attribute: str
    short_help: str


COMMANDS: Mapping[str, _Lazy] = {
    "cell": _Lazy(".cell", "cell", "Start, stop and check a cell."),
    "server": _Lazy(".run", "server", "Run one server of a cell, have it leave, bring it back."),
    "witness": _Lazy(".run", "witness", "Run one witness of a cell."),
    "status": _Lazy(".status", "status", "Show servers, roles, cursors, buffered updates."),
    "topology": _Lazy(".status", "topology", "Show what runs where, with addresses."),
    "replicas": _Lazy(".status", "replicas", "Show every domain with its role and use."),
    "events": _Lazy(".history", "events", "Show what happened, or follow it with -f."),
    "explain": _Lazy(".history", "explain", "Show who said what about one sequence number."),
    "history": _Lazy(".history", "history", "Show every change of roles and members, with its evidence."),
    "resolve": _Lazy(".commands", "resolve", "Decide about a request that stays open."),
    "activate": _Lazy(".commands", "activate", "Make a passive domain active."),
    "retire": _Lazy(".commands", "retire", "Give up a domain; a fresh one takes its place."),
    "disks": _Lazy(".disks", "disks", "List and prune disks and logs that are set aside."),
    "recover": _Lazy(".recover", "recover", "Replace every server's oldest domain by a fresh one."),
    "checkpoint": _Lazy(".checkpoint", "checkpoint", "Compare the state of all domains at one agreed position."),
    "state": _Lazy(".state", "state", "Write the agreed state to a file; start a new cell with one."),
    "proxy": _Lazy(".proxy", "proxy", "Serve HTTP clients, and repeat their requests when a server dies."),
    "image": _Lazy(".image", "image", "Build, check and approve images of domains."),
    "service": _Lazy(".service", "service", "Describe and check an unmodified HTTP service."),
    "keys": _Lazy(".keys", "keys", "Make and renew keys and certificates."),
    "bench": _Lazy("benchmarks.commands.bench", "bench", "Measure, and write a report."),
    "chaos": _Lazy("benchmarks.commands.chaos", "chaos", "Run faults on a schedule under load, and check the outcome."),
    "demo": _Lazy(
        "benchmarks.commands.demo",
        "demo",
        "Serve a sample site from a cell, under load.",
    ),
    "version": _Lazy(".about", "version", "Show the version."),
    "completion": _Lazy(".about", "completion", "Print the completion script of a shell."),
}


class SpareGroup(click.Group):
    """A group that imports its commands lazily and supervises what they raise."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the commands in the order of an operator's day."""
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return one command."""
        lazy = COMMANDS.get(cmd_name)
        if lazy is None:
            return None
        command = getattr(importlib.import_module(lazy.module, __package__), lazy.attribute)
        assert isinstance(command, click.Command)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command, or say which one was probably meant."""
        if args and not args[0].startswith("-") and args[0] not in COMMANDS:
            near = difflib.get_close_matches(args[0], COMMANDS, n=1)
            ctx.fail(f"No such command '{args[0]}'." + (f" Did you mean '{near[0]}'?" if near else ""))
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands with their short help, without importing any."""
        with formatter.section("Commands"):
            formatter.write_dl([(name, lazy.short_help) for name, lazy in COMMANDS.items()])

    def main(  # type: ignore[override]
        self, args: Sequence[str] | None = None, prog_name: str | None = "spare", **extra: Any
    ) -> NoReturn:
        """Run the command line; the named supervisor of the operator's side.

        Every error becomes one sentence with a hint, and an exit code; `--debug` adds the traceback.
        """
        extra.pop("standalone_mode", None)
        words = list(sys.argv[1:] if args is None else args)
        is_debug = "--debug" in words or bool(os.environ.get("SPARE_DEBUG"))
        words = [word for word in words if word != "--debug"]  # so that it may stand behind the command too
        for number in end_signals():
            signal.signal(number, _interrupt)
        try:
            result = super().main(words, prog_name, standalone_mode=False, **extra)
            sys.stdout.flush()
            code = result if isinstance(result, int) else ExitCode.OK
        except click.exceptions.NoArgsIsHelpError as error:
            error.show()
            code = ExitCode.USAGE
        except click.ClickException as error:
            code = _tell(error)
        except (click.exceptions.Abort, KeyboardInterrupt):
            click.echo("interrupted", err=True)
            code = ExitCode.INTERRUPTED
        except Exception as error:  # noqa: BLE001  (named supervisor)
            if is_debug:
                traceback.print_exc()
            # A reader of the output that has seen enough is no error.
            code = ExitCode.OK if isinstance(error, OutputFailed) and error.is_reader_gone else _tell(error)
        with contextlib.suppress(OutputFailed):  # or Python would report it at its end, after the command's own error
            sys.stdout.flush()
        sys.exit(int(code))


def _interrupt(number: int, _frame: object) -> None:
    """Treat SIGTERM and the end of the terminal like Ctrl-C: commands clean up in each case."""
    if number == signal.SIGHUP:
        # It may come twice, from the shell and then from the system: the second one would interrupt the cleaning up.
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def _tell(error: Exception) -> ExitCode:
    """Say what went wrong in one sentence with a hint; return the exit code."""
    try:
        from replica_manager.cli.failures import failure_of
    except (OSError, ImportError, MemoryError):  # the process is out of descriptors or memory
        click.echo(f"error: {error}", err=True)
        return ExitCode.ERROR
    failure = failure_of(error)
    for line in failure.lines:
        click.echo(line, err=True)
    return failure.code


@click.group(
    cls=SpareGroup,
    context_settings={"help_option_names": ["-h", "--help"], "auto_envvar_prefix": "SPARE", "max_content_width": 100},
)
@config_option
@click.option("--debug", is_flag=True, help="Show the traceback of an error.")
@click.pass_context
def spare(ctx: click.Context, debug: bool) -> None:
    """Byzantine fault tolerance for an existing service, at nearly the cost of crash tolerance.

    A cell is described by one file; name it with -c or SPARE_CONFIG, or stand in the directory of a spare.toml.

    Exit codes: 0 ok, 1 error, 2 usage or configuration, 3 degraded but serving, 4 not serving, 5 timeout,
    6 this program is older than the cell, 130 interrupted.
    """
    ctx.ensure_object(Settings)
