"""The follower that `spare standby create --wait` leaves in the background, until the operator starts one."""

import os
import sys
from pathlib import Path

import msgspec

from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.lab.member_process import start_detached
from replica_manager.lab.network.cell_network import CELL_MARK
from replica_manager.records.processes import Reporter
from replica_manager.system.durable_files import replace_file
from replica_manager.system.processes import ProcessIdentity, end_all

STOP_S = 5.0


def start_follower(primary: Config, standby: Config, report: Reporter) -> None:
    """Start it, unless both cells are on hosts. It stops with the first one-machine cell. Raises `ProcessError`."""
    if paths := _paths(primary, standby):
        stop_follower(primary, standby)
        words = ("standby", "follow", str(standby.path.resolve()), "--config", str(primary.path.resolve()))
        command, log = (sys.executable, "-P", "-m", "replica_manager", *words), paths.log_directory / "follower.log"
        identity, _ = start_detached("the follower", command, log, {CELL_MARK: str(paths.runtime_dir)})
        replace_file(_record(paths), msgspec.json.encode(identity))
        report(f"follower: process {identity.pid}, log {log}; nothing restarts it")


def stop_follower(primary: Config, standby: Config) -> None:
    """Stop it, if it runs and is not this process."""
    if (paths := _paths(primary, standby)) and os.access(_record(paths), os.R_OK):
        identity = msgspec.json.decode(_record(paths).read_bytes(), type=ProcessIdentity)
        if identity.pid != os.getpid():
            end_all([identity], STOP_S, lambda _: None)


def _paths(*cells: Config) -> CellPaths | None:
    return next((CellPaths.of(one) for one in cells if one.cell.kind == "one-machine"), None)


def _record(paths: CellPaths) -> Path:
    return paths.runtime_dir / "follower.json"
