"""`spare service`: wrap an unmodified HTTP service."""

import shlex
import shutil
import sys
import textwrap
from dataclasses import asdict
from pathlib import Path

import click

from images.services.templates import template_names
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import output_option
from replica_manager.cli.output import print_json
from replica_manager.cli.service_moving import dump, import_command, migrate, upgrade
from replica_manager.cli.service_rehearse import rehearse
from replica_manager.cli.service_run import run
from replica_manager.cli.service_trial import get, shell


@click.group()
def service() -> None:
    """Wrap, test and manage an unmodified HTTP service.

    See docs/wrap-your-service.md.
    """


service.add_command(get)
service.add_command(shell)
service.add_command(import_command)
service.add_command(dump)
service.add_command(migrate)
service.add_command(upgrade)
service.add_command(rehearse)


service.add_command(run)


@service.command()
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option("--from", "template", type=click.Choice(template_names()), required=True, help="Template to start from.")
@click.option(
    "--driver",
    type=click.Choice(["libvirt", "lxc", "subprocess"]),
    default="libvirt",
    show_default=True,
    help="How the cell runs its domains.",
)
def new(directory: Path, template: str, driver: str) -> int:
    """Create a service description, cell file and secrets.

    DIRECTORY is created if it is missing. Existing files are never overwritten.
    """
    from replica_manager.admin.services.new_site import create_site

    site = create_site(directory, template, driver)
    for path in site.files:
        click.echo(f"created {path}")
    steps = (f"cd {shlex.quote(str(directory))}", "spare image build .", "spare cell up", site.proxy_command)
    click.echo("\nNext, as root:\n" + "".join(f"  {step}\n" for step in steps) + f"Then open {site.url}/")
    return ExitCode.OK


@service.command()
@click.argument("description", type=click.Path(path_type=Path), default=".")
@output_option
def check(description: Path, output: str) -> int:
    """Check a service description.

    Reports all errors and warnings with line numbers. DESCRIPTION is a TOML file, or a directory with service.toml
    (default: the current directory).
    """
    from replica_manager.admin.services.description_check import check_description
    from replica_manager.admin.services.site import description_path

    path = description_path(description)
    findings = check_description(path)
    error_count = sum(finding.severity == "error" for finding in findings)
    if output == "json":
        print_json({"file": str(path), "ok": not error_count, "findings": [asdict(finding) for finding in findings]})
    else:
        for finding in findings:
            click.echo(_wrapped(finding.render(str(path))))
        summary = f"{error_count} {'error' if error_count == 1 else 'errors'}" if error_count else "no problems found"
        click.echo(f"{path}: {summary}", err=True)
    return ExitCode.USAGE if error_count else ExitCode.OK


def _wrapped(line: str) -> str:
    """Wrap a line to the terminal's width. Without a terminal, keep each finding on one line."""
    if not sys.stdout.isatty():
        return line
    width = shutil.get_terminal_size().columns
    return textwrap.fill(line, width, subsequent_indent="    ", break_long_words=False, break_on_hyphens=False)
