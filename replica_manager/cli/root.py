"""The root command: finds subcommands, imports them on demand, and turns exceptions into messages and exit codes."""

import contextlib
import importlib
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, NoReturn
lazy import difflib
lazy import traceback
lazy from importlib.metadata import EntryPoint, entry_points

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option
from replica_manager.cli.streams import OutputFailed
from replica_manager.system.manual import help_footer
from replica_manager.system.release import release
from replica_manager.system.signals import end_signals


class _Lazy(NamedTuple):
    """A command that is imported when it is used."""

    module: str
    attribute: str
    short_help: str


PLUGIN_GROUP = "Try, test and measure"
"""The heading under which the commands of installed packages are listed."""
GROUPS: Mapping[str, Mapping[str, _Lazy]] = {
    "Everyday commands": {
        "init": _Lazy(".init", "init", "Write the cell file of a new cell."),
        "cell": _Lazy(".cell", "cell", "Check the cell file, or change the membership."),
        "deploy": _Lazy(".deploy", "deploy", "Start the cell, or apply its edited file."),
        "status": _Lazy(".status", "status", "Show the health of the cell, its servers and domains."),
        "events": _Lazy(".history", "events", "Show the event log, or follow it with -f."),
        "explain": _Lazy(".history", "explain", "Show the votes on one request."),
        "dashboard": _Lazy(".dashboard", "dashboard", "Serve a web page and a REST API for the cell."),
        "backup": _Lazy(".backup", "backup", "Write and verify a backup, and delete expired ones."),
        "restore": _Lazy(".restore", "restore", "Create a cell from a backup."),
        "service": _Lazy(".service", "service", "Wrap, test and upgrade a service, and move its data."),
        "image": _Lazy(".image", "image", "Build, approve and roll out images."),
        "doctor": _Lazy(".about", "doctor", "Show what this machine lacks, and how to get it."),
    },
    "Inspect a cell": {
        "logs": _Lazy(".logs", "logs", "Show the output of the service, the members and the proxy."),
        "topology": _Lazy(".status", "topology", "Show what runs where, with addresses."),
        "replicas": _Lazy(".status", "replicas", "Show every domain with its role and resource usage."),
        "history": _Lazy(".history", "history", "Show the audit log: changes of roles and members."),
        "checkpoint": _Lazy(".commands", "checkpoint", "Compare the state of all domains."),
    },
    "Repair a cell": {
        "recover": _Lazy(".commands", "recover", "Start a proactive recovery."),
        "retire": _Lazy(".commands", "retire", "Replace a domain with a fresh one."),
        "activate": _Lazy(".commands", "activate", "Make a passive domain active."),
        "resolve": _Lazy(".commands", "resolve", "Skip or retry a request that has no agreed reply."),
        "clock": _Lazy(".commands", "clock", "Recover from wrong clocks."),
    },
    "Manage members, keys and data": {
        "server": _Lazy(".run", "server", "Run, remove, bring back or replace a server."),
        "witness": _Lazy(".run", "witness", "Run or replace a witness."),
        "standby": _Lazy(".standby", "standby", "Keep a second cell up to date, and switch to it."),
        "undeploy": _Lazy(".deploy", "undeploy", "Stop a cell, and remove it."),
        "outbox": _Lazy(".outbox", "outbox", "List, retry and delete undelivered mail and webhooks."),
        "proxy": _Lazy(".proxy", "proxy", "Serve HTTP, PostgreSQL or NFS clients, with failover."),
        "keys": _Lazy(".keys", "keys", "Create and renew keys and certificates."),
        "certificate": _Lazy(".certificate", "certificate", "Show or renew the site's HTTPS certificate."),
        "state": _Lazy(".state", "state", "Export the service's state, or import it into a new cell."),
        "disks": _Lazy(".disks", "disks", "List and prune disks and logs that are set aside."),
    },
    PLUGIN_GROUP: {
        "drill": _Lazy(".commands", "drill", "Make a domain lie, hang or crash, and see it masked."),
    },
    "About this program": {
        "version": _Lazy(".about", "version", "Show the version."),
        "completion": _Lazy(".about", "completion", "Print the completion script of a shell."),
    },
}
"""The built-in commands, under the headings and in the order of `spare --help`."""
COMMANDS: Mapping[str, _Lazy] = {name: lazy for group in GROUPS.values() for name, lazy in group.items()}


class SpareGroup(click.Group):
    """A group that imports its commands on demand and reports their errors."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of the built-in commands, then those of the installed plug-ins."""
        return [*COMMANDS, *_plugins()]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return one command."""
        lazy = COMMANDS.get(cmd_name)
        if lazy is not None:
            command = getattr(importlib.import_module(lazy.module, __package__), lazy.attribute)
        elif (plugin := _plugins().get(cmd_name)) is not None:
            command = plugin.load()
        else:
            return None
        assert isinstance(command, click.Command)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command, or suggest a similar name."""
        if args and not args[0].startswith("-") and args[0] not in COMMANDS and args[0] not in _plugins():
            near = difflib.get_close_matches(args[0], self.list_commands(ctx), n=1)
            ctx.fail(f"No such command '{args[0]}'." + (f" Did you mean '{near[0]}'?" if near else ""))
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands by task with their short help, without importing a built-in one."""
        width = max(map(len, COMMANDS))
        for heading, commands in GROUPS.items():
            rows = {name: lazy.short_help for name, lazy in commands.items()}
            if heading == PLUGIN_GROUP:
                rows |= {name: one.load().get_short_help_str(formatter.width) for name, one in _plugins().items()}
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), text) for name, text in rows.items()])

    def main(  # type: ignore[override]
        self, args: Sequence[str] | None = None, prog_name: str | None = "spare", **extra: Any
    ) -> NoReturn:
        """Run the command line and exit.

        Every error becomes one sentence with a hint, and an exit code; `--debug` adds the traceback.
        """
        extra.pop("standalone_mode", None)
        words = list(sys.argv[1:] if args is None else args)
        is_debug = "--debug" in words or bool(os.environ.get("SPARE_DEBUG"))
        words = [word for word in words if word != "--debug"]  # the flag is accepted in any position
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
            code = _report(error)
        except click.exceptions.Abort, KeyboardInterrupt:
            click.echo("interrupted", err=True)
            code = ExitCode.INTERRUPTED
        except Exception as error:  # noqa: BLE001  (top-level handler)
            if is_debug:
                traceback.print_exc()
            # A reader that closes the pipe early, as `head` does, is not an error.
            code = ExitCode.OK if isinstance(error, OutputFailed) and error.is_reader_gone else _report(error)
        with contextlib.suppress(OutputFailed):  # else Python reports it again at exit
            sys.stdout.flush()
        sys.exit(int(code))


def _plugins() -> Mapping[str, EntryPoint]:
    """Return the commands that installed packages register, by name. A plug-in cannot replace a built-in command."""
    return {one.name: one for one in entry_points(group="spare.commands") if one.name not in COMMANDS}


def _interrupt(number: int, _frame: object) -> None:
    """Treat SIGTERM and SIGHUP like Ctrl-C: commands clean up in each case."""
    if number == signal.SIGHUP:
        # The shell and then the kernel may each send it, and the second one would interrupt the cleanup.
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def _report(error: Exception) -> ExitCode:
    """Print the error and its hint, and return the exit code."""
    try:
        from replica_manager.cli.failures import failure_of
    except OSError, ImportError, MemoryError:  # the process is out of descriptors or memory
        click.echo(f"error: {error}", err=True)
        return ExitCode.ERROR
    failure = failure_of(error)
    for line in failure.lines:
        click.echo(line, err=True)
    return failure.code


@click.group(
    cls=SpareGroup,
    epilog="Exit codes: 0 ok, 1 error, 2 usage or configuration, 3 degraded but serving, 4 not serving, 5 timeout, "
    "6 this release is older than the cell, 7 this member was replaced, 130 interrupted.\n\n"
    + help_footer("docs/index.md"),
    context_settings={"help_option_names": ["-h", "--help"], "auto_envvar_prefix": "SPARE", "max_content_width": 80},
)
@config_option
@click.option("--debug", is_flag=True, help="Show the traceback of an error.")
@click.version_option(release(), message="spare %(version)s", allow_from_autoenv=False)
@click.pass_context
def spare(ctx: click.Context, debug: bool) -> None:
    """Keeps a service correct while its replicas crash, are corrupted or are taken over.

    A cell replicates an unmodified HTTP service, a PostgreSQL database, an NFS share, or a service with its own
    adapter.

    One file describes a cell. Name it with -c or SPARE_CONFIG; the default is spare.toml in the working directory,
    or else, on a host of a cell, that cell's file.
    `spare COMMAND --help` describes a command.
    """
    ctx.ensure_object(Settings)
