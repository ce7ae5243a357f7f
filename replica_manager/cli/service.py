"""`spare service`: wrap an unmodified HTTP service."""

import shutil
import sys
import textwrap
from dataclasses import asdict
from pathlib import Path

import click
lazy import msgspec

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option, plan_options
from replica_manager.cli.output import check_summary, inert, print_json, print_service_output
from replica_manager.cli.questions import confirm_plan
from replica_manager.cli.service_moving import dump, import_command, migrate, upgrade
from replica_manager.cli.service_new import new
from replica_manager.cli.service_trial import get, rehearse, shell
from replica_manager.cli.streams import silence
from replica_manager.system.manual import help_footer
lazy from exec_wrapper.protocol.operator_requests import QUOTA_BYTES_MAX
lazy from images.services.secrets import SECRETS_DIRECTORY_NAME
lazy from replica_manager.admin.cell_view import look_at_servers, no_server_responds
lazy from replica_manager.admin.commands import order
lazy from replica_manager.admin.operations import operations_of
lazy from replica_manager.protocol.control_errors import ControlError, ControlTimeout, RequestRefused
lazy from replica_manager.protocol.control_methods import Control
lazy from replica_manager.services.description_check import check_description, load_description
lazy from replica_manager.services.site import description_path
lazy from replica_manager.services.verdict import judge
lazy from replica_manager.state.nfs.capacity import require_room_for_quota

COMMAND_BYTES_MAX = 48 * 1024
"""Limit for arguments and input together, encoded as JSON. A control socket request may have at most 64 KiB."""


@click.group(epilog=help_footer("docs/serve/wrap.md"))
def service() -> None:
    """Wrap, test and upgrade a service, and move its data.

    The service is an unmodified HTTP application or a PostgreSQL database.
    """


service.add_command(new)
service.add_command(get)
service.add_command(shell)
service.add_command(import_command)
service.add_command(dump)
service.add_command(migrate)
service.add_command(upgrade)
service.add_command(rehearse)


@service.command()
@click.argument("description", type=click.Path(path_type=Path), default=".")
@output_option
def check(description: Path, output: str) -> int:
    """Check a service description.

    Reports all errors and warnings with line numbers. DESCRIPTION is a TOML file, or a directory with service.toml
    (default: the current directory). Also warns of variables that name a store or protocol that a cell lacks.
    """
    path = description_path(description)
    findings = check_description(path)
    error_count = sum(finding.severity == "error" for finding in findings)
    verdict = None if error_count else judge(load_description(path), path.with_name(SECRETS_DIRECTORY_NAME))
    if output == "json":
        document = {"file": str(path), "ok": not error_count, "findings": [asdict(finding) for finding in findings]}
        print_json(document | {"verdict": verdict and asdict(verdict)})
    else:
        for finding in findings:
            click.echo(_wrapped(finding.render(str(path))))
        warning_count = len(findings) - error_count
        if verdict and verdict.objections:
            click.echo(verdict.render())
            warning_count += len(verdict.objections)
        click.echo(f"{path}: {check_summary(error_count, warning_count)}", err=True)
    return ExitCode.USAGE if error_count else ExitCode.OK


def _wrapped(line: str) -> str:
    """Wrap a line to the terminal's width. Without a terminal, keep each finding on one line."""
    if not sys.stdout.isatty():
        return line
    width = shutil.get_terminal_size().columns
    return textwrap.fill(line, width, subsequent_indent="    ", break_long_words=False, break_on_hyphens=False)


@service.command(context_settings={"allow_interspersed_args": False})
@click.option("--stdin", "has_input", is_flag=True, help="Pass standard input to the command.")
@click.option(
    "--timeout",
    "timeout_s",
    type=click.FloatRange(min=0, min_open=True, max=86400),
    default=600,
    show_default=True,
    help="Seconds to wait for the result.",
)
@config_option
@output_option
@click.argument("name")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@click.pass_obj
def run(
    settings: Settings, name: str, arguments: tuple[str, ...], has_input: bool, timeout_s: float, output: str
) -> int:
    """Run a management command in the running cell.

    NAME is a command from the service description, and everything after it is passed to the command. Like a request,
    the command is ordered, executed on the active replicas and voted on. Other requests wait meanwhile. It cannot
    change the database schema. The exit code is 1 if the command fails.
    """
    with silence():
        text = sys.stdin.buffer.read(COMMAND_BYTES_MAX + 1).decode(errors="surrogateescape") if has_input else ""
    _require_sendable([name, *arguments, text])
    command = Control.run_command(name=name, arguments=arguments, input=text)
    try:
        result = order(settings.load(), command, timeout_s=timeout_s)
    except ControlTimeout as error:
        hint = "it may still be executed; check its effect before you repeat it"
        raise ControlTimeout(f"command {name!r} returned no result within {timeout_s:g} s", hint) from error
    if output == "json":
        print_json(dict(result))
    else:
        print_service_output(result["output"])
        if result["exit_status"]:
            click.echo(f"{name} exited with status {result['exit_status']}", err=True)
    return ExitCode.ERROR if result["exit_status"] else ExitCode.OK


@service.command()
@click.argument("quota_bytes", metavar="[BYTES]", type=int, required=False)
@config_option
@output_option
@click.pass_obj
def quota(settings: Settings, quota_bytes: int | None, output: str) -> int:
    """Show or change the quota of a record store.

    This applies to NFS and to other services on the record store. BYTES is the new quota. A domain's disk needs six
    times as much, plus 2 GiB; NFS sites and ordering services refuse a larger quota. A quota below the used bytes
    deletes nothing.
    """
    if quota_bytes is not None and not 1 <= quota_bytes <= QUOTA_BYTES_MAX:
        raise click.UsageError(f"BYTES is {quota_bytes}; give a number from 1 to {QUOTA_BYTES_MAX}.")
    config = settings.load()
    if quota_bytes:
        require_room_for_quota(config, quota_bytes, lambda line: click.echo(line, err=True))
    result = operations_of(config).quota(config, quota_bytes or 0)
    if output == "json":
        print_json(dict(result))
    else:
        click.echo(f"{result['used_bytes']} of {result['quota_bytes']} bytes are used")
    return ExitCode.OK


@service.command()
@config_option
@output_option
@plan_options
@click.pass_obj
def acknowledge(settings: Settings, output: str, yes: bool, dry_run: bool) -> int:
    """Accept that the service may have lost writes.

    This ends the conditions `writes_lost` and `writes_refused`, and lets clients write again. It restores no data, and
    the next loss brings the conditions back. The exit code is 3 if a server was not told.
    """
    config = settings.load()
    view, operations = look_at_servers(config), operations_of(config)
    if not view.answers:
        raise no_server_responds(config, view.silent)
    plan = ["accept that acknowledged writes may be lost; none is restored", "let clients write, until the next loss"]
    if not confirm_plan(plan, yes=yes, dry_run=dry_run):
        return ExitCode.OK
    # The servers come first, because they would order their reports again.
    told, errors = {}, dict(view.silent)
    for server in sorted(view.answers):
        try:
            told[server] = operations.acknowledge(config, server)
        except ControlError as error:
            errors[server] = error
    if not told:
        raise errors[min(view.answers)]
    if (
        any(one.get("is_counted") for one in told.values())
        and not view.is_standby
        and not operations.allow_writes(config)
    ):
        raise RequestRefused("failed", "writes may still be refused", "see `spare status`, and run the command again")
    for server, failure in sorted(errors.items()):
        click.echo(inert(f"warning: server {server} was not told: {failure}"), err=True)
    with_losses = [server for server, one in told.items() if one["was_open"]]
    if output == "json":
        print_json({"servers": list(told), "with_losses": with_losses})
    else:
        click.echo("the losses are acknowledged, and clients can write")
    return ExitCode.DEGRADED if errors else ExitCode.OK


def _require_sendable(texts: list[str]) -> None:
    try:
        size = len(msgspec.json.encode(texts))
    except UnicodeEncodeError:
        raise click.UsageError("Arguments and input must be UTF-8 text.") from None
    if size > COMMAND_BYTES_MAX:
        raise click.UsageError(f"Arguments and input may have at most {COMMAND_BYTES_MAX} bytes together.")
