"""Copies the records of a pair to the servers' hosts, where they outlast `state_dir` (rule Y12)."""

import msgspec

from replica_manager.config.schema import Config
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.names import HostNames
from replica_manager.deploy.hosts.playbook import Report, run_record_tasks
from replica_manager.deploy.interface import Options
from replica_manager.records.standby_pair import records_of, role_file


def deploy_records(config: Config, options: Options, report: Report) -> None:
    """Copy the cell's records, if it has any. A failure is only a warning, because a site may be lost."""
    if config.cell.kind != "hosts" or not any(records := records_of(config)):
        return
    name, hosts = config.cell.name, [Host.of(server) for server in config.server]
    file, text = role_file(name, HostNames.of(config).cell_file), msgspec.json.encode(records).decode()
    try:
        run_record_tasks(hosts, file, text, Request(str(config.path)), options, report)
    except DeployError as error:
        report(
            f"warning: {error}\nnot every host of cell {name} has noted its role, so a server whose disk is replaced "
            "or put back could act in an earlier role; repeat the command when the hosts are back"
        )
