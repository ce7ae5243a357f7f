"""`spare demo`: a complete cell on this machine, under load."""

import os
import shutil
import sys
import textwrap
from pathlib import Path
from typing import Any

import click

from benchmarks.commands.options import directory_option, images_option
from replica_manager.cli.options import choice_option, number_option, output_option
from replica_manager.cli.output import print_json, progress
from replica_manager.system.directories import DATA_VARIABLE
lazy from benchmarks.demo.drivers import choose_driver, require_launcher
lazy from benchmarks.demo.nfs import run_nfs_demo
lazy from benchmarks.demo.postgresql import run_postgresql_demo
lazy from benchmarks.demo.run import run_demo
lazy from benchmarks.demo.settings import NFS, POSTGRESQL, RUBIS, TAMPERED, DemoSettings
lazy from benchmarks.sites import demo_site


@click.command()
@output_option
@choice_option(
    "--service",
    ["rubis", "wordpress", "mediawiki", "dokuwiki", "django", "postgresql", "nfs"],
    default="rubis",
    help="The site: the auction benchmark, an unmodified service from Debian's packages, a database, or files.",
)
@choice_option(
    "--mode",
    ["spare", "rebft", "pbft"],
    default="spare",
    help="rebft and pbft: four servers that need not trust each other, behind a proxy.",
)
@directory_option("demo")
@images_option
@click.option(
    "--clients",
    type=click.IntRange(1, 2000),
    show_default="for rubis, what this machine serves quickly, up to 50; else 4",
    help="Emulated users.",
)
@number_option("--session-s", click.FloatRange(10, 3600), default=20, help="Measured time.")
@number_option("--think-time-scale", click.FloatRange(0, 10), default=0.2)
@click.option("--seed", type=int, default=1, show_default=True)
@click.option(
    "--cell-name",
    default="demo",
    show_default=True,
    help="Two demos can run at once with different names and directories.",
)
@click.option(
    "--driver",
    type=click.Choice(["libvirt", "lxc", "subprocess"]),
    show_default="the first that works here",
    help="libvirt: virtual machines; lxc: containers, less isolated; subprocess: not isolated.",
)
@click.option("--publish", default="", metavar="ADDRESS:PORT", help="Serve the site here.  [default: a free port]")
@click.option("--dashboard", default="127.0.0.1:0", metavar="ADDRESS:PORT", help="Serve the dashboard here.")
@click.option("--stay/--no-stay", default=None, help="Keep serving until Ctrl-C.  [default: on a terminal]")
def demo(
    service: str, directory: Path, images: Path, clients: int | None, stay: bool | None, output: str, **choices: Any
) -> None:
    """Serve a sample site from a cell, under load.

    Starts a cell of four domains and its dashboard on this machine. Under emulated users, a replica lies and is
    replaced, a recovery runs, and a session is measured. Then all states are compared and report.json is written. With
    rebft and pbft, a frozen server replaces the lie and the recovery.

    In child processes, rubis runs on SQLite and needs no privileges. Every other demo builds an image, and needs root
    with CAP_SYS_ADMIN and CAP_NET_ADMIN.

    With --service postgresql, a balance is falsified in one replica's database, and psql still gets the right one. With
    --service nfs, the same happens to a file, without further load. These two demos do not run in virtual machines.
    """
    if service in TAMPERED and choices["driver"] == "libvirt":
        raise click.UsageError("the demo cannot enter a virtual machine to falsify a row; use --driver lxc")
    _require_writable(directory.absolute())
    report = progress(_write_wrapped)
    choices["driver"], lines = choose_driver(service, choices["driver"])
    if choices["driver"] == "subprocess":
        require_launcher()
    for line in lines:
        report(line)
    settings = DemoSettings(
        directory.absolute(),
        images.absolute(),
        clients=clients or (DemoSettings.clients if service == RUBIS else demo_site.CLIENTS),
        sizes_load=clients is None and service == RUBIS,
        up_ramp_s=2.0,
        refresh_updates_max=8,  # so that even a short session has a refresh
        service=service,
        stays_up=sys.stdin.isatty() and sys.stdout.isatty() if stay is None else stay,
        **choices,
    )
    document = {POSTGRESQL: run_postgresql_demo, NFS: run_nfs_demo}.get(service, run_demo)(settings, report)
    if output == "json":
        print_json(document)
    else:
        click.echo(document["summary"], nl=False)
        click.echo(f"report: {directory / 'report.json'}")


def _require_writable(directory: Path) -> None:
    existing = next(path for path in (directory, *directory.parents) if os.path.exists(path))
    if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
        raise click.ClickException(
            f"{existing} is not a writable directory; choose another place with --directory or {DATA_VARIABLE}"
        )


def _write_wrapped(line: str) -> None:
    """On a terminal, continue a long progress line below its text. URLs and paths stay whole."""
    if sys.stderr.isatty() and "\n" not in line:
        width, indent = shutil.get_terminal_size().columns, " " * (line.index("]") + 4)
        line = textwrap.fill(line, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
    click.echo(line, err=True)
