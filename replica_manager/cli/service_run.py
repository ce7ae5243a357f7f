"""`spare service run`: run a management command in the running cell."""

import sys

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option
from replica_manager.cli.output import print_json, print_service_output
from replica_manager.cli.streams import silence

COMMAND_BYTES_MAX = 48 * 1024
"""Limit for arguments and input together, encoded as JSON. A control socket request may have at most 64 KiB."""


@click.command(context_settings={"allow_interspersed_args": False})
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
    from replica_manager.admin.commands import order
    from replica_manager.protocol.control_errors import ControlTimeout

    with silence():
        text = sys.stdin.buffer.read(COMMAND_BYTES_MAX + 1).decode(errors="surrogateescape") if has_input else ""
    _require_sendable([name, *arguments, text])
    try:
        result = order(settings.load(), "run_command", timeout_s=timeout_s, name=name, arguments=arguments, input=text)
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


def _require_sendable(texts: list[str]) -> None:
    import msgspec

    try:
        size = len(msgspec.json.encode(texts))
    except UnicodeEncodeError:
        raise click.UsageError("Arguments and input must be UTF-8 text.") from None
    if size > COMMAND_BYTES_MAX:
        raise click.UsageError(f"Arguments and input may have at most {COMMAND_BYTES_MAX} bytes together.")
