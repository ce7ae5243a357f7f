"""A cell with `kind = "hosts"` whose members are processes on loopback addresses, and a workstation for it.

Every member has its own directory with its own copy of the cell file, so it sees none of the others' files. The
workstation's directory has only the cell file and `keys/`.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from agreement.identifiers import MemberId
from replica_manager.admin.connections import connect, members_of
from replica_manager.admin.pki.cell_keys import ensure_keys, host_files
from replica_manager.config.loader import load
from replica_manager.config.member_addresses import management_addresses
from replica_manager.config.paths import CellPaths, key_directory
from replica_manager.config.schema import Config
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.protocol.control_errors import ControlUnavailable
from tests.operations.command_line import run_forked
from tests.waiting import until

TIMEOUT_S = 120.0
SPARE = (sys.executable, "-P", "-m", "replica_manager")
S0, S1, W0 = MemberId.server(0), MemberId.server(1), MemberId.witness(0)

TEMPLATE = """[cell]
name = "hosts"
kind = "hosts"
state_dir = "state"
runtime_dir = "run"

[hypervisor]
driver = "subprocess"
isolation = "none"

[service]
command = ["{python}", "-P", "-m", "exec_wrapper", "--link", "unix:{{channel}}", "{adapter}"]
"""


def wait_until(is_done: Callable[[], object], what: str) -> None:
    """Wait until `is_done` returns something true. A member that cannot be reached counts as not yet."""

    def look() -> object:
        try:
            return is_done()
        except ControlUnavailable:
            return False

    until(look, what)


class HostsCell:
    """Two servers and a witness. The constructor writes the files and starts nothing."""

    has_own_network = False
    """Whether commands must run in the network namespace of the calling thread."""

    def __init__(self, root: Path, extra: str = "", adapter: str = "exec_wrapper.examples.key_value") -> None:
        """`extra` is added to the cell file after the keys of `[service]`."""
        self.root, self.workstation = root, root / "workstation"
        self.processes: dict[MemberId, subprocess.Popen[bytes]] = {}
        (self.workstation / "keys").mkdir(parents=True)
        (self.workstation / "spare.toml").write_text(self.cell_file(extra, adapter))
        self.config = load(self.workstation / "spare.toml")
        """The configuration as the workstation sees it."""
        self.keys = key_directory(self.config)
        ensure_keys(self.config, self.keys)
        for member in members_of(self.config):
            self.install(member)

    def cell_file(self, extra: str, adapter: str) -> str:
        """Return the text of the cell file."""
        text = TEMPLATE.format(python=sys.executable, adapter=adapter) + extra
        of_server = ("public", "admin", *(["framed"] if 'listen = "http"' in extra else []))
        for index, member in enumerate((S0, S1, W0)):
            text += f"\n[[{'server' if member.is_server else 'witness'}]]\nid = {member.number}\nhost = '{member}'\n"
            for key in ("private", "management", *(of_server if member.is_server else ())):
                text += f'{key}_address = "127.0.0.{2 + index}:{free_port()}"\n'
        return text

    def host(self, member: MemberId) -> Config:
        """Return the configuration as the host of `member` sees it."""
        return load(self.root / str(member) / "spare.toml")

    def install(self, member: MemberId) -> None:
        """Copy the cell file and the member's keys to its host."""
        (self.root / str(member)).mkdir(exist_ok=True)
        shutil.copy(self.config.path, self.root / str(member))
        for file in host_files(self.keys, member):
            target = CellPaths.of(self.host(member)).keys / file.relative_to(self.keys)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, target)

    def hide_management_ports_from(self, member: MemberId) -> None:
        """Give the member's copy of the cell file unused ports in place of the other members' management ports."""
        file = self.host(member).path
        text = file.read_text()
        for other, (host, port) in management_addresses(self.config).items():
            if other != member:
                text = text.replace(f'"{host}:{port}"', f'"{host}:{free_port()}"')
        file.write_text(text)

    def start(self, member: MemberId, *options: str) -> None:
        """Start a member without waiting for it."""
        kind, directory = "server" if member.is_server else "witness", self.root / str(member)
        command = [*SPARE, kind, "run", "--id", str(member.number), *options, "-c", str(directory / "spare.toml")]
        with (directory / "output.log").open("ab") as log:
            self.processes[member] = subprocess.Popen(command, stdout=log, stderr=log)

    def stop(self, *members: MemberId) -> None:
        """Stop members without an announcement, and wait for them."""
        for member in members:
            self.processes[member].send_signal(signal.SIGINT)
        for member in members:
            self.processes.pop(member).wait(TIMEOUT_S)

    def call(self, member: MemberId, method: str, **parameters: Any) -> Any:
        """Call a control method from the workstation."""
        with connect(self.config, member, TIMEOUT_S) as client:
            return client.call(method, **parameters)

    def wait_healthy(self) -> None:
        """Wait until all members answer the workstation and both servers are healthy."""
        wait_until(lambda: all(self.call(one, "status")["state"] == "serving" for one in (S0, S1)), "it is healthy")
        wait_until(lambda: self.call(W0, "status"), "the witness answers")

    def spare(self, *words: str, on: MemberId | None = None, **environment: str) -> subprocess.CompletedProcess[str]:
        """Run a command on the workstation, or `on` the host of a member."""
        file = self.config.path if on is None else self.host(on).path
        environment = {**os.environ, "SPARE_CONFIG": str(file), **environment}
        if self.has_own_network:
            return subprocess.run(
                [*SPARE, *words], env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
            )
        return subprocess.CompletedProcess(words, *run_forked(words, environment, TIMEOUT_S))


@contextlib.contextmanager
def running_hosts_cell(extra: str = "", adapter: str = "exec_wrapper.examples.key_value") -> Iterator[HostsCell]:
    """Bootstrap a `HostsCell` in a temporary directory, and yield it once it is healthy."""
    with tempfile.TemporaryDirectory(prefix="spare-") as directory:
        cell = HostsCell(Path(directory), extra, adapter)
        try:
            for member in members_of(cell.config):
                cell.start(member, "--bootstrap")
            cell.wait_healthy()
            yield cell
        finally:
            cell.stop(*cell.processes)
