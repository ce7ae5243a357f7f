"""`spare init`: write the files of a new cell."""

import shlex
from pathlib import Path

import click

from images.recipe import recipe_names
from images.services.schema import template_names
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import driver_option
from replica_manager.cli.placement import DEPLOY_STEPS, announce_front, placement_options, read_placement
lazy from images.fabric_image import FABRIC_ORDERER
lazy from replica_manager.deploy.hosts.new_cell import create_cell
lazy from replica_manager.services.new_site import client_steps


@click.command()
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option(
    "--service",
    type=click.Choice([*recipe_names(), *template_names()]),
    metavar="NAME",
    required=True,
    help=f"A sample ({', '.join(recipe_names())}) or a template ({', '.join(template_names())}).",
)
@driver_option("How the cell runs its domains.")
@placement_options
@click.option(
    "--concurrent-writers",
    is_flag=True,
    help="With postgresql: use PostgreSQL's own isolation levels, instead of making every transaction serializable.",
)
@click.option(
    "--locale", metavar="NAME", help="Locale of a PostgreSQL database, such as C or en_US.UTF-8.  [default: C.UTF-8]"
)
@click.option(
    "--nfs-allow", multiple=True, metavar="NETWORK", help="With nfs and --address: admit this network. May be repeated."
)
def init(
    directory: Path,
    service: str,
    driver: str,
    hosts: tuple[str, ...],
    expose_metrics: bool,
    mode: str = "spare",
    slot: int = 0,
    domains: tuple[str, ...] = (),
    address: str = "",
    front_hosts: tuple[str, ...] = (),
    concurrent_writers: bool = False,
    locale: str | None = None,
    nfs_allow: tuple[str, ...] = (),
) -> int:
    """Write the cell file of a new cell. Existing files are never overwritten.

    For a compose project or a container image, use `spare service new`, which also takes --hosts.
    """
    if concurrent_writers and service != "postgresql":
        raise click.UsageError("--concurrent-writers needs --service postgresql")
    placement = read_placement(hosts, expose_metrics, mode, slot, domains, address, front_hosts, service, nfs_allow)
    files = create_cell(directory, service, driver, *placement, concurrent_writers=concurrent_writers, locale=locale)
    for path in files:
        click.echo(f"created {path}")
    announce_front(placement.front)
    names = placement.front.domains if placement.front else ()
    build = f"spare image build {'.' if service in template_names() else service}"
    steps = DEPLOY_STEPS if hosts else (build, "spare deploy")
    click.echo("\nNext, as root:" if not hosts else "\nNext (building the image needs root):")
    enter = [] if directory.samefile(".") else [f"cd {shlex.quote(str(directory))}"]
    connect = client_steps(service, names[0] if names else address) if service in template_names() else []
    if service == FABRIC_ORDERER:
        connect = ["spare proxy --client org1 --fabric-listen 0.0.0.0:7050 ...  # see `spare proxy --help`"]
    for step in (*enter, *steps, "spare status", *connect):
        click.echo(f"  {step}")
    return ExitCode.OK
