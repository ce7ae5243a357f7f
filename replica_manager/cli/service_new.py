"""`spare service new`: start a site from an example, a compose project or a container image."""

import os
import shlex
from pathlib import Path

import click

from images.services.schema import template_names
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import driver_option
from replica_manager.cli.placement import DEPLOY_STEPS, announce_front, placement_options, read_placement
lazy from replica_manager.cli.image import ProgressLine
lazy from replica_manager.deploy.hosts.new_cell import Placement
lazy from replica_manager.services.compose.conversion import Choices
lazy from replica_manager.services.compose_site import Origin, create_compose_site
lazy from replica_manager.services.new_site import NewSite, client_steps, create_site


class _Source(click.Choice[str]):
    """Offers the examples, but accepts any text."""

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> str:
        return str(value)

    def get_missing_message(self, param: click.Parameter, ctx: click.Context | None) -> str:
        return f"Name a compose file, a container image, or one of {', '.join(self.choices)}."


_KEPT = (
    "\nThe server is kept, with its memory and its timers: four replicas execute each request.\n"
    'If it remembers nothing between requests, two suffice: write server = "replaceable" in service.toml.'
)
_REPLACEABLE = (
    "\nThe server is replaceable: two replicas execute each request.\n"
    'If it needs its memory or has timers, four must: write server = "kept" in service.toml, without `reads`.'
)


@click.command()
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option(
    "--from",
    "template",
    type=_Source(template_names()),
    metavar="SOURCE",
    multiple=True,
    required=True,
    help="A compose file, its directory, a container image as NAME:TAG, or one of these examples: "
    f"{', '.join(template_names())}. Repeat it to add override files.",
)
@driver_option("How the cell runs its domains.")
@click.option("--application", metavar="SERVICE", help="The compose service to wrap, if there are several.")
@click.option("--without", metavar="SERVICE", multiple=True, help="A compose service to leave out; repeatable.")
@click.option("--profile", "profiles", metavar="NAME", multiple=True, help="A compose profile to enable; repeatable.")
@click.option(
    "--env-file",
    "env_files",
    type=click.Path(path_type=Path, dir_okay=False),
    multiple=True,
    help="Variables for the compose file, instead of .env; repeatable.",
)
@click.option("--port", type=click.IntRange(1, 65535), help="The port on which the container serves plain HTTP.")
@click.option("--offline", is_flag=True, help="Do not fetch the container image to examine it.")
@placement_options
def new(
    directory: Path,
    template: tuple[str, ...],
    driver: str,
    application: str | None,
    without: tuple[str, ...],
    profiles: tuple[str, ...],
    env_files: tuple[Path, ...],
    port: int | None,
    offline: bool,
    hosts: tuple[str, ...] = (),
    expose_metrics: bool = False,
    mode: str = "spare",
    slot: int = 0,
    domains: tuple[str, ...] = (),
    address: str = "",
    front_hosts: tuple[str, ...] = (),
) -> int:
    """Create a service description, cell file and secrets.

    DIRECTORY is created if it is missing. Existing files are never overwritten.
    """
    sources = template  # The parameter's name is part of the Python interface.
    if set(sources) <= set(template_names()):
        if hosts or expose_metrics or mode != "spare" or slot or domains or address or front_hosts:
            raise click.UsageError(f"for an example, pass these options to `spare init --service {sources[-1]}`")
        if application or without or profiles or env_files or port:
            raise click.UsageError(
                f"the example {sources[-1]} takes only --driver; for a directory, write ./{sources[-1]}"
            )
        return _announce(directory, create_site(directory, sources[-1], driver), client_steps(sources[-1]))
    origin = Origin(list(map(Path, sources)), os.environ, env_files, profiles, _image(sources))
    if origin.image and (profiles or env_files):
        raise click.UsageError("--profile and --env-file need a compose file; set variables in service.toml instead")
    choices = Choices(application or "", without, port)
    placement = read_placement(hosts, expose_metrics, mode, slot, domains, address, front_hosts)
    progress = None if offline else ProgressLine().show
    site, report = create_compose_site(directory, origin, choices, driver, progress, placement.apply, placement.url)
    click.echo(report, nl=False)
    return _announce(directory, site, [], placement)


def _image(sources: tuple[str, ...]) -> str:
    """Return the image that --from names, if any. It needs a colon, so that no mistyped word reaches a registry."""
    for source in sources:
        if not os.path.exists(source):
            if len(sources) == 1 and ":" in source and not source.endswith((".yml", ".yaml")):
                return source
            message = f"{source!r} is not a file, an image with a tag, or one of {', '.join(template_names())}"
            raise click.BadParameter(message, param_hint="--from")
        if source.endswith((".tar", ".tar.gz", ".tgz")):
            raise click.BadParameter(f"for a saved image, write docker-archive:{source}", param_hint="--from")
    return ""


def _announce(directory: Path, site: NewSite, connect: list[str], placement: Placement | None = None) -> int:
    for path in site.files:
        click.echo(f"created {path}")
    for path in site.missing_secrets:
        click.echo(f"missing {path}: write the API key or password into this file")
    if site.keeps_server is not None:
        click.echo(_KEPT if site.keeps_server else _REPLACEABLE)
    steps = [f"cd {shlex.quote(str(directory))}", "spare image build ."]
    if placement:  # Unlike an example, this application has never run in a cell.
        steps.append("spare service rehearse --listen 127.0.0.1:18150  # use the site there, then press Ctrl-C")
    if placement and placement.hosts:
        announce_front(placement.front)
        steps += [*DEPLOY_STEPS, "spare status"]
        url = placement.url
    else:
        steps += ["spare deploy", *(connect or ([] if site.has_gateway else [site.proxy_command]))]
        url = "" if connect else site.url
    click.echo("\n  ".join(["\nNext, as root:", *steps]) + (f"\nThen open {url}/" if url else ""))
    return ExitCode.OK
