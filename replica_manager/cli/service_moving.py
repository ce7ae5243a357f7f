"""`spare service import|dump|migrate|upgrade`.  The guide is docs/serve/move-data.md."""

import shlex
from contextlib import nullcontext
from pathlib import Path

import click

from replica_manager.cli.deploy import host_options
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import DataPath, Settings, config_option, not_empty, plan_options
from replica_manager.cli.terminal import Terminal, exit_code
lazy from replica_manager.deploy.interface import Options
lazy from replica_manager.deploy.service_data import Dump, SiteData, convert, import_data, open_migrator
lazy from replica_manager.deploy.service_upgrade import cancel_upgrade, only_upgrade, upgrade_service
lazy from replica_manager.state.moving import Commands, Target

_FILE = DataPath(path_type=Path, dir_okay=False)
_DIRECTORY = DataPath(path_type=Path, file_okay=False)


def _split_commands(_context: click.Context, _option: click.Parameter, values: tuple[str, ...]) -> Commands:
    try:
        commands = [shlex.split(value) for value in values]
    except ValueError as error:
        raise click.BadParameter(str(error)) from error
    if not all(commands):
        raise click.BadParameter("specify the name of a management command")
    return commands


_run_option = click.option(
    "--run",
    "commands",
    multiple=True,
    metavar="'NAME [ARGUMENTS]'",
    callback=_split_commands,
    help="Management command to run once on the data. May be repeated.",
)
_image_option = click.option("--image", metavar="NAME", callback=not_empty, help="Image to use instead of the cell's.")


@click.command("import")
@click.argument("directory", type=DataPath(path_type=Path, file_okay=False, exists=True), required=False)
@click.option("--sql", multiple=True, metavar="FILE", help="SQL dump to import. It may be compressed or archived.")
@click.option(
    "--files", multiple=True, metavar="[PATH=]DIR", help="Import DIR as the state directory or state file PATH."
)
@click.option("--redis", multiple=True, metavar="FILE", help="RDB file to import as the content of Redis.")
@_run_option
@click.option("--to", "state", type=_FILE, help="Write this state file instead of starting a cell.")
@click.option("--fresh", is_flag=True, help="Stop an existing cell and replace its state.")
@click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
@host_options
@config_option
@click.pass_context
def import_command(
    context: click.Context,
    directory: Path | None,
    sql: tuple[str, ...],
    files: tuple[str, ...],
    redis: tuple[str, ...],
    commands: Commands,
    state: Path | None,
    fresh: bool,
    yes: bool,
    options: Options,
) -> int:
    """Start a new cell with the data of an existing site.

    DIRECTORY is the output of `spare service dump`. For other data, use --sql, --files and --redis. The sources are
    not modified. A store without a source keeps the content that it has in the image. An NFS site takes a dump, or
    any directory tree with --files.
    """
    if directory is None and not sql and not files and not redis:
        raise click.UsageError("Specify --sql, --files, --redis, or a directory that `spare service dump` wrote.")
    if state is not None and fresh:
        raise click.UsageError("--to starts no cell, so --fresh has no effect.")
    data, operator = SiteData(directory, sql, files, redis, commands), Terminal(context.obj, yes)
    if state is None:
        return exit_code(import_data(operator.deployment(options), data, fresh=fresh))
    del context.params["ssh_config"]  # No host is contacted, so on a host, that host's cell file will do.
    return _report(state, convert(context.obj.load(), operator, data)(state))


@click.command()
@click.argument("directory", type=_DIRECTORY)
@click.option("--from", "state", type=_FILE, help="State file to read instead of the running cell.")
@click.option(
    "--disk",
    "disks",
    multiple=True,
    type=DataPath(path_type=Path, exists=True),
    help="Disk of a domain to read instead of the running cell. May be repeated.",
)
@click.option(
    "--path",
    "paths",
    multiple=True,
    metavar="PATH",
    help="For NFS: dump only this path in the export. May be repeated.",
)
@_image_option
@config_option
@click.pass_obj
def dump(
    settings: Settings,
    directory: Path,
    state: Path | None,
    image: str,
    disks: tuple[Path, ...] = (),
    paths: tuple[str, ...] = (),
) -> int:
    """Write the service's data as an SQL dump and files.

    DIRECTORY is created with mode 0700. The data is a consistent snapshot that the replicas agree on. The cell keeps
    serving. If the cell is stopped, or its snapshot does not load, the data is read from the domains' disks on this
    machine instead. The tree of an NFS site is written to DIRECTORY/files. If a file cannot be created there, the
    command names it, writes the others, and exits with 3.
    """
    if state is not None and disks:
        raise click.UsageError("Specify either --from or --disk.")
    job = Dump(settings.load(), Terminal(settings, yes=False), directory, image, paths)
    if state is not None:
        return exit_code(job.from_file(state))
    return exit_code(job.from_disks(disks, are_named=True) if disks else job.from_cell())


@click.command()
@click.argument("old", type=_FILE)
@click.argument("new", type=_FILE)
@_run_option
@_image_option
@config_option
@click.pass_obj
def migrate(settings: Settings, old: Path, new: Path, commands: Commands, image: str) -> int:
    """Migrate a state file to the configured image.

    Reads the state file OLD and writes the state file NEW. No cell is changed. Without --run, the management command
    `migrate` runs if the description has one.
    """
    config = settings.load()
    mover = open_migrator(config, Terminal(settings, yes=False), image)
    return _report(new, mover.migrate(old, commands or mover.default_commands(), Target.of(config, new)))


@click.command()
@_run_option
@click.option(
    "--keep-in",
    type=_DIRECTORY,
    help="Directory for the old and new state files.  [default: upgrades/ next to the configuration file]",
)
@click.option("--cancel", is_flag=True, help="Give up an interrupted upgrade, and accept requests again.")
@host_options
@config_option
@plan_options
@click.pass_context
def upgrade(
    context: click.Context,
    commands: Commands,
    keep_in: Path | None,
    cancel: bool,
    options: Options,
    yes: bool,
    dry_run: bool,
) -> int:
    """Upgrade a running cell and migrate its data.

    The cell moves to the configured image, which you must build first. Clients are refused while the state is exported
    and migrated. If that fails, the cell resumes serving unchanged. Otherwise it restarts with the migrated state. The
    old state is kept as a file. After an interruption, clients stay refused until you run the command again.

    Without --run, the management command `migrate` runs if the description has one.
    """
    deployment = Terminal(context.obj, yes, dry_run).deployment(options)
    with nullcontext() if dry_run else only_upgrade(deployment):
        if cancel:
            cancel_upgrade(deployment)
            return ExitCode.OK
        return exit_code(upgrade_service(deployment, commands, keep_in))


def _report(state: Path, digest: str) -> int:
    click.echo(f"wrote {state}\ndigest {digest}")
    click.echo(f"Start a cell with it: spare restore {shlex.quote(str(state))}", err=True)
    return ExitCode.OK
