"""The follower that `spare standby create --wait` leaves in the background, until the operator starts one."""

import os
import shlex
import sys
from contextlib import suppress
from pathlib import Path

import msgspec

from replica_manager.config.findings import ConfigError
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.deploy.machine.member_process import start_detached
from replica_manager.deploy.machine.network.cell_network import CELL_MARK
from replica_manager.records.processes import Reporter
from replica_manager.records.standby_pair import StandbyError, other_cell, records_of
from replica_manager.system.durable_files import replace_file
from replica_manager.system.processes import ProcessIdentity, end_all, is_alive
lazy from replica_manager.state.standby.follower import is_followed_here

STOP_S = 5.0


def start_follower(primary: Config, standby: Config, report: Reporter) -> None:
    """Start the follower, unless both cells are on hosts. Raises `ProcessError`.

    It stops with the primary if that is a one-machine cell, and otherwise with the standby.
    """
    if paths := _paths(primary, standby):
        stop_follower(primary, standby)
        words = ("standby", "follow", str(standby.path.resolve()), "--config", str(primary.path.resolve()))
        command, log = (sys.executable, "-P", "-m", "replica_manager", *words), paths.log_directory / "follower.log"
        identity, _ = start_detached("the follower", command, log, {CELL_MARK: str(paths.runtime_dir)})
        replace_file(_record(paths), msgspec.json.encode(identity))
        report(f"follower: process {identity.pid}, log {log}; nothing restarts it")


def stop_follower(primary: Config, standby: Config) -> None:
    """Stop the follower, if it runs and is not this process."""
    if paths := _paths(primary, standby):
        _stop(paths)


def stop_with_cell(paths: CellPaths, report: Reporter) -> None:
    """Stop the follower that belongs to a stopping cell, and tell the operator."""
    if _stop(paths):
        report("stopped the background follower; a standby needs `spare standby follow` from now on")


def note_missing_follower(config: Config, report: Reporter) -> None:
    """After the start of a cell in a pair, say how to start a follower, unless one runs on this machine."""
    for pair in filter(None, records_of(config).following):
        with suppress(ConfigError, StandbyError, OSError):
            if is_followed_here(config if config.cell.name == pair.standby else other_cell(config, pair)):
                continue
        effect = f"warning: cell {pair.primary} answers no client" if pair.waits else "note: nothing is copied"
        command = f"spare standby follow {shlex.quote(pair.standby_file)}"
        report(f"{effect} without a follower, and none runs here; run `{command}` in the directory of {pair.primary}")


def _stop(paths: CellPaths) -> bool:
    try:
        identity = msgspec.json.decode(_record(paths).read_bytes(), type=ProcessIdentity)
    except OSError, msgspec.DecodeError:
        return False
    if identity.pid == os.getpid() or not is_alive(identity):
        return False
    end_all([identity], STOP_S, lambda _: None)
    return True


def _paths(*cells: Config) -> CellPaths | None:
    return next((CellPaths.of(config) for config in cells if config.cell.kind == "one-machine"), None)


def _record(paths: CellPaths) -> Path:
    return paths.runtime_dir / "follower.json"
