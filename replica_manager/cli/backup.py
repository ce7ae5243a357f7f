"""`spare backup`."""

import shlex
import time
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace

from agreement.identifiers import MemberId
from replica_manager.admin.cell_view import look_at_servers, servers_here
from replica_manager.admin.connections import is_all_local, is_local
from replica_manager.admin.fault_model import fault_model
from replica_manager.cli.archive_points import Point, timeline_option
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.failures import failure_of
from replica_manager.cli.options import Settings, config_option, load_option, output_option
from replica_manager.cli.output import bytes_text, console, inert, print_json, progress, table
from replica_manager.cli.streams import stop_heartbeat
from replica_manager.config.schema import BackupSection, Config
from replica_manager.deploy.machine.former_primary import is_stopped_former_primary, running_without_clients
from replica_manager.protocol.control_errors import ControlError
from replica_manager.records.state_files.errors import StateFileError
from replica_manager.state.backups.catalog import Target
from replica_manager.state.backups.directory import (
    Backup,
    BackupError,
    BackupRunning,
    find_damage,
    list_backups,
    reasons_to_keep,
)
from replica_manager.state.backups.halted_backup import take_halted_backup
from replica_manager.state.backups.writing import Outcome, take_backup, verify_backup
from replica_manager.state.loading import Trial
from replica_manager.system.errors import LogsIncomplete
lazy from replica_manager.cli import backup_repository as repository

CHECK_S = 60.0
"""With --schedule, the longest pause between two looks at the clock."""
RETRY_S = 300.0
"""With --schedule, the longest pause after a failed backup."""
SETTING_MAX = 1_000_000_000
UNLOADABLE_HINT = (
    "hint: a repair or a restart may fail too, so keep the cell running; see backup_overdue in the runbook"
)
_COUNT = click.IntRange(0, SETTING_MAX)
_POSITIVE = click.IntRange(1, SETTING_MAX)


@click.command()
@click.argument("directory", type=click.Path(file_okay=False), required=False)
@click.option("--keep-last", type=_POSITIVE, metavar="N", help="Keep the newest N backups.")
@click.option("--keep-daily", type=_COUNT, metavar="N", help="Also keep each day's last backup, for N days.")
@click.option("--keep-weekly", type=_COUNT, metavar="N", help="Also keep each week's last backup, for N weeks.")
@click.option("--interval", "interval_s", type=_POSITIVE, metavar="SECONDS", help="Time between scheduled backups.")
@click.option("--if-due", is_flag=True, help="For timers: write a backup only if this interval has none.")
@click.option("--schedule", is_flag=True, help="Keep running, and write a backup in every interval.")
@click.option("--list", "is_listing", is_flag=True, help="List the backups, and why each is kept.")
@click.option("--verify", is_flag=True, help="List and load each backup. The exit code is 1 if one fails.")
@click.option("--init", "is_init", is_flag=True, help="Create the repository of [backup], and its password.")
@click.option("--updates", is_flag=True, help="List the archived updates with their sequence numbers and times.")
@click.option("--since", type=Point(), help="With --updates, where to begin.  [default: the last backup]")
@click.option("--halted", is_flag=True, help="With pbft or rebft: back up a cell that has lost its quorum.")
@click.option(
    "--accept-loss",
    is_flag=True,
    help="With --halted, or for a former primary, accept that acknowledged writes may be missing.",
)
@timeline_option
@load_option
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
    may_load: bool = True,
    is_init: bool = False,
    updates: bool = False,
    since: Target | None = None,
    timeline: str = "",
    halted: bool = False,
    accept_loss: bool = False,
    **overrides: int | None,
) -> int:
    """Write a backup to DIRECTORY, verify it, then delete expired ones.

    The cell keeps serving. DIRECTORY is on this machine. The defaults come from [backup]. Without DIRECTORY,
    the backup goes to the repository that [backup] names, if any, together with the archive of updates.

    A backup is verified when a fresh instance of the service on this machine has loaded it and given the same digest.
    If it does not load, it is kept, nothing is deleted, and the exit code is 1.
    """
    if sum((if_due, schedule, is_listing or verify)) > 1:
        raise click.UsageError("use only one of --if-due, --schedule and --list")
    if (is_init or updates) and sum((is_init, updates, if_due, schedule, is_listing, verify, bool(directory))) > 1:
        raise click.UsageError(f"--{'init' if is_init else 'updates'} takes neither a directory nor another action")
    if (since or timeline) and not updates:
        raise click.UsageError("--since and --timeline need --updates")
    if directory in ("list", "verify") and not Path(directory).is_dir():
        raise click.UsageError(f"did you mean --{directory}? For a directory of that name, write ./{directory}")
    has_action = any((is_init, updates, if_due, schedule, is_listing, verify))
    is_started = not (has_action or halted) and _start_former_primary(settings.load(), directory, accept_loss)
    if halted or (accept_loss and not is_started):
        has_others = has_action or bool(set(overrides.values()) - {None})
        target = _halted_directory(directory, halted=halted, has_others=has_others)
        return _run_halted(settings.load(), target, output, accept_loss=accept_loss, may_load=may_load)
    config = settings.load()
    rules = _rules(config, directory, overrides)
    if if_due and (reason := _reason_to_skip(config, rules, is_named=bool(directory))):
        return _show_skipped(reason, output)
    if is_init or updates or (rules.repository and not rules.directory):
        if is_init or updates:
            return (
                repository.initialize(config, output)
                if is_init
                else repository.list_updates(config, since, timeline, output)
            )
        if is_listing or verify:
            return repository.list_backups(config, rules, output, verify=verify, may_load=may_load)
        if schedule:
            return repository.run_schedule(config, rules, output, may_load=may_load)
        code = repository.back_up(config, rules, output, if_due=if_due, may_load=may_load)
        return _show_skipped("none is due", output) if code is None else code
    if not rules.directory:
        raise click.UsageError("name a directory, or set `directory` or `repository` in [backup]")
    if is_listing or verify:
        return _list(config, rules, output, verify=verify, may_load=may_load)
    if schedule:
        return _run_schedule(config, rules, output, may_load=may_load)
    return _run_once(config, rules, output, if_due=if_due, may_load=may_load)


def _rules(config: Config, directory: str | None, overrides: dict[str, int | None]) -> BackupSection:
    given: dict[str, Any] = {name: value for name, value in overrides.items() if value is not None}
    if directory == "":
        raise click.BadParameter("the name is empty", param_hint="DIRECTORY")
    if directory is not None:
        given["directory"] = str(Path(directory).absolute())
    return replace(config.backup, **given)


def _start_former_primary(config: Config, directory: str | None, accepts_loss: bool) -> bool:
    """If the cell is a stopped former primary, run it until the command ends, and return True."""
    if not (directory or config.backup.directory or config.backup.repository) or not is_stopped_former_primary(config):
        return False
    try:
        running = running_without_clients(config, progress(), accepts_loss=accepts_loss)
        click.get_current_context().with_resource(running)
    except LogsIncomplete as error:
        raise BackupError(str(error), "add --accept-loss to save what the logs have; later writes are lost") from error
    return True


def _reason_to_skip(config: Config, rules: BackupSection, *, is_named: bool) -> str:
    """Return why the timer, which runs on every host, writes no backup here; empty if it does.

    Every host with a server keeps its own backups, so that none is the only copy.
    """
    if rules.repository and not rules.directory:
        is_host = servers_here(config) and not is_all_local(config)
        return "on this host, the unit spare-archive writes to the repository" if is_host else ""
    if not rules.directory:
        return "[backup] sets no directory"
    if look_at_servers(config).is_standby:
        return "the cell is a standby"
    has_witness = any(is_local(config, MemberId.witness(witness.id)) for witness in config.witness)
    return "this host runs only a witness" if has_witness and not is_named and not servers_here(config) else ""


def _run_once(config: Config, rules: BackupSection, output: str, *, if_due: bool, may_load: bool) -> int:
    try:
        outcome = take_backup(config, rules, progress(), only_if_due=if_due, may_load=may_load)
    except BackupRunning as error:
        if not if_due:
            raise
        return _show_skipped(str(error), output)
    return _show_skipped("none is due", output) if outcome is None else _show_outcome(outcome, output, indent=2)


def _halted_directory(directory: str | None, *, halted: bool, has_others: bool) -> Path:
    if not halted:
        raise click.UsageError("--accept-loss needs --halted")
    if not directory or has_others:
        raise click.UsageError("--halted needs a directory, takes no other action, and deletes no backup")
    return Path(directory).absolute()


def _run_halted(config: Config, directory: Path, output: str, *, accept_loss: bool, may_load: bool) -> int:
    if not fault_model(config.cell).has_membership:
        raise click.UsageError("--halted is for the modes pbft and rebft; for this cell, see Recovery in the runbook")
    outcome = take_halted_backup(config, directory, progress(), accepts_loss=accept_loss, may_load=may_load)
    code = _show_outcome(outcome, output, indent=2)
    count, servers = outcome.exported["liars_needed"], ", ".join(map(str, outcome.exported["vouching_servers"]))
    if not count:
        click.echo("warning: acknowledged writes may be missing, even if no server has lied", err=True)
    elif output != "json":
        click.echo(f"no acknowledged write is missing, unless at least {count} of the servers {servers} lied")
    if code == ExitCode.OK:
        click.echo("stop the old cell before the new one serves, including servers that are unreachable now", err=True)
        click.echo(f"then replace its state: spare restore {shlex.quote(str(directory))} --fresh", err=True)
    return code


def _run_schedule(config: Config, rules: BackupSection, output: str, *, may_load: bool) -> int:
    """Write backups until the process is interrupted. A failed backup is reported and tried again."""
    stop_heartbeat()
    click.echo(f"writing a backup to {rules.directory} every {rules.interval_s} s; Ctrl-C stops", err=True)
    try:
        while True:
            try:
                if outcome := take_backup(config, rules, progress(), only_if_due=True, may_load=may_load):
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


def _show_outcome(outcome: Outcome, output: str, *, indent: int | None) -> int:
    done, trial = outcome.exported, outcome.trial
    if output == "json":
        files = {"file": str(outcome.path), "deleted": list(map(str, outcome.deleted))}
        print_json({**done, **files, **trial.document}, indent=indent)
    else:
        click.echo(f"wrote {outcome.path}\n{bytes_text(done['bytes'])} at sequence {done['point']}")
        click.echo(inert(trial.text))
        click.echo(f"digest {done['digest']}")
        for path in outcome.deleted:
            click.echo(f"deleted {path.name}")
    for path, reason in outcome.undeletable.items():
        click.echo(f"error: {path} has expired but cannot be deleted: {reason}", err=True)
    if trial.result == "failed":
        click.echo(f"error: {outcome.path} does not load; it was kept, and no backup was deleted", err=True)
        click.echo(UNLOADABLE_HINT, err=True)
    return ExitCode.ERROR if outcome.undeletable or trial.result == "failed" else ExitCode.OK


def _list(config: Config, rules: BackupSection, output: str, *, verify: bool, may_load: bool) -> int:
    directory, cell = Path(rules.directory), config.cell.name
    checked = _verify(config, list_backups(directory, cell), may_load=may_load) if verify else {}
    kept = reasons_to_keep(list_backups(directory, cell), rules)
    rows = [_row(listed, reasons, checked.get(listed.path)) for listed, reasons in kept.items()]
    verified_count = sum(row["verified"] for row in rows)
    if output == "json":
        is_verified = verify and verified_count == len(rows) > 0
        print_json({"directory": rules.directory, "verified": is_verified, "backups": rows})
    elif kept:
        cells = [
            (one.path.name, bytes_text(one.size_bytes), ", ".join(why) or "expired", "yes" if row["verified"] else "no")
            for (one, why), row in zip(kept.items(), rows, strict=True)
        ]
        console().print(table(("FILE", "SIZE", "KEPT AS", "VERIFIED"), cells, right=("SIZE",)))
        for listed, row in zip(kept, rows, strict=True):
            if remark := row["problem"] or row["not_loaded"]:
                click.echo(inert(f"{listed.path.name}: {remark}"))
        if verify:
            intact_count = sum(not isinstance(result, str) for result in checked.values())
            click.echo(f"{intact_count} of {len(checked)} are intact, and {verified_count} loaded with the same digest")
    else:
        click.echo(f"{rules.directory} has no backups of cell {cell}")
    return ExitCode.ERROR if verify and (not rows or any(row["problem"] for row in rows)) else ExitCode.OK


def _verify(config: Config, backups: list[Backup], *, may_load: bool) -> dict[Path, Trial | str]:
    """Return for each backup its damage, or else the result of loading it."""
    report = progress()
    return {one.path: find_damage(one) or verify_backup(config, one, report, may_load=may_load) for one in backups}


def _row(backup: Backup, reasons: list[str], checked: Trial | str | None) -> dict[str, Any]:
    """Describe a backup by what `--verify` has just found, and otherwise by the directory's record."""
    is_verified, not_loaded = backup.is_verified, None
    problem = backup.problem or (backup.load_problem and f"it did not load: {backup.load_problem}")
    if isinstance(checked, str):
        is_verified, problem = False, checked
    elif checked is not None and checked.result == "untried":
        is_verified, not_loaded = False, checked.text
    elif checked is not None:
        is_verified = checked.result == "verified"
        problem = "" if is_verified else checked.text
    return (
        {"file": str(backup.path), "taken": backup.taken.isoformat(), "point": backup.point, "bytes": backup.size_bytes}
        | {"digest": backup.digest, "kept_as": reasons, "problem": problem or None}
        | {"verified": is_verified, "not_loaded": not_loaded}
    )
