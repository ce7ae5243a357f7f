"""`spare restore`."""

from pathlib import Path

import click

from replica_manager.cli.archive_points import Point, timeline_option
from replica_manager.cli.deploy import host_options
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import DataPath, config_option, not_empty, plan_options
from replica_manager.cli.terminal import Terminal, exit_code
from replica_manager.deploy.interface import Options
from replica_manager.deploy.restore import Source, restore_to_file
from replica_manager.deploy.restore import restore as restore_cell
from replica_manager.state.backups.catalog import Target


@click.command()
@click.argument("source", metavar="[FILE|DIRECTORY]", type=DataPath(path_type=Path, exists=True), required=False)
@click.option("--until", type=Point(), help="Restore what came before this time or request.  [default: everything]")
@timeline_option
@click.option(
    "--to-file", type=DataPath(path_type=Path, dir_okay=False), help="Only write the repository's state to this file."
)
@click.option("--accept-loss", is_flag=True, help="Leave out the archived NFS and SQL requests that the image refuses.")
@click.option("--digest", metavar="HEX", callback=not_empty, help="Expected digest of the state.")
@click.option("--fresh", is_flag=True, help="Stop an existing cell and replace its state.")
@host_options
@config_option
@plan_options
@click.pass_context
def restore(
    context: click.Context,
    source: Path | None,
    digest: str,
    fresh: bool,
    options: Options,
    yes: bool,
    dry_run: bool,
    until: Target | None = None,
    timeline: str = "",
    to_file: Path | None = None,
    accept_loss: bool = False,
) -> int:
    """Create the cell from a state file, from the newest backup in DIRECTORY, or from the repository of [backup].

    The file's checksums are checked first, and the new cell is compared with it at the end. The cell is set up as
    by `spare deploy`. After an interruption, run the command again.

    From a repository, a fresh instance of the service on this machine first applies the archived updates to a backup.
    The request that --until names is not included. A time without an offset is in this machine's zone.
    """
    if source and (until or timeline or to_file):
        raise click.UsageError("--until, --timeline and --to-file use the repository of [backup]; name no file")
    if source and accept_loss:
        raise click.UsageError("--accept-loss applies to the repository of [backup]; name no file")
    if to_file and (fresh or to_file.exists()):
        raise click.UsageError("--to-file leaves the cell alone; omit --fresh" if fresh else f"{to_file} exists")
    config, operator = context.obj.load(), Terminal(context.obj, yes, dry_run)
    if not source and not config.backup.repository:
        raise click.UsageError("name a state file or a directory of backups, or set `repository` in [backup]")
    if to_file and not to_file.parent.is_dir():
        raise click.UsageError(f"the directory {to_file.parent} does not exist")
    wanted = Source(source, digest, until, timeline, options.images, accept_loss)
    if to_file:
        restore_to_file(config, operator, wanted, to_file)
        return ExitCode.OK
    return exit_code(restore_cell(operator.deployment(options), wanted, fresh=fresh))
