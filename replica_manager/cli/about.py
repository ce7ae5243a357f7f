"""`spare version`, `spare completion` and `spare doctor`: this program and this machine."""

lazy import platform
lazy import ssl

import click
lazy from click.shell_completion import get_completion_class

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import output_option
from replica_manager.cli.output import console, paragraph, print_json
lazy from replica_manager.admin.checks.machine import check_machine
lazy from replica_manager.cli.root import spare
lazy from replica_manager.system.release import release


@click.command()
@output_option
def version(output: str) -> None:
    """Show the version of this release, and of the Python and the OpenSSL that it runs on."""
    python, openssl = platform.python_version(), ssl.OPENSSL_VERSION.split()[1]
    if output == "json":
        print_json({"version": release(), "python": python, "openssl": openssl})
    else:
        click.echo(f"spare {release()}\nPython {python}, OpenSSL {openssl}")


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print the completion script of SHELL; for bash: eval "$(spare completion bash)"."""
    script = get_completion_class(shell)
    assert script is not None, "click knows the shells that are offered"
    click.echo(script(spare, {}, "spare", "_SPARE_COMPLETE").source())


@click.command()
@output_option
def doctor(output: str) -> int:
    """Show what this machine lacks, and how to get it.

    The exit code is 1 if anything is missing that is not optional.
    """
    checks = list(check_machine())
    if output == "json":
        print_json({"checks": [check._asdict() for check in checks]})
    else:
        out = console()
        for check in checks:
            verdict = "ok" if not check.problem else "optional" if check.is_optional else "missing"
            out.print(paragraph(check.name + (f": {check.problem}" if check.problem else ""), f"{verdict:<9}"))
            if check.remedy:
                click.echo(f"{'':<9}fix: {check.remedy}")  # not wrapped, so that a command can be copied
    return ExitCode.ERROR if any(check.problem and not check.is_optional for check in checks) else ExitCode.OK
