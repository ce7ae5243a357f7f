"""`spare demo`: the whole thing, shown on this machine."""

from pathlib import Path
from typing import Literal

import click

from replica_manager.cli.options import output_option
from replica_manager.cli.output import print_json, progress


@click.command()
@output_option
@click.option(
    "--service",
    type=click.Choice(["rubis", "wordpress", "mediawiki", "dokuwiki", "django"]),
    default="rubis",
    show_default=True,
    help="The site: the auction benchmark, or an unmodified service from Debian's packages.",
)
@click.option("--directory", type=click.Path(path_type=Path), default=Path("var/demo"), show_default=True)
@click.option("--images", type=click.Path(path_type=Path), default=Path("var/images"), show_default=True)
@click.option("--clients", type=click.IntRange(1, 2000), show_default="50 for rubis, else 4", help="Emulated users.")
@click.option("--session-s", type=click.FloatRange(10, 3600), default=240, show_default=True, help="Measured time.")
@click.option("--think-time-scale", type=click.FloatRange(0, 10), default=0.5, show_default=True)
@click.option("--seed", type=int, default=1, show_default=True)
@click.option(
    "--cell-name",
    default="demo",
    show_default=True,
    help="Another name, and another directory, let two demos run at a time.",
)
@click.option(
    "--driver",
    type=click.Choice(["libvirt", "lxc", "subprocess"]),
    default="libvirt",
    show_default=True,
    help="Virtual machines; containers: at the host's speed, less isolated; or child processes: not isolated.",
)
@click.option("--publish", default="", metavar="ADDRESS:PORT", help="Also serve the site here, for a browser.")
def demo(
    service: str,
    directory: Path,
    images: Path,
    clients: int | None,
    session_s: float,
    think_time_scale: float,
    seed: int,
    cell_name: str,
    driver: Literal["libvirt", "lxc", "subprocess"],
    publish: str,
    output: str,
) -> None:
    """Serve a site from a one-machine cell, with emulated users; report.json in DIRECTORY.

    Builds the image if it is not there (minutes, once), starts two servers, a witness and four domains (virtual
    machines, or with `--driver lxc` containers), runs the users, compares all states, and stops everything.  RUBiS
    gets its bidding mix; on the other sites users log in, create, edit, upload 5 MB, search and read.  Needs root.
    """
    from benchmarks.demo.run import RUBIS, DemoSettings, run_demo
    from benchmarks.sites import demo_site

    settings = DemoSettings(
        directory.absolute(),
        images.absolute(),
        clients=clients or (DemoSettings.clients if service == RUBIS else demo_site.CLIENTS),
        session_s=session_s,
        think_time_scale=think_time_scale,
        seed=seed,
        driver=driver,
        publish=publish,
        cell_name=cell_name,
        service=service,
    )
    document = run_demo(settings, progress())
    if output == "json":
        print_json(document)
    else:
        click.echo(document["summary"], nl=False)
        click.echo(f"report: {directory / 'report.json'}")
