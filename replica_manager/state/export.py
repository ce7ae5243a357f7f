"""Exports the agreed state to a file on this machine, and reports the progress."""

import base64
import contextlib
import errno
import os
import shutil
import time
from collections.abc import Generator, Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from agreement.identifiers import MemberId
from replica_manager.admin.cell_view import UNKNOWN, look_at_servers, no_server_responds
from replica_manager.admin.connections import connect, is_local
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.operations import operations_of
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlUnavailable, RequestRefused
from replica_manager.protocol.control_methods import Control
from replica_manager.records.processes import Reporter
from replica_manager.records.state_files.errors import StateFileDamaged
from replica_manager.records.state_files.state_disk import OpenStateFile, StateFileWriter
from replica_manager.records.state_files.state_file import StateHead

TIMEOUT_S = 30.0
"""The timeout for sending the command. The cell's own timeouts limit the export itself."""
REPORT_S = 2.0
"""The interval between progress lines while a state is received."""
RESERVE_SHARE, RESERVE_BYTES_MAX = 0.1, 2 << 30
"""What stays free on a file system that also holds a member's state. All servers write their backups at about the same
time, so a full disk would stop them together. This is twice the reserve of `part_spool`, so that repairs still fit."""


def export_state(
    config: Config, path: Path, report: Reporter, *, server: int | None = None, may_overwrite: bool = False
) -> Mapping[str, Any]:
    """Export the agreed state to `path`. The result has the keys `file`, `point`, `parts`, `bytes` and `digest`.

    Args:
        path: an absolute path on this machine.
        server: the exporting server; None selects a serving one, preferably on this machine.
        may_overwrite: whether an existing file may be replaced.

    Raises:
        RequestRefused: the file was not written; the error has the reason.
        ControlUnavailable: no server is serving, or the server exited during the export.
    """
    if config.cell.kind != "one-machine" or fault_model(config.cell).liars_max:
        return fetch_state(config, path, report, server=server, may_overwrite=may_overwrite)
    return _export_on_server(config, serving_server(config) if server is None else server, path, report, may_overwrite)


def fetch_state(
    config: Config, path: Path, report: Reporter, *, server: int | None = None, may_overwrite: bool = False
) -> Mapping[str, Any]:
    """Like `export_state`, but this process writes the file, one part at a time, and verifies it.

    Raises:
        RequestRefused, ControlUnavailable: as for `export_state`.
        StateFileError: `path` exists, or the file does not read back as the server sent it.
        OSError: the file cannot be written.
    """
    member = MemberId.server(serving_server(config) if server is None else server)
    return write_state(config, path, _state_items(config, member, report), report, may_overwrite=may_overwrite)


def write_state(
    config: Config, path: Path, items: Generator[Mapping[str, Any]], report: Reporter, *, may_overwrite: bool
) -> Mapping[str, Any]:
    """Write the items of `send_state` to a file, and read it back. Raises `StateFileError` and `OSError`."""
    try:
        with (
            contextlib.closing(StateFileWriter(path, may_overwrite=may_overwrite)) as writer,
            contextlib.closing(items),
        ):
            done = _receive(items, writer, report, _reserve_bytes(config, path.parent))
            writer.finish(lambda written: _require_intact(written, done["digest"]))
            return {**done, "file": str(path)}
    except OSError as error:
        # The error may name the temporary file, which is gone.
        raise OSError(error.errno, error.strerror, str(path if path.parent.is_dir() else path.parent)) from error


def snapshot_limit_s(config: Config) -> float:
    """Return how long to wait for a snapshot. A server makes two attempts, each until `state_ms` without progress."""
    return 2 * config.timeouts.state_ms / 1000 + TIMEOUT_S


def _state_items(config: Config, member: MemberId, report: Reporter) -> Generator[Mapping[str, Any]]:
    """Yield the items of `send_state`."""
    yield from operations_of(config).state_items(config, member.number, report, snapshot_limit_s(config))


def _reserve_bytes(config: Config, directory: Path) -> int:
    """Return how much must stay free on the file system of `directory`."""
    for used in (config.cell.state_dir, *(path for server in config.server for path in server.storage)):
        with contextlib.suppress(OSError):  # it is on another host
            if os.stat(used).st_dev == directory.stat().st_dev:
                return min(RESERVE_BYTES_MAX, int(RESERVE_SHARE * shutil.disk_usage(directory).total))
    return 0


def _receive(
    items: Iterable[Mapping[str, Any]], writer: StateFileWriter, report: Reporter, reserve_bytes: int
) -> Mapping[str, Any]:
    """Write the items of `send_state`, and return the server's result."""
    part, reported_s = bytearray(), time.monotonic()
    for item in items:
        if "head" in item:
            writer.begin(msgspec.convert(item["head"], StateHead))
        elif "data" in item:
            part += base64.b64decode(item["data"])
            if not item["more"]:
                if reserve_bytes and shutil.disk_usage(writer.path.parent).free - len(part) < reserve_bytes:
                    raise OSError(errno.ENOSPC, "the remaining space is reserved for the cell; use another disk")
                writer.add(bytes(part), is_last=item["is_last"])
                part.clear()
        elif "done" in item:
            return dict(item["done"])
        elif time.monotonic() - reported_s >= REPORT_S:
            reported_s = time.monotonic()
            report(_progress_text(item))
    raise _no_result()


def _require_intact(path: Path, digest: str) -> None:
    with OpenStateFile(path) as file:
        found = file.verify().content_digest.hex()
    if found != digest:
        raise StateFileDamaged(str(path), f"its digest is {found}, but the server exported {digest}")


def _export_on_server(
    config: Config, server: int, path: Path, report: Reporter, may_overwrite: bool
) -> Mapping[str, Any]:
    """Make a server on this machine write the file."""
    with connect(config, MemberId.server(server), TIMEOUT_S) as client:
        report(f"server {server} is writing {path}")
        for item in client.stream(Control.export(path=str(path), overwrite=may_overwrite)):
            if "done" in item:
                return dict(item["done"])
            report(_progress_text(item))
    raise _no_result()


def _progress_text(item: Mapping[str, Any]) -> str:
    return f"{item['parts']} of {item['parts_agreed']} agreed parts written, {item['bytes']} bytes"


def _no_result() -> RequestRefused:
    message = "the server ended the export without reporting a result"
    return RequestRefused("export_failed", message, "see `spare events`")


def serving_server(config: Config) -> int:
    """Return a server that can export, preferably one on this machine.

    Raises:
        ControlUnavailable: there is none.
    """
    view = look_at_servers(config)
    serving = [server for server, answer in view.answers.items() if answer.takes_commands]
    if serving:
        return min(serving, key=lambda server: (not is_local(config, MemberId.server(server)), server))
    if view.state == UNKNOWN and not view.answers:
        raise no_server_responds(config, view.silent)
    if view.is_standby:
        raise ControlUnavailable(f"cell {config.cell.name} is a standby", "take the state from its primary")
    reachable = "reachable " if view.elsewhere else ""
    remedy = "; if its quorum is lost, run `spare backup DIR --halted`" if fault_model(config.cell).liars_max else ""
    raise ControlUnavailable(
        f"no {reachable}server of cell {config.cell.name} is serving", f"see `spare status`{remedy}"
    )
