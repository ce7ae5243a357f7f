"""Starts and stops a one-machine cell for an operator: the lock, checks and questions around `up` and `down`."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from pathlib import Path

from images.services.schema import DESCRIPTION_FILE
from replica_manager.admin.cell_view import look
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.operations import prepare_stop
from replica_manager.config.byzantine_rules import proxy_address
from replica_manager.config.findings import ConfigError
from replica_manager.config.paths import CellPaths, is_provisional
from replica_manager.config.schema import Config
from replica_manager.deploy.errors import STILL_PAUSED
from replica_manager.deploy.import_state import read_import
from replica_manager.deploy.interface import Operator
from replica_manager.deploy.machine.directories import require_own, require_unmoved
from replica_manager.deploy.machine.down import discard, plan_down, plan_fresh, take_down
from replica_manager.deploy.machine.follower_process import note_missing_follower
from replica_manager.deploy.machine.former_state import (
    has_state,
    hidden_state,
    keep_state,
    kept_until_replaced,
    require_none_returning,
    settle,
)
from replica_manager.deploy.machine.lock import at_work
from replica_manager.deploy.machine.network.cell_network import network_of
from replica_manager.deploy.machine.proxy_process import gateway_url, has_plain_proxy, is_gateway_current, start_proxy
from replica_manager.deploy.machine.readiness import require_warm
from replica_manager.deploy.machine.restart_plan import Restart, kept_pauses, require_no_outage
from replica_manager.deploy.machine.supervisor.process import ensure_supervisor, restart_what_ended
from replica_manager.deploy.machine.up import (
    bring_up,
    check_start,
    clear_leftovers,
    find_disks,
    has_had_state,
    has_running_member,
    has_served,
    is_running,
    repair_tpms,
    stored_config,
)
from replica_manager.protocol.applying import STANDBY
from replica_manager.protocol.control_errors import ForeignDirectory, ProcessError
from replica_manager.protocol.health import SERVES
from replica_manager.records.events.file import set_aside
from replica_manager.records.processes import ProcessRecords, Reporter
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.server.domains.disk_images import require_supported_disks
from replica_manager.services.cell_gateway import configured_gateway
from replica_manager.services.description_check import load_description
from replica_manager.state.presence import record_presence
from replica_manager.state.standby.roles import require_may_start, warn_of_lost_records
from replica_manager.state.started_role import A_STANDBY, SERVING, StartedRole, started_role
from replica_manager.state.starting import Disks


def start_cell(
    config: Config, operator: Operator, restart: Restart, import_file: Path | None, digest: str, *, fresh: bool
) -> bool:
    """Start a cell, or what a running one lacks. Return False if it is still degraded.

    A new cell loads `import_file`, which must have the `digest` unless that is empty. `fresh` sets the former state
    aside; see `former_state`.
    """
    require_own(config)  # before locking: another cell's lock may be held by a command that waits at a prompt
    with cell_lock(config, operator):
        return start_locked(config, operator, restart, import_file, digest, fresh=fresh)


def stop_cell(config: Config, operator: Operator, *, purge: bool) -> None:
    """Stop the cell that was started with `config`. `purge` also deletes its persistent state."""
    with cell_lock(config, operator, is_required=purge):
        stop_locked(config, operator, purge=purge)


def stop_locked(config: Config, operator: Operator, *, purge: bool) -> None:
    """Like `stop_cell`, for a caller that holds the lock."""
    plan = plan_down(config, purge=purge)
    is_question = bool(plan.members or plan.removed or operator.dry_run)
    if is_question and not operator.confirm(plan.lines, needs_answer=purge):
        return
    report = operator.progress()
    if plan.members and not purge:
        prepare_stop(config, report)
    take_down(config, network_of(config), plan, report)
    if not purge:
        _note_state(config, report)
    report(f"cell {config.cell.name} is down")


def _note_state(config: Config, report: Reporter) -> None:
    """Record the state of a cell that an earlier release has started. A failed disk must not fail the command."""
    with suppress(OSError, ProcessError):
        if has_state(config):
            record_presence(config, report, has_state=True)


def started_config(config: Config, *, purge: bool) -> Config:
    """Return the configuration that the cell was started with, or else the one in the file.

    Raises:
        ForeignDirectory: another cell was started there, or `--purge` would delete a different `state_dir` than the
            file names.
    """
    require_own(config)
    require_unmoved(config)
    stored = stored_config(Path(config.cell.runtime_dir)) or config
    if purge and stored.cell.state_dir != config.cell.state_dir:
        # Two copies of a project share the cell name and thus the default runtime_dir. These remains are from the other
        # copy.
        raise ForeignDirectory(
            f"the cell {stored.cell.name} that was started with runtime_dir {stored.cell.runtime_dir} has its state in "
            f"{stored.cell.state_dir}, not in {config.cell.state_dir}",
            f"remove what is left of it first: spare cell down --runtime-dir {stored.cell.runtime_dir}",
        )
    return stored


def start_locked(
    config: Config,
    operator: Operator,
    restart: Restart,
    import_file: Path | None,
    digest: str,
    *,
    fresh: bool,
    standby: str = "",
    is_restore: bool = False,
    apply: Callable[[], None] | None = None,
) -> bool:
    """Like `start_cell`, for a caller that holds the lock. Only the supervisor can then interfere.

    If the cell is already running, this calls `apply` instead of starting it. `standby` is `ImportedState.standby`.
    With `is_restore`, the cell counts as having had a state, so it may not start empty if the import fails.
    """
    require_own(config)  # again under the lock, so that another cell's processes are not mistaken for ours
    require_unmoved(config)
    require_none_returning(config)
    require_may_start(config, fresh=fresh or import_file is not None, digest=digest, is_here=True)
    if not fresh:
        for server in config.server:
            require_supported_disks(config, server.id)
    warn_of_lost_records(config, operator.note)
    if not operator.dry_run:
        settle(config, operator.progress())  # first, because the members of a killed restore keep running
    imported = _checked_import(config, operator, import_file, digest, fresh=fresh)
    if operator.dry_run and is_provisional(config):
        operator.show("would undo the unfinished restore, import or upgrade, and put the former state back")
    elif fresh:
        if is_running(config):
            raise _running_error(config, operator)
    elif (is_healthy := _maintain_running(config, operator, restart, apply)) is not None:
        return is_healthy
    if not is_provisional(config):
        check_start(config, fresh=fresh, imports=imported is not None, report=operator.note)
    old_state = [*plan_fresh(config), *hidden_state(config)] if fresh else []
    if imported is not None:
        imported = imported._replace(standby=standby, is_first=not (is_restore or has_had_state(config)))
        require_outside(imported.path, old_state, operator)
    if operator.dry_run:
        loading = [] if imported is None else [f"load the state in {imported.path} into every domain"]
        for line in (*replacement_lines(old_state), *_risk_lines(config, restart), *_up_lines(config), *loading):
            operator.show(f"would {line}")
        return True
    if risks := _risk_lines(config, restart):
        operator.confirm(risks)
    if old_state:
        _prepare_replacement(config, operator, old_state)
        if imported is not None and has_served(CellPaths.of(config)):
            with kept_until_replaced(config, operator.progress(), is_saved=bool(restart.pause_id)):
                return _start(config, operator, restart, imported)
        if find_disks(config) in (Disks.STATE, Disks.REMAINS):
            keep_state(config, operator.progress())
        record_presence(config, operator.progress(), has_state=imported is not None and not imported.is_first)
        discard(old_state)  # What is left has answered no client.
        for event_file in sorted(CellPaths.of(config).supervisor_event_file.parent.glob("*events*.jsonl")):
            set_aside(event_file)
    return _start(config, operator, restart, imported)


def _maintain_running(
    config: Config, operator: Operator, restart: Restart, apply: Callable[[], None] | None
) -> bool | None:
    """Restart what a running cell lacks, and return the result of `start_cell`. Return None if it is down."""
    is_supervised = config.cell.restart == "always" and not operator.dry_run
    if has_running_member(config):
        _require_no_recovery(config, operator, restart)
    if is_supervised and restart_what_ended(config, operator.progress()):
        if apply:
            operator.note("the cell file was not applied; repeat the command when the members are back")
        return False
    if not is_running(config):
        return None
    is_start_unfinished = CellPaths.of(config).start_mark.exists()
    if is_start_unfinished and _must_begin_again(config):
        operator.note(f"the last start of cell {config.cell.name} was interrupted before the cell could serve")
        return None
    if not operator.dry_run:
        repair_tpms(stored_config(Path(config.cell.runtime_dir)) or config, operator.progress())
    if apply:
        apply()
    else:
        operator.note(f"cell {config.cell.name} is already running; `spare deploy` applies an edited file")
    if is_start_unfinished:
        _finish_start(config, operator)
    if not operator.dry_run:
        _note_state(config, operator.progress())
    if is_supervised:
        ensure_supervisor(CellPaths.of(config), operator.progress())
    _renew_gateway(config, operator)
    if _warn_of_pause(config, operator.progress()):
        return False
    if apply and not operator.dry_run and (state := look(config).shown_state) not in ("serving", STANDBY):
        operator.note(f"warning: the state of cell {config.cell.name} is {state}; see `spare status`")
        return False
    return True


def _must_begin_again(config: Config) -> bool:
    """Return whether a killed start has left an unverified restore, or too few members to serve."""
    if find_disks(config) is Disks.UNFINISHED_RESTORE:
        return True
    records = ProcessRecords(CellPaths.of(config).processes).read()
    if sum(record.kind == "server" for record in records) == len(config.server):
        return False  # The cell may have served, and merely be changing its leader.
    view = look(config)
    return view.state not in (*SERVES, STANDBY) and not any(status.takes_commands for status in view.answers.values())


def _finish_start(config: Config, operator: Operator) -> None:
    """Start the proxy or the gateway, which a killed command may not have done."""
    if operator.dry_run:
        operator.show("would finish the interrupted start")
        return
    started = stored_config(Path(config.cell.runtime_dir)) or config
    if all(record.kind != "proxy" for record in ProcessRecords(CellPaths.of(config).processes).read()):
        start_proxy(started, network_of(started), configured_gateway(config, is_running=True), operator.progress())
    CellPaths.of(config).start_mark.unlink()


def _warn_of_pause(config: Config, report: Reporter) -> bool:
    """Return whether an unfinished upgrade keeps a server paused."""
    if is_paused := any(kept_pauses(config).values()):
        report(f"warning: cell {config.cell.name} is paused; {STILL_PAUSED}")
    return is_paused


def replacement_lines(old_state: Sequence[Path]) -> list[str]:
    """Describe for a plan what becomes of these logs and disks."""
    return [f"set {path} aside" for path in old_state]


def require_outside(file: Path, old_state: Sequence[Path], operator: Operator) -> None:
    """Refuse a state file that would be moved with the state that it replaces."""
    if any(file.resolve().is_relative_to(path.resolve()) for path in old_state):
        raise operator.usage_error(f"--fresh would set {file} aside; move it out of the cell's directories")


def _prepare_replacement(config: Config, operator: Operator, old_state: Sequence[Path]) -> None:
    operator.confirm(replacement_lines(old_state))
    if is_running(config):  # the supervisor may have restarted members during the prompt
        raise _running_error(config, operator)
    # Clean up first: a killed cell may still have processes and mounts in these directories.
    clear_leftovers(config, network_of(config), operator.progress())


def _start(config: Config, operator: Operator, restart: Restart, imported: ImportedState | None) -> bool:
    """Bring the cell up, and tell the operator what it does now. Return False if that needs attention."""
    report = operator.progress()
    state = bring_up(config, network_of(config), report, restart=restart, imported=imported, is_checked=True)
    note_missing_follower(config, report)
    role = StartedRole(A_STANDBY) if state == STANDBY else started_role(config)
    if role.text == A_STANDBY:
        report(f"cell {config.cell.name} is a standby, and serves no clients")
        return state != "degraded"
    if role != StartedRole(SERVING):
        report(f"warning: cell {config.cell.name} is {'; '.join(filter(None, role))}")
        return False
    require_warm(config)
    if restart.pause_id:
        return state == "serving"
    if _warn_of_pause(config, report):
        return False
    how = "serves" if state == "serving" else "serves, but is degraded (see spare status)"
    report(f"cell {config.cell.name} {how}; clients connect to {', '.join(_client_addresses(config))}")
    return state == "serving"


def cell_lock(config: Config, operator: Operator, *, is_required: bool = True) -> AbstractContextManager[object]:
    """Acquire the lock that keeps other commands from starting or stopping members.

    The lock is also held during confirmation prompts, so that the plan shown stays valid. A dry run takes none.

    Args:
        is_required: if false, continue when locking fails, so that a cell with a failed disk can still be stopped.

    Raises:
        ProcessError: locking failed and `is_required` is true.
    """
    lock = ExitStack()
    if not operator.dry_run:
        try:
            lock.enter_context(at_work(config, operator.progress()))
        except ProcessError as error:
            if is_required:
                raise
            operator.progress()(f"{error}; continuing without the lock")
    return lock


def _renew_gateway(config: Config, operator: Operator) -> None:
    """Start, restart or stop the gateway of a running cell, if the description or the secrets now call for that."""
    report, started = operator.progress(), stored_config(Path(config.cell.runtime_dir)) or config
    gateway = configured_gateway(config, lambda line: report(f"warning: {line}"), is_running=True)
    if is_gateway_current(started, gateway):
        return
    step = "start the gateway with the current rules and secrets" if gateway else "stop the gateway"
    if operator.dry_run:
        operator.show(f"would {step}")
        return
    start_proxy(started, network_of(started), gateway, report)
    result = "the gateway runs" if gateway else "the gateway is stopped"
    report(f"{result}; clients connect to {', '.join(_client_addresses(started))}")


def _require_no_recovery(config: Config, operator: Operator, restart: Restart) -> None:
    """Fail if a running cell needs a manual recovery, instead of just reporting that it is already running."""
    view = look(config)
    if (restart.without or restart.accepts_loss) and view.state not in SERVES:
        raise operator.usage_error(
            f"the cell {config.cell.name} is running: run `spare deploy --stop` first, then repeat this command"
        )
    require_no_outage(view.answers.values())


def _running_error(config: Config, operator: Operator) -> Exception:
    return operator.usage_error(
        f"the cell {config.cell.name} is running: run `spare deploy --stop` before using --fresh"
    )


def _checked_import(
    config: Config, operator: Operator, file: Path | None, digest: str, *, fresh: bool
) -> ImportedState | None:
    """Verify the file to import, if any. Call this before starting or deleting anything.

    Raises:
        StateFileError: the file is damaged or does not fit this cell.
    """
    if file is None:
        if digest:
            raise operator.usage_error("--digest needs --import")
        return None
    if is_running(config) or (has_state(config) and not fresh):
        raise operator.usage_error(
            f"the cell {config.cell.name} already has a state; to replace it, run `spare deploy --stop` and add --fresh"
        )
    return read_import(config, file.absolute(), digest, operator.progress())


def _risk_lines(config: Config, restart: Restart) -> list[str]:
    """Describe what `--without` and `--accept-loss` may cost, for the operator to confirm."""
    if fault_model(config.cell).has_membership:
        return []  # the absent server stays a member, and catches up when it is started
    lines = [
        (
            f"continue without server {server}: if it is still running anywhere, clients get conflicting replies; "
            "writes that only it has are lost, and its log and disks are set aside"
        )
        for server in restart.without
    ]
    if lines and restart.accepts_loss:
        lines.append("continue from logs that may be outdated: acknowledged writes that they lack are lost")
    return lines


def _up_lines(config: Config) -> list[str]:
    members = [f"server {server.id}" for server in config.server]
    members += [f"witness {witness.id}" for witness in config.witness]
    if configured_gateway(config):
        members.append("the gateway")
    elif has_plain_proxy(config):
        members.append("the proxy")
    networks = ["create the cell's network namespaces"] if config.cell.network == "namespaces" else []
    size_mib = config.cell.state_disk_mib
    disks = [f"mount a disk of {size_mib} MiB for server {server.id}" for server in config.server if size_mib]
    return ["issue keys that are missing or due", *disks, *networks, *(f"start {member}" for member in members)]


def _client_addresses(config: Config) -> list[str]:
    if option := _listener_option(config):
        return [f"`spare proxy {option} ADDRESS:PORT`"]
    if url := gateway_url(config):
        return [f"the gateway at {url}"]
    if has_plain_proxy(config):
        return [f"the proxy at {proxy_address(config)[0].text}"]
    return [server.publish or server.public_address for server in config.server]


def _listener_option(config: Config) -> str:
    try:
        service = load_description(config.path.with_name(DESCRIPTION_FILE))
    except ConfigError:
        return ""
    return "--nfs-listen" if service.nfs else "--postgres-listen" if service.served_database else ""
