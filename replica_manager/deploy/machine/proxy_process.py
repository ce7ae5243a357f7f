"""The proxy of a one-machine cell. It is started, supervised and stopped like a member.

A cell has one with `pbft` and `rebft`, with `[gateway] always`, and whenever its service needs a gateway. In the last
case, the proxy is the gateway.
"""

import os
import sys
import time
from collections.abc import Sequence

import msgspec

from replica_manager.admin.fault_model import fault_model
from replica_manager.config.applied import store_applied_by
from replica_manager.config.byzantine_rules import proxy_address, remote_client
from replica_manager.config.defaults import proxy_deadline_s
from replica_manager.config.findings import ConfigError
from replica_manager.config.loader import load
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.config.signing_files import SigningFileError
from replica_manager.deploy.machine.member_process import start_member, tail_of
from replica_manager.deploy.machine.network.cell_network import CellNetwork, network_of
from replica_manager.deploy.machine.readiness import POLL_S, require_alive
from replica_manager.protocol.control_errors import ControlTimeout
from replica_manager.records.processes import ProcessRecord, ProcessRecords, Reporter
from replica_manager.records.standby_pair import StandbyError, records_of
from replica_manager.system.host_load import LoadTimer
from replica_manager.system.processes import end_all
lazy from images.services.gateway import GatewaySettings, read_gateway_settings, write_gateway_settings

START_S = 60.0
STOP_S = 30.0
"""Time for a gateway to finish its requests and calls before it is killed."""
DEADLINE_ELECTIONS, DEADLINE_S_MIN, DEADLINE_S_MAX = 30, 30.0, 3600.0
"""A request's deadline grows with `election_ms`: it must outlast several view changes, also in a slow cell."""
_LISTENING = b"listening for "


def has_plain_proxy(config: Config) -> bool:
    """Return whether the cell has a proxy even if it has no gateway."""
    return fault_model(config.cell).has_proxy or config.gateway.always


def proxy_command(config: Config) -> Sequence[str]:
    """Return the command line. The proxy serves the protocol of `[service] listen`."""
    address, is_inside = proxy_address(config)
    listen = "--listen" if config.service.listen == "http" else "--framed-listen"
    deadline_s = min(max(DEADLINE_ELECTIONS * config.timeouts.election_ms / 1000, DEADLINE_S_MIN), DEADLINE_S_MAX)
    gateway: list[str] = []
    if (settings := CellPaths.of(config).gateway_settings).exists():
        metrics = config.gateway.admin_address
        gateway = ["--outside", str(settings), *(("--metrics-listen", metrics) if metrics else ())]
    if gateway or config.gateway.always:
        deadline_s = max(deadline_s, min(proxy_deadline_s(config), DEADLINE_S_MAX))
    return (
        *(sys.executable, "-P", "-m", "replica_manager", "proxy", "--config", str(config.path)),
        *(listen, address.text, "--state-dir", str(CellPaths.of(config).state("proxy", 0))),
        *("--deadline-s", str(deadline_s)),
        *(("--inside",) if is_inside else ()),
        *gateway,
        *_standby_option(config),
    )


def _standby_option(config: Config) -> Sequence[str]:
    """Return `--standby` if the cell has a standby whose files can be read.

    Lost files must not keep the proxy down. If the cell waits for that standby, the proxy says so.
    """
    try:
        pair = records_of(config).own if fault_model(config.cell).has_proxy else None
        if pair is None or pair.phase == "detached":
            return ()
        from replica_manager.client.paired_client import Access, read_pair

        file, name = config.path.parent / pair.standby_file, config.byzantine.clients[0]
        read_pair(Access(config, name), Access(load(file), remote_client(name)))
    except ConfigError, SigningFileError, StandbyError:
        return ()
    return ("--standby", str(file))


def gateway_url(config: Config) -> str:
    """Return the URL of the running cell's gateway; empty if it has none."""
    scheme = "https" if config.http.tls_certificate else "http"
    return f"{scheme}://{proxy_address(config)[0].text}/" if CellPaths.of(config).gateway_settings.exists() else ""


def is_gateway_current(config: Config, gateway: GatewaySettings | None) -> bool:
    """Return whether the running gateway has these settings and the newest certificate. With None, none may run.

    Unlike a plain proxy, the gateway gives up root, and may then be unable to read a renewed certificate.
    """
    file = CellPaths.of(config).gateway_settings
    if gateway is None or not file.exists():
        return gateway is None and not file.exists()
    certificate = config.http.tls_certificate
    is_renewed = os.path.exists(certificate) and os.stat(certificate).st_ctime > file.stat().st_mtime
    return not is_renewed and msgspec.json.decode(file.read_bytes(), type=type(gateway)) == gateway


def restart_gateway(config: Config, report: Reporter) -> None:
    """Restart the gateway of a one-machine cell, if it has one, so that it reads its keys and the cell file again."""
    if CellPaths.of(config).gateway_settings.exists():
        restart_proxy(config, report)


def restart_proxy(config: Config, report: Reporter) -> None:
    """Restart the proxy of a running cell. A gateway keeps its rules and secrets."""
    file = CellPaths.of(config).gateway_settings
    start_proxy(config, network_of(config), read_gateway_settings(file) if file.exists() else None, report)


def start_proxy(config: Config, network: CellNetwork, gateway: GatewaySettings | None, report: Reporter) -> None:
    """Start the proxy if the cell needs one, as a gateway if there are settings for that. A running one is replaced.

    Raises:
        ProcessError: it has exited, for example because its port is in use.
        ControlTimeout: it did not start in time.
    """
    paths = CellPaths.of(config)
    records, name = ProcessRecords(paths.processes), "gateway" if gateway else "proxy"
    with records.holding("proxy", 0):
        running = [record.identity for record in records.read() if record.kind == "proxy"]
        end_all(running, STOP_S, lambda pid: report(f"process {pid} did not exit in {STOP_S:g} s and was killed"))
        if gateway is None and not has_plain_proxy(config):
            records.remove("proxy", 0)
        if gateway is None:
            paths.gateway_settings.unlink(missing_ok=True)
        else:
            # The supervisor restarts the gateway from this copy, so a half-edited description cannot keep it down.
            write_gateway_settings(gateway, paths.gateway_settings.parent)
        if gateway is not None or has_plain_proxy(config):
            store_applied_by(config, "proxy", 0)
            record = start_member(paths, network, "proxy", 0, proxy_command(config))
            report(f"{name}: process {record.identity.pid}, log {record.log}")
            wait_until_listening(record)


def wait_until_listening(record: ProcessRecord) -> None:
    """Wait until the proxy logs that it listens. An open port proves nothing: another process may hold it.

    Raises:
        ProcessError: it has exited.
        ControlTimeout: it did not start in time.
    """
    timer = LoadTimer(START_S)
    with record.log_path.open("rb") as log:
        log.seek(record.log_offset)
        said = log.read()
        while _LISTENING not in said:
            require_alive(record)
            if not timer.left_s():
                message = f"the proxy is not listening after {START_S:g} s"
                raise ControlTimeout(message, tail_of(record.log_path, record.log_offset))
            time.sleep(POLL_S)
            said += log.read()
