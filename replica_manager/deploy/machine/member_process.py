"""Starts a member of a one-machine cell as a detached process."""

import contextlib
import os
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from replica_manager.admin.fault_model import fault_model
from replica_manager.config.applied import APPLIED_VARIABLE, applied_file
from replica_manager.config.paths import CellPaths, MemberKind
from replica_manager.config.schema import Config
from replica_manager.deploy.machine.network.cell_network import CELL_MARK, CellNetwork
from replica_manager.intake.kept_sockets import PUBLISH_VARIABLE
from replica_manager.protocol.addresses import parse_address
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.records.processes import ProcessRecord, ProcessRecords
from replica_manager.system.processes import ProcessIdentity, identify, reap
from replica_manager.system.system_calls import spawn_in_session
from replica_manager.system.tcp import family_of, port_failure

LOG_TAIL_LINES = 15
LOG_TAIL_BYTES = 16 * 1024
PUBLISH_DESCRIPTOR = 3
PUBLISH_BACKLOG = 1024

MemberCommand = Callable[[MemberKind, int, Path], Sequence[str]]
"""Returns a member's command line, given its kind, its id and the configuration file."""


def member_command(kind: MemberKind, member: int, config_file: Path) -> Sequence[str]:
    """Return a member's command line. The systemd units for real hosts run the same command."""
    # -P keeps Python from importing modules from the operator's working directory.
    return (
        *(sys.executable, "-P", "-m", "replica_manager"),
        *(kind, "run", "--id", str(member), "--config", str(config_file)),
    )


def published_addresses(config: Config) -> Mapping[tuple[MemberKind, int], str]:
    """Return the `publish` address of each server. In a cell with a proxy, clients reach only that."""
    servers = () if fault_model(config.cell).has_proxy else config.server
    return {("server", server.id): server.publish for server in servers}


def start_member(
    paths: CellPaths,
    network: CellNetwork,
    kind: MemberKind,
    member: int,
    command: Sequence[str],
    publish: str = "",
    *,
    is_restart: bool = False,
) -> ProcessRecord:
    """Start `command` in a new session in the member's network, and write its process record.

    Args:
        paths: the cell's paths. Output is appended to the member's log.
        publish: an extra `address:port` of this machine to serve on. The process inherits the listening socket.
        is_restart: use the settings that the member has last applied, instead of the cell file.

    Raises:
        ProcessError: the process cannot be started, or the address is in use.
    """
    log = paths.log(kind, member)
    environment = {CELL_MARK: str(paths.runtime_dir)}
    if is_restart:
        environment[APPLIED_VARIABLE] = str(applied_file(paths, kind, member))
    files: list[Any] = []
    with contextlib.ExitStack() as stack:
        if publish:
            listener = stack.enter_context(_listen(publish))
            files.append((os.POSIX_SPAWN_DUP2, listener.fileno(), PUBLISH_DESCRIPTOR))
            environment[PUBLISH_VARIABLE] = str(PUBLISH_DESCRIPTOR)
        identity, log_offset = network.inside(
            kind, member, lambda: start_detached(f"{kind} {member}", command, log, environment, files)
        )
    record = ProcessRecord(kind, member, identity, str(log), log_offset)
    ProcessRecords(paths.processes).write(record)
    return record


def start_detached(
    name: str, command: Sequence[str], log: Path, environment: Mapping[str, str], files: Sequence[Any] = ()
) -> tuple[ProcessIdentity, int]:
    """Start a process in a new session. Return its identity and the offset at which its output starts in the log.

    Args:
        name: the name of the process in error messages.
        log: the file to which standard output and standard error are appended.
        environment: variables to add to the inherited environment.
        files: additional file actions for `os.posix_spawn`.

    Raises:
        ProcessError: the process cannot be started or exits immediately.
    """
    log.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    outputs = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    try:
        log_offset = os.fstat(outputs).st_size
        actions: list[Any] = [(os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0)]
        actions += [(os.POSIX_SPAWN_DUP2, outputs, descriptor) for descriptor in (1, 2)]
        pid = _spawn(command, {**os.environ, **environment}, [*actions, *files])
    finally:
        os.close(outputs)
    identity = identify(pid)
    if identity is None:
        raise ProcessError(f"{name} exited immediately{ending(reap(pid))}", tail_of(log, log_offset))
    return identity, log_offset


def _spawn(command: Sequence[str], environment: dict[str, str], files: list[Any]) -> int:
    try:
        return spawn_in_session(command, environment, files)
    except OSError as error:
        raise ProcessError(f"{command[0]} cannot be started: {error.strerror}") from error


def _listen(publish: str) -> socket.socket:
    """Listen on a port of this machine. A member can accept connections on it from inside its own namespace."""
    address = parse_address(publish)
    try:
        return socket.create_server(address, family=family_of(address.host), backlog=PUBLISH_BACKLOG)
    except OSError as error:
        raise ProcessError(*port_failure(f"publish = {publish}", error)) from error


def ending(exit_code: int | None) -> str:
    """Return a phrase such as " with code 1", or an empty string if the exit status is unknown."""
    if exit_code is None:
        return ""
    return f" on signal {-exit_code}" if exit_code < 0 else f" with code {exit_code}"


def tail_of(log: Path, offset: int = 0) -> str:
    """Return the last lines of `log` after `offset`, formatted as the hint of an error."""
    try:
        with log.open("rb") as file:
            file.seek(max(offset, file.seek(0, os.SEEK_END) - LOG_TAIL_BYTES))
            lines = file.read(LOG_TAIL_BYTES).decode(errors="replace").splitlines()[-LOG_TAIL_LINES:]
    except OSError as error:
        return f"its log {log} cannot be read: {error.strerror}"
    return f"the end of {log}:\n" + "\n".join(f"  {line}" for line in lines) if lines else f"its log {log} is empty"
