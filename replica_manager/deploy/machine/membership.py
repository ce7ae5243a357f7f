"""Starts and stops the processes of servers that join or leave a cell on this machine."""

import contextlib
from collections.abc import Iterator

from agreement.identifiers import MemberId
from replica_manager.admin.byzantine.orders import polls
from replica_manager.admin.cell_view import CellView, ask_status, look_at_servers
from replica_manager.admin.commands import send_command
from replica_manager.admin.control_client import ControlClient
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.maintenance import LEAVE_S, is_confirmed_to_serve, wait_until_left
from replica_manager.config.applied import store_applied_by
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.deploy.machine.apply import require_applicable, require_joinable
from replica_manager.deploy.machine.directories import claim, require_own, require_unmoved
from replica_manager.deploy.machine.lock import at_work
from replica_manager.deploy.machine.member_process import member_command, start_member
from replica_manager.deploy.machine.network.cell_network import CellNetwork, network_of
from replica_manager.deploy.machine.readiness import STARTING, progress_of, require_alive
from replica_manager.deploy.machine.software_tpms import install_tpms, stop_tpms
from replica_manager.deploy.machine.state_disks import attach_state_disks
from replica_manager.deploy.machine.up import issue_keys
from replica_manager.protocol.applying import STANDBY
from replica_manager.protocol.control_errors import ControlError, ControlTimeout, ControlUnavailable, ProcessError
from replica_manager.protocol.control_methods import Control
from replica_manager.records.processes import ProcessRecord, ProcessRecords, Reporter
from replica_manager.system.processes import end_all, wait_for

POLL_S = 0.2
TIMEOUT_S = 30.0
START_S, STOP_S = 120.0, 30.0


def leave(config: Config, server: int, report: Reporter) -> None:
    """Make `server` leave the cell and exit. The supervisor does not restart it until `join`.

    Raises:
        ControlError: the server cannot leave now.
    """
    records = ProcessRecords(CellPaths.of(config).processes)
    with at_work(config, report):
        record = _record(records, server)
        records.hold("server", server)
        try:
            _ask_to_leave(config, server)
        except BaseException:
            records.release("server", server)
            raise
        report(f"server {server} is leaving")
        if wait_for(lambda: not _runs(config, server, record), LEAVE_S, POLL_S):
            wait_until_left(config, server)
            return
        view = look_at_servers(config)
        if view.answers and not set(_live_servers(view)) - {server}:
            # The other servers left or crashed after this one was asked to leave.
            records.release("server", server)
            raise ProcessError(
                f"server {server} cannot leave: it is the last one", "to stop the cell, run: spare deploy --stop"
            )
        if record is None:
            raise ControlTimeout(f"server {server} has not exited after {LEAVE_S:g} s", "see spare events")
        # The departure may not be agreed yet. If not, the others will order it once the process is gone.
        report(f"server {server} did not exit by itself")
        end_all([record.identity], TIMEOUT_S, lambda pid: report(f"process {pid} was killed"))
        wait_until_left(config, server)


def _runs(config: Config, server: int, record: ProcessRecord | None) -> bool:
    """Return whether a server is running. Without a process record, check whether its control socket accepts."""
    if record is not None:
        return record.is_alive
    try:
        with ControlClient(CellPaths.of(config).control_socket(server), TIMEOUT_S):
            return True
    except ControlUnavailable:
        return False


def _ask_to_leave(config: Config, server: int) -> None:
    try:
        send_command(config, server, Control.leave())
    except ControlTimeout:
        raise
    except ControlUnavailable:
        view = look_at_servers(config)
        if not view.answers or server in _live_servers(view):
            raise  # the cell is down, or the others have not yet noticed that this server is


def join(config: Config, server: int, network: CellNetwork, report: Reporter, limit_s: float) -> None:
    """Start `server` unless it is running, and wait until it serves or is part of a standby.

    Raises:
        ProcessError: the server cannot be started, or exits.
        ControlTimeout: it does not serve in time.
        ControlUnavailable: the cell is not running.
        RequestRefused: as for `is_confirmed_to_serve`.
    """
    with at_work(config, report):
        record = _started(config, server, network, report)
    # Wait without the lock: this server may be waiting for another one, which a second command has to start.
    _await_service(config, record, report, limit_s)


def _started(config: Config, server: int, network: CellNetwork, report: Reporter) -> ProcessRecord:
    paths = CellPaths.of(config)
    records = ProcessRecords(paths.processes)
    if not any(record.is_alive for record in records.read()):
        raise ControlUnavailable(f"cell {config.cell.name} is not running", "start it: spare deploy")
    record = _record(records, server)
    if record is None or not record.is_alive:
        require_unmoved(config)
        require_applicable(config)
        if not fault_model(config.cell).liars_max:  # A server that lies about its release must not keep another out.
            require_joinable(config)
        store_applied_by(config, "server", server)
        publish = next(section.publish for section in config.server if section.id == server)
        command = member_command("server", server, config.path)
        record = start_member(paths, network, "server", server, command, publish)
        report(f"server {server}: process {record.identity.pid}, log {record.log}")
    records.release("server", server)
    return record


def _await_service(config: Config, record: ProcessRecord, report: Reporter, limit_s: float) -> None:
    shown = ""

    def serves() -> bool:
        nonlocal shown
        require_alive(record)
        view = look_at_servers(config)
        progress = progress_of(record.member, view.answers.get(record.member, STARTING))
        if progress != shown:
            report(f"{record.name}: {progress}")
            shown = progress
        if not is_confirmed_to_serve(view, record.member):
            return False
        is_live = progress == "degraded" and record.member in _live_servers(view)
        return bool(view.verdict) or progress in ("serving", STANDBY) or is_live

    if not wait_for(serves, limit_s, POLL_S):
        raise ControlTimeout(f"{record.name} is not serving after {limit_s:g} s: {shown}", "see spare events")


def _record(records: ProcessRecords, server: int) -> ProcessRecord | None:
    found = (record for record in records.read() if (record.kind, record.member) == ("server", server))
    return next(found, None)


def _live_servers(view: CellView) -> list[int]:
    return [row.server for row in view.newest.servers if row.live]


# -- a change of the membership, with `pbft` or `rebft` ------------------------------------------------------


@contextlib.contextmanager
def following_the_file(config: Config, report: Reporter) -> Iterator[None]:
    """Start the servers that the file adds. If the block succeeds, stop those that it lacks, and keep their disks.

    Raises:
        ControlError: the directories are not the running cell's, or a server does not start.
    """
    require_own(config)
    require_unmoved(config)
    paths, wanted = CellPaths.of(config), {server.id for server in config.server}
    records = ProcessRecords(paths.processes)
    with at_work(config, report):
        known = {
            record.member: record
            for record in records.read()
            if record.kind == "server" and not records.is_held("server", record.member)
        }
        require_applicable(config)
        claim(config)
        if added := sorted(wanted - known.keys()):
            issue_keys(config, paths.keys)
            install_tpms(config, added)
            attach_state_disks(config, report)
            network_of(config).up(report)
        for server in added:
            _start(config, server, report)
            records.release("server", server)
    yield
    with at_work(config, report):
        for server in sorted(known.keys() - wanted):
            records.hold("server", server)
            running = [entry.identity for entry in records.read() if (entry.kind, entry.member) == ("server", server)]
            end_all(running, STOP_S, lambda pid: report(f"process {pid} was killed"))
            stop_tpms(paths, [server])
            report(f"server {server} is stopped; {paths.state('server', server)} is kept")


def _start(config: Config, server: int, report: Reporter) -> None:
    command = member_command("server", server, config.path)
    record = start_member(CellPaths.of(config), network_of(config), "server", server, command)
    report(f"server {server}: process {record.identity.pid}, log {record.log}")
    for _ in polls(START_S, lambda: f"server {server} does not answer", f"see {record.log}"):
        require_alive(record)
        if not isinstance(ask_status(config, MemberId.server(server)), ControlError):
            return
