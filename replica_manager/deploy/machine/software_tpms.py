"""Runs a `swtpm` for each server of a one-machine cell with `minbft` or `reminbft`.

It protects nothing, because whoever controls a server can read its files. It outlives its server's process, as a real
TPM does, and its restart is like a reboot of a host.
"""

import contextlib
import os
import shutil
import socket
from collections.abc import Collection, Sequence
from pathlib import Path

import psutil

from replica_manager.config.paths import CellPaths, tpm_path
from replica_manager.config.schema import Config
from replica_manager.deploy.machine.cleanup import find_marked
from replica_manager.deploy.machine.member_process import start_detached, tail_of
from replica_manager.deploy.machine.network.cell_network import CELL_MARK
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.protocol.control_results import TpmProof
from replica_manager.system.processes import ProcessIdentity, end_all, is_alive, wait_for
lazy from replica_manager.admin.pki import enrolments
lazy from replica_manager.server.byzantine.tpm import Tpm, TpmError

START_S, STOP_S = 30.0, 5.0


def swtpm_command(state: Path, path: Path) -> Sequence[str]:
    """Return the command line of a TPM that is ready for commands. A comma would end the value of an option."""
    return (
        *(shutil.which("swtpm") or "swtpm", "socket", "--tpm2", "--flags", "not-need-init,startup-clear"),
        *("--tpmstate", f"dir={state}", "--server", f"type=unixio,path={path}"),
    )


def find_tpms(paths: CellPaths) -> dict[int, ProcessIdentity]:
    """Return the running ones, by server."""
    found, start = {}, f"type=unixio,path={paths.software_tpm(0).parent}/s"
    for process in find_marked(paths) if paths.software_tpm(0).parent.exists() else ():
        with contextlib.suppress(psutil.Error, IndexError):
            if (last := psutil.Process(process.pid).cmdline()[-1]).startswith(start):
                found[int(last.removeprefix(start))] = process
    return found


def start_tpms(config: Config) -> None:
    """Start those that are missing. Raises `ProcessError`."""
    paths = CellPaths.of(config)
    running = find_tpms(paths)
    for server in config.server if config.cell.has_tpms else ():
        if not server.tpm and server.id not in running:
            _start(paths, server.id)


def _start(paths: CellPaths, server: int) -> None:
    name, path = f"the software TPM of server {server}", paths.software_tpm(server)
    state, log = paths.state_dir / "tpms" / path.name, paths.log_directory / f"tpm-{server}.log"
    for directory in (state.parent, state, path.parent):
        directory.mkdir(mode=0o700, exist_ok=True)
    path.unlink(missing_ok=True)
    # swtpm does not sync this file, so a power cut can leave it empty. It would then never start again.
    if (file := state / "tpm2-00.permall").exists() and not file.stat().st_size:
        file.unlink()
    process, offset = start_detached(name, swtpm_command(state, path), log, {CELL_MARK: str(paths.runtime_dir)})
    if not (wait_for(lambda: is_listening(path) or not is_alive(process), START_S) and is_alive(process)):
        raise ProcessError(f"{name} does not start", tail_of(log, offset))


def is_listening(path: Path) -> bool:
    """Return whether a `swtpm` accepts connections. Its socket exists a moment earlier."""
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


def install_tpms(config: Config, servers: Collection[int]) -> None:
    """Start the TPMs, and take the attestation keys of these servers, which do not run yet. Raises `ControlError`."""
    if not config.cell.has_tpms:
        return
    start_tpms(config)
    keys, shown = CellPaths.of(config).keys, {}
    for server in servers:
        pcrs, nonce = config.byzantine.pcrs, os.urandom(enrolments.NONCE_BYTES)
        try:
            with contextlib.closing(Tpm(tpm_path(config, server))) as tpm:
                proof = TpmProof(**tpm.show(pcrs, nonce))
        except TpmError as error:
            raise ProcessError(f"the TPM of server {server} cannot be used: {error}") from error
        shown[server] = enrolments.enrolment_of(server, proof, pcrs, nonce)
    enrolments.require_distinct(keys, (server.id for server in config.server), shown)
    for server, enrolment in shown.items():
        enrolments.install(keys, server, enrolment)


def stop_tpms(paths: CellPaths, servers: Collection[int] | None = None) -> None:
    """Stop those of these servers, or all."""
    running = [process for server, process in find_tpms(paths).items() if servers is None or server in servers]
    end_all(running, STOP_S, lambda _pid: None)
