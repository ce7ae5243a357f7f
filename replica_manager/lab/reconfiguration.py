"""Starts and stops the processes of a one-machine cell with `pbft` or `rebft` while its membership changes."""

import contextlib
from collections.abc import Iterator

from agreement.identifiers import MemberId
from replica_manager.admin.byzantine.orders import polls
from replica_manager.admin.cell_view import ask_status
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.lab.directories import claim, require_own, require_unmoved
from replica_manager.lab.lock import at_work
from replica_manager.lab.member_process import member_command, start_member
from replica_manager.lab.network.cell_network import network_of
from replica_manager.lab.readiness import require_alive
from replica_manager.lab.state_disks import attach_state_disks
from replica_manager.lab.up import issue_keys
from replica_manager.protocol.control_errors import ControlError
from replica_manager.records.processes import ProcessRecords, Reporter
from replica_manager.system.processes import end_all

START_S, STOP_S = 120.0, 30.0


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
            one.member: one
            for one in records.read()
            if one.kind == "server" and not records.is_held("server", one.member)
        }
        claim(config)
        if added := sorted(wanted - known.keys()):
            issue_keys(config, paths.keys)
            attach_state_disks(config, report)
            network_of(config).up(report)
        for server in added:
            _start(config, server, report)
            records.release("server", server)
    yield
    with at_work(config, report):
        for server in sorted(known.keys() - wanted):
            records.hold("server", server)
            running = [one.identity for one in records.read() if (one.kind, one.member) == ("server", server)]
            end_all(running, STOP_S, lambda pid: report(f"process {pid} was killed"))
            report(f"server {server} is stopped; {paths.state('server', server)} is kept")


def _start(config: Config, server: int, report: Reporter) -> None:
    command = member_command("server", server, config.path)
    record = start_member(CellPaths.of(config), network_of(config), "server", server, command)
    report(f"server {server}: process {record.identity.pid}, log {record.log}")
    for _ in polls(START_S, lambda: f"server {server} does not answer", f"see {record.log}"):
        require_alive(record)
        if not isinstance(ask_status(config, MemberId.server(server)), ControlError):
            return
