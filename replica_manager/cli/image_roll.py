"""`spare image roll`, and `spare image add` for cells of child processes."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option, plan_options
from replica_manager.cli.output import console, print_json, progress, state_text, table
from replica_manager.cli.questions import confirm_plan

if TYPE_CHECKING:
    from replica_manager.config.schema import Config

MARGIN_S = 600.0
"""Beside two boots of every server, one after the other: states, and the votes of the new image under little load."""


@click.command()
@click.option("--image", "wanted", default="", help="NAME or NAME-DIGEST.  [default: what the configuration names]")
@click.option("-s", "--server", "servers", type=int, multiple=True, help="Only this server; may be given again.")
@click.option("--halt", is_flag=True, help="Halt the one that is under way: the former images come back.")
@click.option("--timeout", "timeout_s", type=float, help="Seconds to wait.  [default: while there is progress]")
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
    """Bring an image into the running cell, domain by domain.

    A name means its newest image, or the newest that is approved for the server.  On one server after the other a fresh
    domain on the new image takes the place of the active one; when enough of its votes have become stable
    (`proving_votes`) the passive domain is replaced as well, and the next server follows.  Clients notice nothing.  An
    image that deviates, is silent, or does not boot is halted, and the former ones come back.

    Ends when the roll-out has; Ctrl-C ends the waiting, not the roll-out.  The exit code is 1 if it was halted, or a
    server was left out.
    """
    config = settings.load()
    _require_servers(config, servers)
    if halt and (wanted or servers):
        raise click.UsageError("--halt concerns the roll-out that is under way, whatever its images and servers")
    from replica_manager.admin.rollout import halt_and_wait, images_to_roll, roll_and_wait

    limit_s = timeout_s or 2 * config.timeouts.boot_ms / 1000 * len(config.server) + MARGIN_S
    if halt:
        if not confirm_plan(["bring the former images back"], yes=yes, dry_run=dry_run, needs_answer=False):
            return ExitCode.OK
        return _show(
            output, halt_and_wait(config, "the operator halted it", progress(), limit_s, is_fixed=bool(timeout_s))
        )
    if config.hypervisor.driver == "subprocess" and not any(one.image for one in config.server):
        raise click.UsageError("the domains of this cell have no image: name one in [service], see spare image add")
    images = images_to_roll(config, wanted, servers)
    plan = [f"change server {server} to {image}" for server, image in images.items()]
    if not confirm_plan(plan, yes=yes, dry_run=dry_run, needs_answer=False):
        return ExitCode.OK
    return _show(output, roll_and_wait(config, images, progress(), limit_s, is_fixed=bool(timeout_s)))


@click.command()
@click.argument("name")
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False, exists=True))
@config_option
@output_option
@click.pass_obj
def add(settings: Settings, name: str, directory: Path, output: str) -> int:
    """Copy the program in DIRECTORY into the catalog, as the newest image NAME of a cell of child processes.

    `{program}` in the command of such a cell stands for the copy.  Nothing that runs changes: see spare image roll.
    """
    from images.programs import add_program
    from replica_manager.hypervisor.boot_image import runs_command

    config = settings.load()
    if not runs_command(config):
        raise click.UsageError("virtual machines boot images that are built: spare image build")
    catalog = Path(config.hypervisor.image_dir)
    catalog.mkdir(parents=True, exist_ok=True)
    added = add_program(catalog, name, directory)
    if output == "json":
        print_json({"image": added.image_id, "digest": added.digest, "directory": str(added.directory)})
    else:
        click.echo(added.image_id)
    return ExitCode.OK


def show_roll_outs(rows: Sequence[Mapping[str, Any]]) -> None:
    """Print roll-outs as a table."""
    cells = [
        [row["number"], row["began_at"], state_text(str(row["outcome"])), _images(row), _why(row)]
        for row in rows
    ]  # fmt: skip
    console().print(table(("ROLL-OUT", "SEQUENCE", "OUTCOME", "IMAGES", "WHY"), cells, right=("ROLL-OUT", "SEQUENCE")))


def _images(row: Mapping[str, Any]) -> str:
    pairs = [f"s{server} {row['former'].get(server, '?')} → {image}" for server, image in row["images"].items()]
    return "\n".join(pairs)


def _why(row: Mapping[str, Any]) -> str:
    left_out = [f"server {server} was left out: {reason}" for server, reason in row["left_out"].items()]
    return "; ".join(filter(None, (row["halted"], *left_out)))


def _show(output: str, ended: Mapping[str, Any]) -> int:
    is_complete = ended["outcome"] == "complete"
    if output == "json":
        print_json(dict(ended))
    else:
        on = ", ".join(f"server {server} {image}" for server, image in sorted(ended["images"].items()))
        click.echo(f"roll-out {ended['number']} is {ended['outcome']}" + (f": {on}" if is_complete else ""))
        if _why(ended):
            click.echo(_why(ended), err=True)
    return ExitCode.OK if is_complete else ExitCode.ERROR


def _require_servers(config: "Config", servers: tuple[int, ...]) -> None:
    known = [one.id for one in config.server]
    for server in servers:
        if server not in known:
            raise click.BadParameter(f"the cell has no server {server}", param_hint="--server")
