"""`spare state export|import|show`."""

import os
from pathlib import Path

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import (
    DataPath,
    Settings,
    config_option,
    load_option,
    not_empty,
    output_option,
    plan_options,
)
from replica_manager.cli.output import bytes_text, inert, print_json, progress, time_text
from replica_manager.cli.terminal import Terminal, exit_code
from replica_manager.records.events.wording import counted
lazy from replica_manager.cli.backup import UNLOADABLE_HINT
lazy from replica_manager.cli.commands import require_server
lazy from replica_manager.deploy.machine.implementation import one_machine
lazy from replica_manager.records.state_files.state_disk import OpenStateFile
lazy from replica_manager.state.export import export_state
lazy from replica_manager.state.loading import try_loading
lazy from replica_manager.system.durable_files import sync_directory


@click.group()
def state() -> None:
    """Export, inspect and import the service state.

    Only a new cell can import a state. A cell that has served keeps its own.
    """


@state.command("export")
@click.argument("file", type=DataPath(path_type=Path, dir_okay=False))
@click.option(
    "--server",
    "server_id",
    type=int,
    metavar="N",
    help="Server that exports the state.  [default: any that serves]",
)
@click.option("--overwrite", is_flag=True, help="Replace an existing FILE unless the new one fails its checks.")
@load_option
@config_option
@output_option
@click.pass_obj
def export_command(
    settings: Settings, file: Path, server_id: int | None, overwrite: bool, output: str, may_load: bool = True
) -> int:
    """Write a snapshot of the agreed state to FILE.

    The cell keeps serving. FILE is on this machine and has mode 0600. It appears only when it is complete, so Ctrl-C
    leaves no partial file. It is then loaded into a fresh instance, as by `spare backup`. If it does not load, it is
    kept, and the exit code is 1.

    Note the printed digest and pass it to `spare restore`. `spare checkpoint` prints the same digest for the same
    state.
    """
    config = settings.load()
    if server_id is not None:
        require_server(config, server_id)
    # The existing file may be the last one that loads, so it stays until the new one has been tried.
    file, report = file.absolute(), progress()
    written = file.with_name(f"{file.name}.{os.getpid()}.new") if overwrite and may_load and file.is_file() else file
    done = dict(export_state(config, written, report, server=server_id, may_overwrite=overwrite))
    trial = try_loading(config, written, report, may_load=may_load) if os.access(written, os.R_OK) else None
    has_failed = trial is not None and trial.result == "failed"
    if written != file and not has_failed:
        done["file"] = str(written.replace(file))
        sync_directory(file.parent)
    if output == "json":
        print_json(done | (trial.document if trial else {}))
    else:
        size = bytes_text(done["bytes"])
        click.echo(f"{done['file']}: {counted(done['parts'], 'part')}, {size}, at sequence {done['point']}")
        if trial is not None:
            click.echo(inert(trial.text))
        click.echo(f"digest {done['digest']}")
    if trial is None:
        click.echo(f"warning: the server wrote {written}, but this user cannot read it; it was not checked", err=True)
    if has_failed:
        click.echo(f"error: {written} does not load; it was kept\n{UNLOADABLE_HINT}", err=True)
    return ExitCode.ERROR if has_failed else ExitCode.OK


@state.command("import")
@click.argument("file", type=DataPath(path_type=Path, dir_okay=False))
@click.option(
    "--digest", metavar="HEX", callback=not_empty, help="Expected digest of the state, as printed by `export`."
)
@click.option("--fresh", is_flag=True, help="Replace the cell's existing state.")
@config_option
@plan_options
@click.pass_obj
def import_command(settings: Settings, file: Path, digest: str, fresh: bool, yes: bool, dry_run: bool) -> int:
    """Start a new one-machine cell from the state in FILE.

    A truncated or modified file is rejected before anything starts, and the error names the damaged part. Every domain
    is verified against the file before the start completes. `spare restore` does this for every kind of cell.
    """
    deployment = one_machine(settings.load(), Terminal(settings, yes, dry_run))
    return exit_code(deployment.start_from_file(file, digest, fresh=fresh))


@state.command("show")
@click.argument("file", type=DataPath(path_type=Path, dir_okay=False))
@output_option
def show_command(file: Path, output: str) -> int:
    """Check the checksums of a state file, and describe its contents.

    For a truncated or modified FILE, the error names the damaged part.
    """
    with OpenStateFile(file) as opened:
        found = opened.verify()
    head, digest = found.head, found.content_digest.hex()
    if output == "json":
        totals = {"parts": found.part_count, "bytes": found.byte_count, "digest": digest}
        fields = ("cell", "service", "state_format", "part_bytes_max", "point", "at_us", "service_time_us")
        print_json({"file": str(file), **{field: getattr(head, field) for field in fields}, **totals})
        return ExitCode.OK
    click.echo(f"state of cell {inert(head.cell)}, before sequence {head.point}, exported {time_text(head.at_us)}")
    service = inert(head.service or "unknown")
    click.echo(f"service {service}, state format {head.state_format}, parts of at most {head.part_bytes_max} bytes")
    if head.service_time_us:
        click.echo(f"service clock {time_text(head.service_time_us)}")
    click.echo(f"{counted(found.part_count, 'part')}, {bytes_text(found.byte_count)}: intact")
    click.echo(f"digest {digest}")
    return ExitCode.OK
