"""Two sites on the loopback device of a private network, with a link between them that can be cut.

A process belongs to the standby's site if it has the group `FAR_GROUP`. The packet filter marks each connection from
one site to the servers of the other. The clients and the outside world reach both sites at all times.
"""

import ctypes
import os
import pwd
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from replica_manager.client.voting_client import client_ports
from replica_manager.deploy.machine.cell import LocalCell, kill_and_wait, spare_command
from replica_manager.deploy.machine.follower_process import stop_follower
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.deploy.machine.proxy_process import wait_until_listening
from tests.waiting import TIMEOUT_S, until

FAR_USER = "daemon"
FAR_GROUP = pwd.getpwnam(FAR_USER).pw_gid
_CLONE_NEWNET = 0x40000000


@contextmanager
def private_network() -> Iterator[None]:
    """Move this thread, and all that it starts, into a new network with only a loopback device."""
    libc, original = ctypes.CDLL(None), os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    try:
        assert libc.unshare(_CLONE_NEWNET) == 0, "the test needs root"
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        yield
    finally:
        assert libc.setns(original, _CLONE_NEWNET) == 0
        os.close(original)


class Sites:
    """A running primary, and the cell that becomes its standby. `stack` stops what this starts."""

    def __init__(self, primary: LocalCell, standby: LocalCell, stack: ExitStack) -> None:
        assert os.readlink("/proc/thread-self/ns/net") != os.readlink(f"/proc/{os.getppid()}/ns/net")
        self.primary, self.standby, self._stack = primary, standby, stack
        _filter("add table ip sites; add chain ip sites link { type filter hook output priority 0; }")
        for cell, comparison in ((primary, "=="), (standby, "!=")):
            ports = ", ".join(str(address.port) for address in client_ports(cell.config).values())
            _filter(f"add rule ip sites link meta skgid {comparison} {FAR_GROUP} tcp dport {{ {ports} }} ct mark set 1")

    def command(self, verb: str, *options: str, is_refused: bool = False) -> str:
        """Run `spare standby VERB` at the standby's site, and return all its output."""
        command = spare_command(
            "standby", verb, str(self.standby.file), *options, "--yes", "-c", str(self.primary.file)
        )
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=2 * TIMEOUT_S, group=FAR_GROUP
        )
        print(said := done.stdout + done.stderr)
        assert (done.returncode != 0, "Traceback" in said) == (is_refused, False), said
        return said

    def create(self, *options: str, deadline_s: int) -> None:
        """Create the standby, and run the follower at the primary's site. The deadline is that of the proxy there."""
        self._stack.callback(self.standby.down, purge=True)
        self.command("create", *options)
        # The command has started a follower and the primary's proxy, and thus given them the far group.
        stop_follower(self.primary.config, self.standby.config)
        kill_and_wait([self.primary.record("proxy 0").identity])
        self.primary.start_member("proxy", 0, "--deadline-s", str(deadline_s))
        wait_until_listening(self.primary.record("proxy 0"))
        self._start("follower", None, "standby", "follow", str(self.standby.file))

    def await_copy(self) -> None:
        """Wait until the standby has all that the primary has executed by now."""
        position = self.primary.status(0)["stable"]
        until(lambda: self.primary.status(0)["standby"]["copied"] >= position, "the standby catches up")

    def start_far_proxy(self, client: str, listen: str, *options: str) -> int:
        """Start another proxy of the primary at the standby's site. Return its port for the option `listen`."""
        port, state = free_port(), self.primary.file.with_name("far-proxy")
        words = ("proxy", "--client", client, listen, f"127.0.0.1:{port}", "--state-dir", str(state), *options)
        process, log = self._start("far-proxy", FAR_GROUP, *words, "--standby", str(self.standby.file))
        until(lambda: "listening for" in log.read_text() or process.poll() is not None, "the far proxy listens")
        assert process.poll() is None, log.read_text()
        return port

    def _start(self, name: str, group: int | None, *words: str) -> tuple[subprocess.Popen[bytes], Path]:
        log, command = self.primary.file.with_name(f"{name}.log"), spare_command(*words, "-c", str(self.primary.file))
        with log.open("wb") as output:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, group=group)
        self._stack.callback(lambda: print(f"{name}:\n{log.read_text()}"))
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process, log

    @contextmanager
    def cut(self) -> Iterator[None]:
        """Drop all packets between the sites, and hide the primary's control sockets from the commands."""
        sockets = [self.primary.paths.control_socket(server) for server in self.primary.servers]
        _filter("add rule ip sites link ct mark 1 drop")
        for socket in sockets:
            socket.rename(socket.with_suffix(".cut"))
        try:
            yield
        finally:
            for socket in sockets:
                socket.with_suffix(".cut").rename(socket)
            _filter("flush chain ip sites link")


def _filter(commands: str) -> None:
    subprocess.run(["nft", commands], check=True)
