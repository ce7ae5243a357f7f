"""A real cell of child processes that serves HTTP, a real proxy process before it, and plain HTTP clients."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

from replica_manager.deploy.machine.cell import LocalCell, loopback_members, spare_command, write_config
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.protocol.addresses import Address, parse_address
from tests.waiting import until

ROOT = Path(__file__).resolve().parents[3]
TIMEOUT_S = 90.0

TEMPLATE = """[cell]
name = "web-{pid}"
network = "{network}"
state_dir = "cell"
runtime_dir = "{directory}/run"
restart = "never"

[hypervisor]
cpu_weight_background = 1.0  # or boots wait for every load on this machine
driver = "subprocess"
isolation = "none"

[limits]
client_table_entries_max = {clients_max}
{limits}

[service]
listen = "http"
command = ["env", "PYTHONPATH={root}", "{python}", "-P", "-m", "exec_wrapper", "--link", "unix:{{channel}}",
    {service}]
{rest}
"""


class WebCell(LocalCell):
    """A running cell."""

    def http_address(self, server: int) -> Address:
        """Return where a server speaks HTTP."""
        return self.client_addresses[server]

    def framed_address(self, server: int) -> Address:
        """Return where a server speaks the framed protocol."""
        return parse_address(self.config.server[server].framed_address)


@contextmanager
def restarted_server(cell: WebCell, server: int) -> Iterator[int]:
    """Run a server that was killed again, as its unit would, until the end of the block; yield its process id."""
    words = spare_command("server", "run", "--id", str(server), "-c", str(cell.file))
    with (cell.file.parent / f"again-{server}.log").open("w") as output:
        process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=output, stderr=output, cwd=ROOT)
    try:
        yield process.pid
    finally:
        process.terminate()
        process.wait(TIMEOUT_S)


@contextmanager
def web_cell(
    network_kind: str = "loopback",
    clients_max: int = 50_000,
    *,
    service: str = "tests.replica_manager.proxy.token_service",
    limits: str = "",
    rest: str = "",
    witness: str = "",
) -> Iterator[WebCell]:
    """Run a new cell; end it and remove its state afterwards.

    Args:
        network_kind: `loopback`, or `namespaces`, which needs root.
        clients_max: clients that the cell remembers.
        service: the module of the adapter, and its arguments.
        limits: more lines of `[limits]`.
        rest: more lines of `[service]`, and further sections.
        witness: more lines of `[[witness]]`, on loopback.
    """
    with tempfile.TemporaryDirectory(prefix="spare-web-") as name:
        directory = Path(name)
        text = TEMPLATE.format(
            directory=directory,
            root=ROOT,
            python=sys.executable,
            pid=os.getpid(),
            network=network_kind,
            clients_max=clients_max,
            service=", ".join(map(json.dumps, service.split())),
            limits=limits,
            rest=rest,
        )
        members = loopback_members(is_http=True) if network_kind == "loopback" else ""
        with WebCell(write_config(directory / "cell.toml", text + members + witness)).running() as cell:
            yield cell


class Proxy:
    """A running `spare proxy`."""

    def __init__(self, process: subprocess.Popen[str], address: Address, log: Path) -> None:
        """Look at `process`, whose lines go to `log`."""
        self.process, self.address, self._log = process, address, log

    @property
    def lines(self) -> str:
        """What it has told so far."""
        return self._log.read_text()

    def end(self, number: signal.Signals = signal.SIGTERM) -> int:
        """End it by a signal; return its exit code."""
        self.process.send_signal(number)
        return self.process.wait(TIMEOUT_S)


@contextmanager
def spare_proxy(file: Path, *options: str, host: str = "127.0.0.1") -> Iterator[Proxy]:
    """Run `spare proxy` for the cell in `file`, and wait until it listens."""
    port = free_port()
    words = spare_command("proxy", "-c", str(file), "--listen", f"{host}:{port}")
    log = file.parent / f"proxy-{port}.log"
    with log.open("w") as output:
        process = subprocess.Popen(
            [*words, *options], stdin=subprocess.DEVNULL, stdout=output, stderr=output, text=True, cwd=ROOT
        )
    proxy = Proxy(process, Address(host, port), log)
    try:
        until(lambda: "listening for HTTP" in proxy.lines or process.poll() is not None, "the proxy listens")
        assert process.poll() is None, proxy.lines
        yield proxy
    finally:
        if process.poll() is None:
            process.kill()
        process.wait(TIMEOUT_S)


class Browser:
    """One HTTP connection that knows nothing of cells."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Use `browse` instead."""
        self._reader, self._writer = reader, writer

    async def ask(self, method: bytes, target: bytes, head: bytes = b"") -> tuple[int, bytes]:
        """Send a request; return status and body of the reply."""
        self._writer.write(b"%s %s HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n%s\r\n" % (method, target, head))
        async with asyncio.timeout(TIMEOUT_S):
            reply_head = await self._reader.readuntil(b"\r\n\r\n")
            lengths = [int(line[15:]) for line in reply_head.split(b"\r\n") if line.startswith(b"Content-Length:")]
            if not lengths:
                raise EOFError(f"no reply of a cell: {reply_head!r}")
            return int(reply_head.split(b" ", 2)[1]), await self._reader.readexactly(lengths[0])


@asynccontextmanager
async def browse(address: Address) -> AsyncIterator[Browser]:
    """Connect."""
    reader, writer = await asyncio.open_connection(*address, limit=16 * 1024 * 1024)
    try:
        yield Browser(reader, writer)
    finally:
        writer.close()


def fetch(address: Address, target: str, method: str = "GET") -> tuple[int, str]:
    with closing(HTTPConnection(*address, timeout=60)) as connection:
        connection.request(method, target)
        reply = connection.getresponse()
        return reply.status, reply.read().decode()
