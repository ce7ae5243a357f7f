"""Runs an NFS server on loopback: SPARE's in a cell of child processes or without replication, or NFS-Ganesha."""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, Self

from benchmarks.harness.cell import MeasuredCell, MeasuredPlan, MeasuredService, measured_cell
from benchmarks.harness.environment import python_command
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.programs import PROXY_READY, running_server
from exec_wrapper.protocol.sql.signing import PUBLIC_KEY
from images.fault_orders import treacherous_command
from images.services.front_key import public_half
from images.services.schema import FRONT_KEY
from images.services.secrets import SECRETS_DIRECTORY_NAME, create_secret
from replica_manager.deploy.machine.cell import ignore, spare_command
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.protocol.modes import ModeName


class Server:
    """The process that NFS clients connect to. It keeps its port when it restarts."""

    def __init__(self, command: Sequence[str], directory: Path) -> None:
        self.port, self.log = free_port(), directory / "front.log"
        self._command = [*command, f"--nfs-listen=127.0.0.1:{self.port}"]
        if os.geteuid():  # Its clients cannot bind a privileged port.
            self._command.append("--nfs-any-port")
        self._front = ExitStack()

    def __enter__(self) -> Self:
        self.start_front()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill_front()

    def start_front(self) -> None:
        """Start the process, and wait until it listens. Raises `LoadFailed` or `NotInTime` if it does not."""
        front = running_server("the NFS front", self._command, self.log, PROXY_READY, signal.SIGKILL)
        self.pid = self._front.enter_context(front)

    def kill_front(self) -> None:
        """Kill the process."""
        self._front.close()

    def restart_front(self) -> None:
        """Kill the process, and start it again."""
        self.kill_front()
        self.start_front()


class ReplicatedServer(Server):
    """`spare proxy` in front of a cell."""

    def __init__(self, cell: MeasuredCell) -> None:
        command = spare_command("proxy", "-c", str(cell.file), "--state-dir", str(cell.paths.state("proxy", 1)))
        super().__init__(command, cell.file.parent)
        self.cell = cell


def unreplicated(directory: Path, options: Sequence[str] = ()) -> Server:
    """Return the front and the adapter as one process, for a `with` block. `options` go to `exec_wrapper.nfs`."""
    secret, public = _create_keys(directory)
    arguments = ["--nfs-key", secret, "--directory", str(directory / "data"), "--front-key", public, *options]
    return Server(python_command("benchmarks.nfs.bare_server", *arguments), directory)


@contextmanager
def replicated(
    directory: Path,
    mode: ModeName,
    options: Sequence[str] = (),
    *,
    is_selective: bool = False,
    injects_faults: bool = False,
    **plan: Any,
) -> Iterator[ReplicatedServer]:
    """Run a new cell and its front. `options` go to `exec_wrapper.nfs`, and `plan` has fields of `MeasuredPlan`."""
    arguments = ["--directory", "{disk}/data", "--front-key", _create_keys(directory)[1], *options]
    program = ["exec_wrapper", "--link", "unix:{channel}", "exec_wrapper.nfs", *arguments]
    command = treacherous_command(*program) if injects_faults else python_command(*program)
    service = MeasuredService("framed", tuple(command), injects_faults=injects_faults)
    plan["byzantine"] = {"clients": ["proxy", "nfs"], **plan.get("byzantine", {})}
    if is_selective:
        plan["byzantine"]["execution"] = "selective"
    with (
        measured_cell(MeasuredPlan(directory, mode, service=service, **plan), ignore) as cell,
        ReplicatedServer(cell) as server,
    ):
        yield server


def _create_keys(directory: Path) -> tuple[str, str]:
    """Return the files with the front's secret and its public key."""
    directory.mkdir(parents=True, exist_ok=True)
    secret, public = directory.absolute() / SECRETS_DIRECTORY_NAME / FRONT_KEY, directory.absolute() / PUBLIC_KEY
    create_secret(secret.parent, secret.name)
    public.write_bytes(public_half(secret.read_bytes()))
    return str(secret), str(public)


# -- NFS-Ganesha ---------------------------------------------------------------------------------------------
# Runs NFS-Ganesha on loopback, with every write synchronous. It needs root.

_READY: Final = "NFS SERVER INITIALIZED"
# Ganesha does not start without a portmapper. It gets one that has no network, and that only it can reach.
_SCRIPT: Final = """
mount -t tmpfs none /run
mkdir /run/files /run/rpcbind
mount --bind files /run/files
unshare --net rpcbind
exec ganesha.nfsd -F -f ganesha.conf -L STDOUT -p /run/ganesha.pid
"""
_CONFIGURATION: Final = """
NFS_CORE_PARAM {{
    Bind_addr = 127.0.0.1; NFS_Port = {port}; MNT_Port = {mount_port}; Protocols = 3; mount_path_pseudo = true;
    Enable_NLM = false; Enable_RQUOTA = false; Enable_UDP = false;
}}
NFSV4 {{ Graceless = true; RecoveryRoot = /run/ganesha; }}
EXPORT {{
    Export_Id = 1; Path = /run/files; Pseudo = /files; Protocols = 3; Access_Type = RW; Squash = None;
    NFS_Commit = true; FSAL {{ Name = VFS; }}
}}
"""


@contextmanager
def ganesha(directory: Path) -> Iterator[tuple[int, int]]:
    """Export a new directory as `/files`, and yield the ports of NFS and MOUNT."""
    if not shutil.which("ganesha.nfsd"):
        raise LoadFailed("NFS-Ganesha is missing; install the package nfs-ganesha-vfs, or choose others with --server")
    port, mount_port, log = free_port(), free_port(), directory / "log"
    (directory / "files").mkdir(parents=True)
    # `NFS_Commit` covers only data. With this flag, the file system also syncs each change of a directory.
    subprocess.run(["chattr", "+D", str(directory / "files")], check=True)
    (directory / "ganesha.conf").write_text(_CONFIGURATION.format(port=port, mount_port=mount_port))
    command = ["unshare", "--mount-proc", "--pid", "--kill-child", "sh", "-ec", _SCRIPT]
    with running_server("NFS-Ganesha", command, log, _READY, signal.SIGKILL, cwd=directory):
        yield port, mount_port
