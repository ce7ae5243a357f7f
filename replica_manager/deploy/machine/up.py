"""Starts a one-machine cell (keys, disks, networks and a detached process per member) and waits until it serves."""

import os
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from agreement.identifiers import MemberId
from replica_manager.admin.fault_model import fault_model
from replica_manager.config.applied import read_applied
from replica_manager.config.paths import (
    BOOTSTRAP_MARK,
    CATCHING_UP_MARK,
    SERVED_MARK,
    CellPaths,
    MemberKind,
    mark_served,
)
from replica_manager.config.schema import Config
from replica_manager.deploy.import_state import confirm_import, import_words
from replica_manager.deploy.machine.cleanup import has_leftovers
from replica_manager.deploy.machine.directories import LOST_AND_FOUND, claim, require_own, require_usable_directory
from replica_manager.deploy.machine.down import (
    discard,
    has_remains,
    plan_down,
    plan_fresh,
    require_disks_mounted,
    require_no_foreign_disk,
    require_no_linked_member,
    take_down,
    take_down_whole,
)
from replica_manager.deploy.machine.member_process import (
    MemberCommand,
    member_command,
    published_addresses,
    start_member,
    tail_of,
)
from replica_manager.deploy.machine.mode_change import require_compatible_mode
from replica_manager.deploy.machine.network.cell_network import CellNetwork
from replica_manager.deploy.machine.proxy_process import start_proxy
from replica_manager.deploy.machine.readiness import wait_until_serving
from replica_manager.deploy.machine.restart_plan import (
    PLAIN,
    Restart,
    kept_pauses,
    require_complete_logs,
    reset_witnesses,
    set_absent_aside,
    set_pause,
)
from replica_manager.deploy.machine.software_tpms import install_tpms, start_tpms
from replica_manager.deploy.machine.state_disks import attach_state_disks
from replica_manager.deploy.machine.storage_record import require_no_abandoned_disks
from replica_manager.deploy.machine.supervisor.process import ensure_supervisor
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.records.home import require_no_copy
from replica_manager.records.processes import ProcessRecord, ProcessRecords, Reporter, find_supervisor
from replica_manager.records.replacement import Replacement
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.server.storage.clean_stop import CLEAN, FORMER_CELL
from replica_manager.services.cell_gateway import configured_gateway
from replica_manager.state.presence import (
    checked_start,
    evidence_of_state,
    forget_promotion,
    record_presence,
    recorded_presence,
)
from replica_manager.state.standby.roles import require_durable_pair
from replica_manager.state.starting import Disks, Start
from replica_manager.system.durable_files import make_mark, remove_mark, replace_file
lazy from replica_manager.admin.byzantine.reconfiguration import try_to_enrol_tpms
lazy from replica_manager.admin.pki.cell_keys import ensure_keys
lazy from replica_manager.admin.pki.signing_keys import ensure_membership

START_MARGIN_S = 60.0
"""Time allowed in addition to `boot_ms`, for keys, the first connections between servers and the first agreement."""


def has_served(paths: CellPaths) -> bool:
    """Return whether the cell has ever served. If so, its state may contain acknowledged requests."""
    return (paths.state_dir / SERVED_MARK).exists()


def find_disks(config: Config) -> Disks:
    """Return what the disks of a one-machine cell hold."""
    paths = CellPaths.of(config)
    if has_served(paths):
        servers = (path for path in paths.state_dir.glob("s[0-9]*") if f".{FORMER_CELL}-" not in path.name)
        return Disks.STATE if any(map(_has_content, servers)) else Disks.REMAINS
    if (mark := paths.state_dir / BOOTSTRAP_MARK).exists():
        return Disks.UNFINISHED_RESTORE if mark.read_bytes() else Disks.UNFINISHED_BOOTSTRAP
    is_discarded = recorded_presence(config) is False  # The deletion may have been interrupted.
    return Disks.REMAINS if has_remains(config) and not is_discarded else Disks.NOTHING


def has_had_state(config: Config) -> bool:
    """Return whether anything shows that the cell has had a state which the operator has not discarded."""
    disks = find_disks(config)
    return bool(evidence_of_state(config, None)) if disks is Disks.NOTHING else disks is not Disks.UNFINISHED_BOOTSTRAP


def _has_content(path: Path) -> bool:
    try:
        return any(entry.name != LOST_AND_FOUND for entry in path.iterdir())
    except OSError:
        return True  # It is the image of a disk, or its server will report the error.


def check_start(config: Config, *, fresh: bool, imports: bool, report: Reporter | None = None) -> Start:
    """Return from what the cell would start. Call this before stopping or deleting anything for that start.

    Raises:
        ControlError: the start is refused.
    """
    require_usable_directory(config)
    require_durable_pair(config)
    if fresh:
        require_no_copy(config, changes_state=True, deletes=True)
        require_no_linked_member(config)
    if fresh or not has_served(CellPaths.of(config)):  # A new cell deletes what an unfinished one has left.
        require_disks_mounted(config)
        require_no_foreign_disk(config)
    else:
        require_no_abandoned_disks(config)
    configured_gateway(config)  # a missing secret should be reported before the domains boot
    return checked_start(config, find_disks(config), fresh=fresh, imports=imports, report=report)


def is_running(config: Config) -> bool:
    """Return whether all members of the cell are running.

    Raises:
        ProcessError: some members are running and others have exited.
    """
    records = ProcessRecords(CellPaths.of(config).processes)
    # A server that the operator told to leave does not count as missing.
    wanted = [record for record in records.read() if not records.is_held(record.kind, record.member)]
    return bool(wanted) and _all_run(wanted, config)


def has_running_member(config: Config) -> bool:
    """Return whether any member of the cell is running."""
    return any(record.is_alive for record in ProcessRecords(CellPaths.of(config).processes).read())


def bring_up(
    config: Config,
    network: CellNetwork,
    report: Reporter,
    command_of: MemberCommand = member_command,
    margin_s: float = START_MARGIN_S,
    restart: Restart = PLAIN,
    imported: ImportedState | None = None,
    *,
    is_checked: bool = False,
) -> str:
    """Start a stopped cell and wait until it serves. Return `serving`, `degraded` or `standby`.

    A cell that has served before restarts from its disks. On failure or Ctrl-C, everything that was started is stopped.

    Args:
        config: complete, validated configuration.
        margin_s: time to wait in addition to `boot_ms`.
        restart: the operator's options for restarting from existing state.
        imported: the initial state of a new cell, if any.
        is_checked: the caller has called `check_start`, and may have discarded the state since.

    Raises:
        StartRefused: the cell has lost its state. Nothing was changed.
        ForeignDirectory: the directories do not belong to this cell. Nothing was changed.
        ImportFailed: a domain does not hold the imported state.
        LogsIncomplete: acknowledged requests may be missing, and the operator has not accepted that.
        ControlError: the cell cannot be started. The hint has the end of the failed member's log.
    """
    require_own(config)
    paths = CellPaths.of(config)
    if imported is not None and has_served(paths):
        raise ProcessError(f"the cell {config.cell.name} already has a state", "only a new cell can import a state")
    if not is_checked:
        check_start(config, fresh=False, imports=imported is not None, report=report)
    clear_leftovers(config, network, report)
    try:
        records = _start(config, network, paths, report, command_of, restart, imported)
        limit_s = restart.wait_s or config.timeouts.boot_ms / 1000 + margin_s
        is_paused = any(kept_pauses(config).values())
        wait = partial(
            wait_until_serving,
            config,
            records,
            report,
            limit_s,
            may_be_degraded=bool(restart.without),
            is_paused=is_paused,
            is_upgrade=bool(restart.pause_id),
        )
        state = wait()
        if config.cell.has_tpms and has_served(paths):
            repair_tpms(config, report)
            state = wait()
        if imported is not None:
            confirm_import(config, imported, report)
        mark_served(paths.state_dir)
        paths.start_mark.touch()
        if imported is not None:  # Until now, the former state could have been put back.
            forget_promotion(config)
        remove_mark(paths.state_dir / BOOTSTRAP_MARK)
        remove_mark(paths.state_dir / CATCHING_UP_MARK)
        if restart.is_paused:
            return state
        if not fault_model(config.cell).has_membership:  # there, an absent server stays a member
            set_absent_aside(config, restart, report)
        gateway = configured_gateway(config, lambda line: report(f"warning: {line}"), is_running=True)
        # Start it last, so that the first request finds every server, and none precedes the check of an import.
        start_proxy(config, network, gateway, report)
        if config.cell.restart == "always":
            ensure_supervisor(paths, report)
        paths.start_mark.unlink(missing_ok=True)
        return state
    except BaseException:
        # This includes Ctrl-C: never leave a partly started cell behind.
        report("stopping what was started")
        take_down_whole(config, network, report)
        with suppress(OSError, ProcessError):
            if find_disks(config) is Disks.UNFINISHED_BOOTSTRAP:
                record_presence(config, report, has_state=False)
        raise


def repair_tpms(config: Config, report: Reporter) -> None:
    """Start the software TPMs that a running cell lacks, and enrol those that have restarted."""
    if config.cell.has_tpms:
        start_tpms(config)
        try_to_enrol_tpms(config, report)


def stored_config(runtime_dir: Path) -> Config | None:
    """Return the configuration that the cell in `runtime_dir` was started with, or `None` if there is none."""
    try:
        return read_applied(runtime_dir / "cell.json")
    except FileNotFoundError, NotADirectoryError, msgspec.DecodeError, UnicodeDecodeError:
        return None


def _all_run(records: Sequence[ProcessRecord], config: Config) -> bool:
    """Return whether all members are running. Raise `ProcessError` if only some are, so that the operator decides."""
    ended = [record for record in records if not record.is_alive]
    if ended and len(ended) < len(records):
        names = ", ".join(record.name for record in ended)
        is_supervised = find_supervisor(CellPaths.of(config)) is not None
        by_hand = "restart a server with `spare server join N`, or stop the rest with `spare deploy --stop`"
        if any(record.kind == "proxy" for record in ended):
            by_hand = "run `spare deploy --stop`, and then `spare deploy` again"
        advice = "the supervisor will restart it; see `spare events`" if is_supervised else by_hand
        hint = f"{advice}\n{tail_of(Path(ended[0].log), ended[0].log_offset)}"
        raise ProcessError(f"the cell {config.cell.name} is running without {names}", hint)
    return not ended


def clear_leftovers(config: Config, network: CellNetwork, report: Reporter) -> None:
    """Remove whatever a killed cell left behind, except its persistent state.

    Raises:
        ProcessError: something cannot be removed.
    """
    if has_leftovers(CellPaths.of(config), network):
        report("removing what a killed cell left behind")
        take_down(config, network, plan_down(config, purge=False), report)


def _start(
    config: Config,
    network: CellNetwork,
    paths: CellPaths,
    report: Reporter,
    command_of: MemberCommand,
    restart: Restart,
    imported: ImportedState | None,
) -> Sequence[ProcessRecord]:
    """Prepare the directories, keys, disks and networks, and start the members' processes without waiting."""
    is_new = not has_served(paths)
    if is_new and restart.without:
        raise ProcessError("a new cell must start with all its servers", "remove --without")
    if config.cell.has_tpms and restart.without:
        message = "the TPMs have restarted, so the cell needs the votes of all its servers"
        raise ProcessError(message, "remove --without; if a server is lost, see `spare backup --halted`")
    if is_new:
        # Discard the remains of a failed first start. They contain no acknowledged requests.
        discard(plan_fresh(config))
    claim(config)
    if imported is None or not imported.is_first:  # A repeated start would begin empty, and so undo a first import.
        paths.start_mark.touch()
    if is_new:
        replace_file(paths.state_dir / BOOTSTRAP_MARK, b"" if imported is None or imported.is_first else b"restore")
    if is_new and imported is None:
        forget_promotion(config)
    record_presence(config, report, has_state=True)
    for server in config.server if restart.without else ():
        if server.id not in restart.without:  # before a revoked key is exchanged for a new one
            Replacement(config, MemberId.server(server.id)).require_current_state()
    issue_keys(config, paths.keys)
    install_tpms(config, [server.id for server in config.server])
    has_membership = fault_model(config.cell).has_membership
    if is_new and has_membership:
        ensure_membership(config, paths.keys, is_new_cell=True)
    attach_state_disks(config, report)
    if not is_new:
        require_compatible_mode(config)
        require_complete_logs(config, restart)  # after mounting: the log markers are on those disks
        reset_witnesses(config, restart)
        if not all(os.path.exists(paths.state("server", server.id) / CLEAN) for server in config.server):
            make_mark(paths.state_dir / CATCHING_UP_MARK)  # A failed start stops the servers cleanly.
        report("restarting the cell from its disks")
    set_pause(config, restart, is_new=is_new)
    network.up(report)
    publish = published_addresses(config)
    options = Restart((), restart.accepts_loss) if has_membership else restart
    records: list[ProcessRecord] = []
    for kind, member in _members(config, restart):
        # Members cannot tell a new cell from a lost log, so they are told explicitly.
        words = ("--bootstrap", *import_words(kind, imported)) if is_new else options.words(kind)
        command = (*command_of(kind, member, config.path), *words)
        records.append(start_member(paths, network, kind, member, command, publish.get((kind, member), "")))
        report(f"{kind} {member}: process {records[-1].identity.pid}, log {records[-1].log}")
    return records


def _members(config: Config, restart: Restart) -> Sequence[tuple[MemberKind, int]]:
    """Return the members to start, in start order."""
    return [
        *(("witness", witness.id) for witness in config.witness),
        *(("server", server.id) for server in config.server if server.id not in restart.without),
    ]


def issue_keys(config: Config, directory: Path, *, always: bool = False) -> Sequence[str]:
    """Create the cell's certificate authority and issue missing or due certificates. Return the members that got one.

    Raises:
        KeysError: a file cannot be read or written, or belongs to another cell.
    """
    return ensure_keys(config, directory, always=always)
