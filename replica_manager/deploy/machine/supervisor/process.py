"""Starts the supervisor process for `spare deploy` and stops it for `spare deploy --stop`."""

import sys
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.deploy.machine.member_process import start_detached
from replica_manager.deploy.machine.network.cell_network import CELL_MARK
from replica_manager.records.processes import ProcessRecords, Reporter, SupervisorRecord, find_supervisor
from replica_manager.system.durable_files import replace_file
from replica_manager.system.processes import end_all
from replica_manager.system.release import release

TIMEOUT_S = 5.0
"""Time for the supervisor to exit before it is killed. It has no work to finish."""


def supervisor_command(paths: CellPaths) -> Sequence[str]:
    """Return the command line of the supervisor process."""
    program = (sys.executable, "-P", "-m", "replica_manager")
    return (*program, "cell", "supervise", "--runtime-dir", str(paths.runtime_dir))


def ensure_supervisor(paths: CellPaths, report: Reporter) -> None:
    """Start the supervisor unless it is running. Replace one of another release, leaving the members running.

    A running supervisor is recognized by its process record, not by its command line, which differs between releases.

    Raises:
        ProcessError: it cannot be started.
    """
    if find_supervisor(paths) is not None:
        if _is_of_this_release(paths):
            return
        # It would keep its old behavior after the members are upgraded.
        report("replacing the supervisor, which belongs to another release")
        stop_supervisor(paths, report)
    identity, _ = start_detached(
        "the supervisor", supervisor_command(paths), paths.supervisor_log, {CELL_MARK: str(paths.runtime_dir)}
    )
    record = SupervisorRecord(identity.pid, identity.started_ticks, identity.boot_id, release())
    replace_file(paths.supervisor_record, msgspec.json.encode(record))
    report(f"supervisor: process {identity.pid}, log {paths.supervisor_log}")


def _is_of_this_release(paths: CellPaths) -> bool:
    with suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(paths.supervisor_record.read_bytes(), type=SupervisorRecord).release == release()
    return False


def restart_what_ended(config: Config, report: Reporter) -> bool:
    """Start a new supervisor if the old one and some, but not all, members have exited. Return whether it did.

    Raises:
        ProcessError: the supervisor cannot be started.
    """
    paths = CellPaths.of(config)
    records = ProcessRecords(paths.processes)
    wanted = [record for record in records.read() if not records.is_held(record.kind, record.member)]
    ended = [record.name for record in wanted if not record.is_alive]
    if not ended or len(ended) == len(wanted) or find_supervisor(paths) is not None:
        return False
    report(
        f"cell {config.cell.name} is running without {', '.join(ended)}: the supervisor will restart them; see "
        "spare status"
    )
    ensure_supervisor(paths, report)
    return True


def stop_supervisor(paths: CellPaths, report: Reporter) -> None:
    """Stop the supervisor, if it is running, so that it restarts no more members."""
    identity = find_supervisor(paths)
    if identity is not None:
        end_all(
            [identity], TIMEOUT_S, lambda pid: report(f"the supervisor, process {pid}, did not exit and was killed")
        )
    paths.supervisor_record.unlink(missing_ok=True)
