"""`spare restore`."""

import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from replica_manager.cli.deploy import host_options, wrapped_progress
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import config_option, plan_options
from replica_manager.cli.output import inert, progress, time_text
from replica_manager.cli.questions import confirm_plan

if TYPE_CHECKING:
    from replica_manager.config.schema import Config
    from replica_manager.hosts.deployment import Options
    from replica_manager.records.state_files.fitting import ImportedState


@click.command()
@click.argument("source", metavar="FILE|DIRECTORY", type=click.Path(path_type=Path, exists=True))
@click.option("--digest", metavar="HEX", default="", help="Expected digest of the state.")
@click.option("--fresh", is_flag=True, help="Stop an existing cell and replace its state.")
@host_options
@config_option
@plan_options
@click.pass_context
def restore(
    context: click.Context, source: Path, digest: str, fresh: bool, options: "Options", yes: bool, dry_run: bool
) -> int:
    """Create the cell from a state file, or from the newest backup in DIRECTORY.

    The file's checksums are checked first, and the new cell is compared with it at the end. Hosts are set up as by
    `spare deploy`.
    """
    from replica_manager.admin.backups.directory import newest_backup
    from replica_manager.lab.import_state import read_import

    config = context.obj.load()
    file = (newest_backup(source, config.cell.name).path if source.is_dir() else source).absolute()
    imported = read_import(config, file, digest, lambda _: None)
    click.echo(_describe(file, config), err=True)
    if config.cell.kind == "one-machine":
        code = _restore_here(context, config, imported, fresh=fresh, yes=yes, dry_run=dry_run)
    else:
        code = _restore_on_hosts(config, options, imported, fresh=fresh, yes=yes, dry_run=dry_run)
    if not dry_run:
        click.echo(f"cell {config.cell.name} is restored from {file.name}\ndigest {imported.digest}")
    return code


def _describe(file: Path, config: "Config") -> str:
    from replica_manager.records.state_files.fitting import clock_warning
    from replica_manager.records.state_files.state_disk import OpenStateFile
    from replica_manager.records.state_files.state_file import read_summary

    with OpenStateFile(file) as opened:
        head, _ = read_summary(opened, opened.name)
    origin = f"it has the state of cell {inert(head.cell)} from {time_text(head.at_us)}"
    return "\n".join(
        filter(None, (f"{file.name} is intact", origin, clock_warning(head, config, time.time_ns() // 1000)))
    )


def _restore_here(
    context: click.Context, config: "Config", imported: "ImportedState", *, fresh: bool, yes: bool, dry_run: bool
) -> int:
    from replica_manager.cli.cell import checked_config, down, up
    from replica_manager.config.paths import CellPaths
    from replica_manager.lab.directories import require_own
    from replica_manager.lab.down import plan_fresh
    from replica_manager.lab.up import has_running_member, has_served

    require_own(config)
    is_running = has_running_member(config)
    if is_running or has_served(CellPaths.of(config)):
        if not fresh:
            raise click.UsageError(f"the cell {config.cell.name} already has a state; to replace it, add --fresh")
        doomed = plan_fresh(config)
        if any(imported.path.resolve().is_relative_to(path.resolve()) for path in doomed):
            raise click.UsageError(f"--fresh would delete {imported.path}; move it out of the cell's directories")
        checked_config(context.obj.path)  # do not stop a cell that could not start again
        plan = [
            *([f"stop cell {config.cell.name}"] if is_running else []),
            *(f"delete {path} with everything in it" for path in doomed),
            f"start it from {imported.path.name}, without the writes since then",
        ]
        if not confirm_plan(plan, yes=yes, dry_run=dry_run):
            return ExitCode.OK
        context.invoke(down, purge=False, runtime_dir=None, yes=True, dry_run=False)
        yes = True
    code: int = context.invoke(
        up, import_file=imported.path, digest=imported.digest, fresh=fresh, yes=yes, dry_run=dry_run
    )
    return code


def _restore_on_hosts(
    config: "Config", options: "Options", imported: "ImportedState", *, fresh: bool, yes: bool, dry_run: bool
) -> int:
    from replica_manager.hosts.deployment import deploy
    from replica_manager.lab.import_state import confirm_import

    if fresh and not dry_run:
        plan = [
            f"stop cell {config.cell.name}, and set all its data aside",
            f"start it from {imported.path.name}, without the writes since then",
        ]
        confirm_plan(plan, yes=yes, dry_run=False)
    deploy(config, options, wrapped_progress(), imported=imported, discard_state=fresh, dry_run=dry_run)
    if not dry_run:
        confirm_import(config, imported, progress())
    return ExitCode.OK
