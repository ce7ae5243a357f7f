"""A cell with `pbft` on test hosts whose `host_command` reinstalls them, a recorded load, and an intruder.

`python -m tests.hosts.recovery [MODE]` measures what a round of turns without pauses costs the clients.
"""

import contextlib
import http.client
import itertools
import random
import socket
import socketserver
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.chaos.byzantine import lying_server
from benchmarks.linearizability.model import Operation, Refusal
from replica_manager.admin.host_recovery import exposure_s, hosts_of, read_record
from replica_manager.config.loader import load
from tests.hosts.layers import CURRENT, installed
from tests.hosts.sites import PATIENT, Site, token_site
from tests.hosts.testbed import Bed, Guest, open_bed
from tests.hosts.token_site import CLIENTS, OVERWRITING
from tests.waiting import until

PROXY = ("127.0.0.1", 8080)
INTERVAL_S = 3600
_COMMAND = """#!{python}
import socket, sys
with socket.socket(socket.AF_UNIX) as link:
    link.connect({path!r})
    link.sendall(sys.argv[1].encode() + b"\\n")
    sys.exit(link.recv(10) != b"done")
"""
_LIAR = """
import pathlib, lying_server
from replica_manager import cli
from replica_manager.server.byzantine import main
lying_server.LyingCore.directory, main.ByzantineCore = pathlib.Path("/opt/intruder"), lying_server.LyingCore
cli.main()
"""
_UNIT = """
[Service]
ExecStart=/usr/lib/spare/current/bin/python3 /opt/intruder/run.py server run --id {} --config /etc/spare/cell.toml
Restart=always
RestartSec=5
[Install]
WantedBy=multi-user.target
"""


class Renewable:
    """A deployed site with a proxy on the bridge. `action` is what `host_command` does to a guest."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.action: Callable[[Guest], object] = Guest.reinstall
        self.calls: list[int] = []
        """The servers for whose hosts the command has run."""

    def on_command(self, address: str) -> None:
        self.calls.append([host.address for host in self.site.hosts].index(address))
        self.action(self.site.hosts[self.calls[-1]])

    def connect(self) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection(*PROXY, timeout=300)
        self.site.bed.call(connection.connect)
        return connection

    @contextlib.contextmanager
    def under_load(self, pause_s: float) -> Iterator[list[Operation]]:
        """Read, append to and overwrite one list. Yield the history, which grows. No request may fail."""
        history, is_over, numbers = list[Operation](), threading.Event(), itertools.count()

        def work(client: int) -> None:
            draw = random.Random(client)
            with contextlib.closing(self.connect()) as connection:
                while not is_over.wait(pause_s):
                    token = draw.choice((b"", b"", b"t", b"t", OVERWRITING)) if history else OVERWRITING
                    token += b"%d0" % next(numbers) if token else b""
                    began_ns = time.monotonic_ns()
                    connection.request("POST" if token else "GET", f"/{token.decode()}")
                    reply = connection.getresponse()
                    body = reply.read()
                    assert reply.status == 200, body
                    history.append(Operation(str(client), token, began_ns, time.monotonic_ns(), body))

        with ThreadPoolExecutor(CLIENTS) as pool:
            clients = [pool.submit(work, client) for client in range(CLIENTS)]
            try:
                yield history
            finally:
                is_over.set()
        for client in clients:
            client.result()


class TokenList:
    """The `Model` of that load. A payload is a token, or empty for a read. The first request overwrites the list."""

    initial = b""

    def key_of(self, payload: bytes) -> bytes:
        return b"0"

    def is_read(self, operation: Operation) -> bool:
        return not operation.payload

    def step(self, state: bytes, operation: Operation) -> bytes | Refusal:
        if operation.reply != (b"added" if operation.payload else state):
            return Refusal.IMPOSSIBLE
        kept = b"" if operation.payload.startswith(OVERWRITING) else state
        return kept + operation.payload + b" " if operation.payload else state

    def describe(self, operation: Operation) -> str:
        return f"{operation.payload!r} → {operation.reply!r}"


@contextlib.contextmanager
def renewable_site(
    bed: Bed, directory: Path, mode: str = "pbft", prepare: Callable[[Site], object] = str
) -> Iterator[Renewable]:
    site = token_site(bed, directory, mode)
    cell, path, command = Renewable(site), str(bed.directory / "power"), site.directory / "reinstall"
    command.write_text(_COMMAND.format(python=sys.executable, path=path))
    command.chmod(0o755)
    with site.editing() as document:
        document.setdefault("recovery", {}).update(host_command=["./reinstall"], host_interval_s=INTERVAL_S)
    site.file.write_text(site.file.read_text() + PATIENT.replace("crash_ms = 8000\n", ""))

    class Controller(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            cell.on_command(self.rfile.readline().decode().strip())
            with contextlib.suppress(BrokenPipeError):  # the command was killed
                self.wfile.write(b"done")

    def is_listening() -> bool:
        with contextlib.suppress(ConnectionRefusedError), bed.call(lambda: socket.create_connection(PROXY)):
            return True
        return False

    prepare(site)
    site.run("deploy")
    listen = ("--listen", ":".join(map(str, PROXY)), "--deadline-s", "300")
    with socketserver.ThreadingUnixStreamServer(path, Controller) as server, site.start("proxy", *listen) as proxy:
        threading.Thread(target=server.serve_forever).start()
        threading.Thread(target=lambda: [print(f"proxy: {line}", end="") for line in proxy.stdout]).start()
        try:
            until(is_listening, "the proxy")
            yield cell
        finally:
            proxy.terminate()
            proxy.wait()
            server.shutdown()


def plant_liar(site: Site, server: int, loot: Path) -> None:
    """Copy a host's keys to `loot`, and put a server that forges replies in place of its own, also after a reboot."""
    host = site.hosts[server]
    site.bed.run("scp", "-qr", "-F", str(site.bed.ssh_config), f"{host.address}:/var/lib/spare/shop/keys", str(loot))
    host.write("/opt/intruder/lying_server.py", Path(lying_server.__file__).read_text())
    host.write("/opt/intruder/run.py", _LIAR)
    host.write(f"/opt/intruder/s{server}.order", "wrong-replies")
    host.write("/etc/systemd/system/intruder.service", _UNIT.format(server))
    host.run(f"systemctl disable --now spare-server@{server}; systemctl enable --now intruder")


def main() -> None:
    """Print the slowdown of clients without pauses during one round, the window, and the longest wait."""
    with open_bed() as bed:
        bed.layers = installed(CURRENT)
        directory = Path(tempfile.mkdtemp(dir=bed.directory))
        with renewable_site(bed, directory, *sys.argv[1:]) as cell, cell.under_load(0) as history:

            def rate_during(work: Callable[[], object]) -> float:
                count, began_s = len(history), time.monotonic()
                work()
                return (len(history) - count) / (time.monotonic() - began_s)

            before = rate_during(lambda: time.sleep(20))
            during = rate_during(lambda: cell.site.run("recover", "--hosts", "--yes"))
            window_s = exposure_s(
                read_record(cell.site.directory / "keys"), hosts_of(load(cell.site.file)), time.time()
            )
            after = rate_during(lambda: time.sleep(20))
        longest_s = max(one.replied_ns - one.invoked_ns for one in history) / 1e9
        print(f"requests per second: {before:.0f} before, {during:.0f} during and {after:.0f} after the round")
        print(f"slowdown {(before + after) / 2 / during:.2f}, window {window_s:.0f} s, longest wait {longest_s:.1f} s")


if __name__ == "__main__":
    main()
