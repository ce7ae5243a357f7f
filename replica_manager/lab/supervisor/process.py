"""The keeper's process: started by `spare cell up`, found and ended by `spare cell down`."""

import os
import sys
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.lab.member_process import start_detached
from replica_manager.lab.network.cell_network import CELL_MARK
from replica_manager.records.processes import ProcessRecords, Reporter, SupervisorRecord, find_supervisor
from replica_manager.system.processes import end_all
from replica_manager.system.release import release

TIMEOUT_S = 5.0
"""The keeper has nothing to finish."""


def supervisor_command(paths: CellPaths) -> Sequence[str]:
    """Return the command of the keeper's process."""
    program = (sys.executable, "-P", "-m", "replica_manager")
    return (*program, "cell", "keep", "--runtime-dir", str(paths.runtime_dir))


def ensure_supervisor(paths: CellPaths, report: Reporter) -> None:
    """Start the keeper unless it runs; one of another release is replaced, and members run on.

    Raises:
        ProcessError: it cannot be started.
    """
    if find_supervisor(paths) is not None:
        if _is_of_this_release(paths):
            return
        # It goes on as its own program does, whatever members have become meanwhile: 0.1.0 renews no certificates.
        report("replacing the keeper, which is of another release")
        stop_supervisor(paths, report)
    identity, _ = start_detached(
        "the keeper", supervisor_command(paths), paths.supervisor_log, {CELL_MARK: str(paths.runtime_dir)}
    )
    temporary = paths.supervisor_record.with_suffix(f".{os.getpid()}")
    record = SupervisorRecord(identity.pid, identity.started_ticks, identity.boot_id, release())
    temporary.write_bytes(msgspec.json.encode(record))
    temporary.replace(paths.supervisor_record)
    report(f"keeper: process {identity.pid}, log {paths.supervisor_log}")


def _is_of_this_release(paths: CellPaths) -> bool:
    with suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(paths.supervisor_record.read_bytes(), type=SupervisorRecord).release == release()
    return False


def restart_what_ended(config: Config, report: Reporter) -> bool:
    """If a part of the cell has ended, and its keeper too, have a new keeper start it; say whether that was so.

    Raises:
        ProcessError: the keeper cannot be started.
    """
    paths = CellPaths.of(config)
    records = ProcessRecords(paths.processes)
    wanted = [record for record in records.read() if not records.is_held(record.kind, record.member)]
    ended = [record.name for record in wanted if not record.is_alive]
    if not ended or len(ended) == len(wanted) or find_supervisor(paths) is not None:
        return False
    report(f"cell {config.cell.name} runs without {', '.join(ended)}: the keeper starts them, see spare status")
    ensure_supervisor(paths, report)
    return True


def stop_supervisor(paths: CellPaths, report: Reporter) -> None:
    """End the keeper, so that it starts nothing again; one that was killed is passed over."""
    identity = find_supervisor(paths)
    if identity is not None:
        end_all([identity], TIMEOUT_S, lambda pid: report(f"the keeper, process {pid}, did not end and was killed"))
    paths.supervisor_record.unlink(missing_ok=True)
