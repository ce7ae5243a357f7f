"""`spare backup`."""

import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings, config_option, output_option
from replica_manager.cli.output import bytes_text, console, print_json, progress, table

if TYPE_CHECKING:
    from replica_manager.admin.backups.writing import Outcome
    from replica_manager.config.schema import BackupSection, Config

CHECK_S = 60.0
"""With --schedule, the longest pause between two looks at the clock."""
RETRY_S = 300.0
"""With --schedule, the longest pause after a failed backup."""
SETTING_MAX = 1_000_000_000
_COUNT = click.IntRange(0, SETTING_MAX)
_POSITIVE = click.IntRange(1, SETTING_MAX)


@click.command()
@click.argument("directory", type=click.Path(file_okay=False), required=False)
@click.option("--keep-last", type=_POSITIVE, metavar="N", help="Keep the newest N backups.")
@click.option("--keep-daily", type=_COUNT, metavar="N", help="Also keep the last one of N days.")
@click.option("--keep-weekly", type=_COUNT, metavar="N", help="Also keep the last one of N weeks.")
@click.option("--interval", "interval_s", type=_POSITIVE, metavar="SECONDS", help="Time between scheduled backups.")
@click.option("--if-due", is_flag=True, help="For timers: write a backup only if this interval has none.")
@click.option("--schedule", is_flag=True, help="Keep running, and write a backup in every interval.")
@click.option("--list", "is_listing", is_flag=True, help="List the backups, and why each is kept.")
@click.option("--verify", is_flag=True, help="List them and read each in full. The exit code is 1 if one is damaged.")
@config_option
@output_option
@click.pass_obj
def backup(
    settings: Settings,
    /,
    directory: str | None,
    if_due: bool,
    schedule: bool,
    is_listing: bool,
    verify: bool,
    output: str,
    **overrides: int | None,
) -> int:
    """Write a verified backup to DIRECTORY, then delete expired ones.

    The cell keeps serving. DIRECTORY is on this machine. The defaults come from [backup].
    """
    if sum((if_due, schedule, is_listing or verify)) > 1:
        raise click.UsageError("use only one of --if-due, --schedule and --list")
    if directory in ("list", "verify") and not Path(directory).is_dir():
        raise click.UsageError(f"did you mean --{directory}? For a directory of that name, write ./{directory}")
    config = settings.load()
    rules = _rules(config, directory, overrides)
    if if_due and (reason := _reason_to_skip(config, rules, is_named=bool(directory))):
        return _show_skipped(reason, output)
    if not rules.directory:
        raise click.UsageError("name a directory, or set `directory` in [backup]")
    if is_listing or verify:
        return _list(config, rules, output, verify=verify)
    if schedule:
        return _run_schedule(config, rules, output)
    return _run_once(config, rules, output, if_due=if_due)


def _rules(config: "Config", directory: str | None, overrides: dict[str, int | None]) -> "BackupSection":
    from msgspec.structs import replace

    given: dict[str, Any] = {name: value for name, value in overrides.items() if value is not None}
    if directory == "":
        raise click.BadParameter("the name is empty", param_hint="DIRECTORY")
    if directory is not None:
        given["directory"] = str(Path(directory).absolute())
    return replace(config.backup, **given)


def _reason_to_skip(config: "Config", rules: "BackupSection", *, is_named: bool) -> str:
    """The timer runs on every host. Those with a server each keep their own backups, so that none is the only copy."""
    from agreement.identifiers import MemberId
    from replica_manager.admin.cell_view import servers_here
    from replica_manager.admin.connections import is_local

    if not rules.directory:
        return "[backup] sets no directory"
    has_witness = any(is_local(config, MemberId.witness(one.id)) for one in config.witness)
    return "this host runs only a witness" if has_witness and not is_named and not servers_here(config) else ""


def _run_once(config: "Config", rules: "BackupSection", output: str, *, if_due: bool) -> int:
    from replica_manager.admin.backups.directory import BackupRunning
    from replica_manager.admin.backups.writing import take_backup

    try:
        outcome = take_backup(config, rules, progress(), only_if_due=if_due)
    except BackupRunning as error:
        if not if_due:
            raise
        return _show_skipped(str(error), output)
    return _show_skipped("none is due", output) if outcome is None else _show_outcome(outcome, output, indent=2)


def _run_schedule(config: "Config", rules: "BackupSection", output: str) -> int:
    """Write backups until the process is interrupted. A failed backup is reported and tried again."""
    from replica_manager.admin.backups.writing import take_backup
    from replica_manager.cli.failures import failure_of
    from replica_manager.protocol.control_errors import ControlError
    from replica_manager.records.state_files.errors import StateFileError

    click.echo(f"writing a backup to {rules.directory} every {rules.interval_s} s; Ctrl-C stops", err=True)
    try:
        while True:
            try:
                if outcome := take_backup(config, rules, progress(), only_if_due=True):
                    _show_outcome(outcome, output, indent=None)
            except (ControlError, StateFileError, OSError) as error:
                click.echo("\n".join(failure_of(error).lines), err=True)
                time.sleep(min(RETRY_S, rules.interval_s))
            else:
                time.sleep(min(CHECK_S, rules.interval_s - time.time() % rules.interval_s))
    except KeyboardInterrupt:  # the normal way to stop
        return ExitCode.OK


def _show_skipped(reason: str, output: str) -> int:
    if output == "json":
        print_json({"file": None, "skipped": reason})
    else:
        click.echo(f"no backup was written: {reason}")
    return ExitCode.OK


def _show_outcome(outcome: "Outcome", output: str, *, indent: int | None) -> int:
    done = outcome.exported
    if output == "json":
        print_json({**done, "file": str(outcome.path), "deleted": list(map(str, outcome.deleted))}, indent=indent)
    else:
        click.echo(f"wrote {outcome.path}\n{bytes_text(done['bytes'])} at sequence {done['point']}, verified")
        click.echo(f"digest {done['digest']}")
        for path in outcome.deleted:
            click.echo(f"deleted {path.name}")
    for path, reason in outcome.undeletable.items():
        click.echo(f"error: {path} has expired but cannot be deleted: {reason}", err=True)
    return ExitCode.ERROR if outcome.undeletable else ExitCode.OK


def _list(config: "Config", rules: "BackupSection", output: str, *, verify: bool) -> int:
    from replica_manager.admin.backups.directory import find_damage, list_backups
    from replica_manager.admin.backups.retention import reasons_to_keep

    kept = reasons_to_keep(list_backups(Path(rules.directory), config.cell.name), rules)
    problems = {one: find_damage(one) if verify else one.problem for one in kept}
    if output == "json":
        rows = [
            {"file": str(one.path), "taken": one.taken.isoformat(), "point": one.point, "bytes": one.size_bytes}
            | {"digest": one.digest, "kept_as": reasons, "problem": problems[one] or None}
            for one, reasons in kept.items()
        ]
        print_json({"directory": rules.directory, "verified": verify, "backups": rows})
    elif kept:
        cells = [(one.path.name, bytes_text(one.size_bytes), ", ".join(why) or "expired") for one, why in kept.items()]
        console().print(table(("FILE", "SIZE", "KEPT AS"), cells, right=("SIZE",)))
        for one in filter(problems.get, kept):
            click.echo(f"{one.path.name}: {problems[one]}")
        if verify:
            click.echo(f"{sum(not problem for problem in problems.values())} of {len(kept)} are intact")
    else:
        click.echo(f"{rules.directory} has no backups of cell {config.cell.name}")
    return ExitCode.ERROR if verify and (not kept or any(problems.values())) else ExitCode.OK
