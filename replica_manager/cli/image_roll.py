"""`spare image roll` and `reject`, and `spare image add` for cells of child processes."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, not_empty, output_option, plan_options, require_servers
from replica_manager.cli.output import console, inert, print_json, progress, state_text, table
from replica_manager.cli.questions import confirm_plan
from replica_manager.protocol.reasons import display_reason
lazy from images.programs import add_program
lazy from images.services.schema import DESCRIPTION_FILE
lazy from replica_manager.admin.commands import order
lazy from replica_manager.admin.local_catalog import local_catalog
lazy from replica_manager.admin.operations import images_to_roll, operations_of
lazy from replica_manager.admin.trusted import halt_and_wait
lazy from replica_manager.config.findings import ConfigError
lazy from replica_manager.config.paths import CellPaths
lazy from replica_manager.config.schema import Config
lazy from replica_manager.deploy.machine.member_process import tail_of
lazy from replica_manager.hypervisor.boot_image import runs_command
lazy from replica_manager.protocol.control_methods import Control
lazy from replica_manager.protocol.image_sets import images_in
lazy from replica_manager.protocol.status import RollOut
lazy from replica_manager.services.cell_gateway import confirmed_images
lazy from replica_manager.services.description_check import load_description
lazy from replica_manager.services.mixed_images import require_equal_votes
lazy from replica_manager.state.standby.images import require_on_standby, roll_out_warning

MARGIN_S = 600.0
"""Time allowed in addition to two boots per server, for state transfers and for proving votes under light load."""


@click.command()
@click.option(
    "--image",
    "wanted",
    callback=not_empty,
    help="Image to deploy: NAME or NAME-DIGEST.  [default: the configured image]",
)
@click.option("-s", "--server", "servers", type=int, multiple=True, help="Update only this server. May be repeated.")
@click.option("--halt", is_flag=True, help="Halt the current roll-out and restore the previous images.")
@click.option("--timeout", "timeout_s", type=float, help="Seconds to wait.  [default: as long as there is progress]")
@config_option
@output_option
@plan_options
@click.pass_obj
def roll(
    settings: Settings,
    wanted: str,
    servers: tuple[int, ...],
    halt: bool,
    timeout_s: float | None,
    output: str,
    yes: bool,
    dry_run: bool,
) -> int:
    """Roll out an image to the running cell.

    An image name means its newest image, or the newest one approved for the server. Servers are updated one at a time,
    without interrupting clients. First a domain on the new image replaces the active one. Once `proving_votes` of its
    votes are stable, the passive replica is replaced too. If the new image votes differently, stops responding or does
    not boot, the roll-out halts and the previous images are restored.

    Waits until the roll-out ends. Ctrl-C stops waiting but does not stop the roll-out. The exit code is 1 if the
    roll-out was halted or skipped a server.

    With pbft and rebft, this command has one server after the other replace its domain, and Ctrl-C stops it. If a
    server's state then differs, it goes back, and the roll-out halts.
    """
    config = settings.load()
    require_servers(config, servers)
    if halt and (wanted or servers):
        raise click.UsageError("--halt applies to the whole roll-out and cannot be combined with --image or --server")
    limit_s = timeout_s or 2 * config.timeouts.boot_ms / 1000 * len(config.server) + MARGIN_S
    if halt:
        if not confirm_plan(["restore the previous images"], yes=yes, dry_run=dry_run, needs_answer=False):
            return ExitCode.OK
        return _show(
            output, halt_and_wait(config, "the operator halted it", progress(), limit_s, is_fixed=bool(timeout_s))
        )
    if config.hypervisor.driver == "subprocess" and not any(one.image for one in config.server):
        raise click.UsageError("the domains of this cell have no image: set one in [service]; see spare image add")
    for one in config.server:
        if wanted and len(one.images) > 1 and (not servers or one.id in servers):
            raise click.UsageError(
                f"--image would replace both images of server {one.id}: change `image` or `second_image` in the cell "
                "file, and run this command without --image"
            )
    images = images_to_roll(config, wanted, servers)
    _require_equal_votes(config, images)
    require_on_standby(config, [image for one in images.values() for image in images_in(one)])
    if warning := roll_out_warning(config):
        click.echo(warning, err=True)
    plan = [f"change server {server} to {image}" for server, image in images.items()]
    if not confirm_plan(plan, yes=yes, dry_run=dry_run, needs_answer=False):
        return ExitCode.OK
    ended = operations_of(config).roll(config, images, progress(), limit_s, is_fixed=bool(timeout_s))
    exit_code = _show(output, ended)
    _show_console(config, ended.halted)
    if exit_code == ExitCode.OK and _has_rules(settings.path):
        click.echo(
            "If the rules for mail, calls or workers have changed, run `spare deploy` for the gateway.", err=True
        )
    return exit_code


@click.command()
@click.argument("image")
@config_option
@output_option
@plan_options
@click.pass_obj
def reject(settings: Settings, image: str, output: str, yes: bool, dry_run: bool) -> int:
    """Decide a tie between images against IMAGE.

    Use it after the alarm images_differ, once you know which image is wrong. IMAGE is NAME or NAME-DIGEST. Its domains
    are retired, and the results and the data of the other domains take effect. That cannot be undone. The replacements
    boot IMAGE again, so roll out a corrected image afterwards.
    """
    config = settings.load()
    domains = order(config, Control.reject_image(image=image, dry_run=True))["domains"]
    plan = [f"discard the votes of {image}", *(f"retire {domain}, and discard its data" for domain in domains)]
    if confirm_plan(plan, yes=yes, dry_run=dry_run, needs_answer=True):
        answer = order(config, Control.reject_image(image=image))
        if output == "json":
            print_json(dict(answer))
        else:
            click.echo(f"{image} is rejected; its domains are being replaced")
    return ExitCode.OK


def _require_equal_votes(config: Config, images: Mapping[int, str]) -> None:
    if not runs_command(config):
        wanted = {image for one in images.values() for image in images_in(one)}
        require_equal_votes(local_catalog(config), confirmed_images(config), wanted)


def _has_rules(cell_file: Path) -> bool:
    try:
        return load_description(cell_file.with_name(DESCRIPTION_FILE)).has_rules
    except ConfigError:
        return False


def _show_console(config: Config, reason: str) -> None:
    """Print the service's last output, if a warm-up has failed on this machine."""
    found = re.search(r"on (s\d+\.g\d+), the warm-up", reason)
    if found and (console := CellPaths.of(config).console(found[1])).exists():
        click.echo("\n".join(map(inert, tail_of(console).splitlines())), err=True)


@click.command()
@click.argument("name")
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False, exists=True))
@config_option
@output_option
@click.pass_obj
def add(settings: Settings, name: str, directory: Path, output: str) -> int:
    """Add a program to the catalog (subprocess driver).

    Copies DIRECTORY into the catalog as the newest image called NAME. In `[service] command`, `{program}` expands to
    the copy. Running domains are unaffected until you run `spare image roll`.
    """
    config = settings.load()
    if not runs_command(config):
        raise click.UsageError(
            'this command needs driver = "subprocess" and a [service] command; otherwise use spare image build'
        )
    catalog = local_catalog(config).directory
    catalog.mkdir(parents=True, exist_ok=True)
    added = add_program(catalog, name, directory)
    if output == "json":
        print_json({"image": added.image_id, "digest": added.digest, "directory": str(added.directory)})
    else:
        click.echo(added.image_id)
    return ExitCode.OK


def show_roll_outs(rows: Sequence[RollOut]) -> None:
    """Print roll-outs as a table."""
    cells = [
        [row.number, row.began_at, state_text(row.outcome), _images(row), _why(row)]
        for row in rows
    ]  # fmt: skip
    console().print(
        table(
            ("ROLL-OUT", "SEQUENCE", "OUTCOME", "IMAGES", "REASON"),
            cells,
            right=("ROLL-OUT", "SEQUENCE"),
            optional=("SEQUENCE",),
        )
    )


def _images(row: RollOut) -> str:
    pairs = [f"s{server} {row.former.get(server, '?')} → {image}" for server, image in row.images.items()]
    return ", ".join(pairs)


def _why(row: RollOut) -> str:
    left_out = [f"server {server} was skipped: {display_reason(why)}" for server, why in row.left_out.items()]
    return "; ".join(filter(None, (display_reason(row.halted), *left_out)))


def _show(output: str, ended: RollOut) -> int:
    is_complete = ended.outcome == "complete"
    if output == "json":
        print_json(ended.document)
    else:
        on = ", ".join(f"server {server} {image}" for server, image in sorted(ended.images.items()))
        number = f" {ended.number}" if ended.number else ""
        click.echo(f"roll-out{number} is {ended.outcome}" + (f": {on}" if is_complete else ""))
        if _why(ended):
            click.echo(inert(_why(ended)), err=True)
    return ExitCode.OK if is_complete else ExitCode.ERROR
