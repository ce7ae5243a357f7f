"""The proxy of a one-machine cell with `pbft` or `rebft`. It is started, supervised and stopped like a member."""

import sys
import time
from collections.abc import Sequence

from replica_manager.config.byzantine_rules import proxy_address
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.lab.member_process import tail_of
from replica_manager.lab.readiness import POLL_S, require_alive
from replica_manager.protocol.control_errors import ControlTimeout
from replica_manager.records.processes import ProcessRecord
from replica_manager.system.host_load import LoadTimer

START_S = 60.0
DEADLINE_ELECTIONS, DEADLINE_S_MIN, DEADLINE_S_MAX = 30, 30.0, 3600.0
"""A request's deadline grows with `election_ms`: it must outlast several view changes, also in a slow cell."""
_LISTENING = b"listening for "


def proxy_command(config: Config) -> Sequence[str]:
    """Return the command line. The proxy serves the protocol of `[service] listen`."""
    address, is_inside = proxy_address(config)
    listen = "--listen" if config.service.listen == "http" else "--framed-listen"
    deadline_s = min(max(DEADLINE_ELECTIONS * config.timeouts.election_ms / 1000, DEADLINE_S_MIN), DEADLINE_S_MAX)
    return (
        *(sys.executable, "-P", "-m", "replica_manager", "proxy", "--config", str(config.path)),
        *(listen, address.text, "--state-dir", str(CellPaths.of(config).state("proxy", 0))),
        *("--deadline-s", str(deadline_s)),
        *(("--inside",) if is_inside else ()),
    )


def wait_until_listening(record: ProcessRecord) -> None:
    """Wait for the proxy's own word, since another process may hold its port.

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
