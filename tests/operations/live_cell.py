"""A real cell of child processes on 127.0.0.1, started by `spare`, and clients that retry their requests."""

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from exec_wrapper.examples.key_value_commands import encode_get, encode_set
from replica_manager.client.framed_client import CellUnavailable, ConnectionLost, FramedClient
from replica_manager.deploy.machine.cell import LocalCell, byzantine_members, loopback_members, write_config
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.modes import BYZANTINE_MODES, mode_of
from replica_manager.protocol.requests import Outcome
from replica_manager.system.processes import wait_for
from tests.operations.command_line import run_forked
from tests.waiting import eventually

TIMEOUT_S = 180.0
COMMAND_S = 300.0
REPOSITORY = Path(__file__).parents[2]
SERVICE = "exec_wrapper.examples.key_value"
UNSUPERVISED = 'restart = "never"'
CELL = """\
[cell]
name = "{name}"
network = "loopback"
state_dir = "state"
runtime_dir = "run"
{cell}
[service]
{service}
[hypervisor]
cpu_weight_background = 1.0  # or boots wait for every load on this machine
driver = "subprocess"
isolation = "none"
[timeouts]
boot_ms = 60000
{rest}
"""


COMMAND = """\
command = ["{python}", "-P", "-m", "exec_wrapper", "--link", "unix:{{channel}}", "{service}", "--directory", "{{disk}}"]
"""
GATED = """\
command = ["env", "PYTHONPATH={root}", "{python}", "-m", "exec_wrapper",
           "--link", "unix:{{channel}}", "{module}", "{gates}"]
lanes = 4
unordered_reads = {unordered}
"""
"""The lines of `[service]` for a service with lanes, whose requests wait for files in the directory `gates`."""


class LiveCell(LocalCell):
    """A cell that tests operate through the `spare` command line, of this release or of another one."""

    call_timeout_s = 5.0

    def __init__(
        self,
        directory: Path,
        cell: str = "",
        rest: str = "",
        witnesses: int = 1,
        service: str = SERVICE,
        service_lines: str = "",
        crash_ms: int = 2000,
        *,
        mode: str = "spare",
        servers: int = 0,
        byzantine: Mapping[str, Any] | None = None,
        is_http: bool = False,
        fault_injection: bool = False,
    ) -> None:
        """Write the configuration.

        Args:
            directory: short, for its sockets.
            cell: more lines of `[cell]`.
            rest: further sections.
            witnesses: 1 or 0.
            service: module of the adapter.
            service_lines: of `[service]`; empty: those that run `service`.
            crash_ms: silence for which a server is taken for crashed.
            mode: with `pbft` and `rebft`, the cell has no witnesses, and its only client address is its proxy's.
            servers: the number of servers in these modes; by default the fewest for `f = 1`.
            byzantine: more keys of `[byzantine]`.
            is_http: whether `service_lines` has `listen = "http"`.
            fault_injection: whether the cell accepts commands that inject faults.
        """
        self.directory = directory
        self.first = ""
        """The image that it ran at first, if a test has put one there."""
        self.program = REPOSITORY
        """Where the program is that `spare` runs, and with it the members that it starts."""
        self.python = sys.executable
        """The interpreter that runs that program."""
        self.launcher: tuple[str, ...] = ()
        """The command that starts `spare`, for example as another user."""
        if mode in BYZANTINE_MODES:
            servers = servers or mode_of(mode, 1).server_count
            cell, members = (
                f'mode = "{mode}"\nservers = {servers}\n{cell}',
                byzantine_members(servers, is_http=is_http, **byzantine or {}),
            )
            if "[recovery]" not in rest:
                rest += "\n[recovery]\ninterval_s = 0"  # The time of day could start one in any test.
        else:
            cell, members = f"witnesses = {witnesses}\n{cell}", loopback_members(witnesses=witnesses, is_http=is_http)
            rest = f"crash_ms = {crash_ms}\nfence_delay_ms = 1000\n{rest}"
        text = CELL.format(
            name=f"ops-{os.getpid()}",
            cell=cell,
            rest=rest,
            service=service_lines or COMMAND.format(python=sys.executable, service=service),
        )
        super().__init__(
            write_config(directory / "spare.toml", "fault_injection = true\n" * fault_injection + text + members)
        )

    # -- commands ----------------------------------------------------------------------------------------------

    def spare(self, *words: str) -> tuple[int, str, str]:
        """Run `spare` with `words`; return exit code and outputs."""
        environment = {**os.environ, "SPARE_CONFIG": str(self.file), "PYTHONPATH": str(self.program)}
        is_member = words[:2] in (("server", "run"), ("witness", "run"))  # it chooses which modules to load
        if self.program == REPOSITORY and not self.launcher and not is_member:
            return run_forked(words, environment, COMMAND_S)
        done = subprocess.run(
            [*self.launcher, self.python, "-P", "-m", "replica_manager", *words],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env=environment,
            timeout=COMMAND_S,
            check=False,
        )
        return done.returncode, done.stdout, done.stderr

    def ok(self, *words: str) -> str:
        """Run `spare` with `words`, which must succeed; return what it printed, or said."""
        code, out, err = self.spare(*words)
        assert code == 0, f"spare {' '.join(words)}: {code}\n{out}\n{err}"
        return out or err

    def json(self, *words: str, code: int = 0) -> Any:
        """Run `spare` with `words`, which must exit with `code`; return its JSON output."""
        found, out, err = self.spare(*words, "-o", "json")
        assert found == code, f"spare {' '.join(words)}: {found}\n{out}\n{err}"
        return json.loads(out)

    def spare_status(self) -> dict[str, Any]:
        """Return `spare status -o json`."""
        document: dict[str, Any] = json.loads(self.spare("status", "-o", "json")[1])
        return document

    # -- waiting -----------------------------------------------------------------------------------------------

    def wait(self, what: str, is_so: Callable[[], bool], patience_s: float = TIMEOUT_S) -> None:
        """Wait for a condition; say what was waited for, and how the cell is, if it does not come."""
        assert wait_for(is_so, patience_s, poll_s=0.1), f"{what} did not come\n{self._story()}"

    def wait_whole(self) -> None:
        """Wait until every server says that the cell serves with full redundancy."""
        self.wait("a whole cell", self.serves)

    def _story(self) -> str:
        rows = [self.ask(server) for server in self.servers]
        states = [(row.get("server"), row.get("state"), row.get("delivered"), row.get("stable")) for row in rows]
        _, out, _ = self.spare("events", "-n", "60")
        return f"{states}\n{out}"

    # -- the service -------------------------------------------------------------------------------------------

    def send(self, *payloads: bytes, wanted: Outcome = Outcome.ANSWERED, patience_s: float = TIMEOUT_S) -> list[bytes]:
        """Send requests one after another through whichever server answers, and return the replies."""

        async def send_all() -> list[bytes]:
            client = SteadyClient(self)
            try:
                return [await client.request(payload, wanted) for payload in payloads]
            finally:
                client.close()
                await asyncio.sleep(0)  # the loop closes what it was told to close

        return asyncio.run(asyncio.wait_for(send_all(), patience_s))

    def put_and_get(self, key: bytes = b"probe", value: bytes = b"1", patience_s: float = TIMEOUT_S) -> bytes:
        """Write a value and read it back."""
        return self.send(encode_set(key, value), encode_get(key), patience_s=patience_s)[1]

    def ask_for(self, payload: bytes, wanted: Outcome) -> None:
        """Send one request, which must have this outcome."""
        self.send(payload, wanted=wanted)

    def disk_of(self, domain: str) -> Path:
        """Return the directory in which a domain of the key-value service keeps its state."""
        return next(log.parent for log in self.paths.state_dir.rglob("log") if domain in str(log.parent))

    def is_silent(self, seconds: float) -> bool:
        """Say whether no server answers a request within `seconds`."""
        try:
            self.put_and_get(b"silence", b"?", seconds)
        except TimeoutError:
            return True
        return False


@contextmanager
def live_cell(**options: Any) -> Iterator[LiveCell]:
    """Yield a `LiveCell` that is not started yet. Afterwards, stop it and remove its directory."""
    with tempfile.TemporaryDirectory(prefix="spare-") as directory:
        cell = LiveCell(Path(directory, "0"), **options)
        try:
            yield cell
        finally:
            cell.ok("cell", "down", "--purge", "--yes")


class SessionLost(AssertionError):
    """A request got `UNKNOWN_CLIENT`."""


class SteadyClient:
    """Repeats a request with the same id and number, at another server if one is gone, until it is answered."""

    def __init__(self, cell: LiveCell) -> None:
        self._addresses = cell.client_addresses
        self._turn = 0
        self._connection: FramedClient | None = None
        self._client: ClientId | None = None
        self._number = 0

    async def request(self, payload: bytes, wanted: Outcome = Outcome.ANSWERED) -> bytes:
        """Return the stable reply."""
        self._number += 1
        while True:
            try:
                async with asyncio.timeout(5.0):
                    connection = await self._connected()
                    if self._client is None:
                        self._client = await connection.open_client()
                    outcome, reply = await connection.request(self._client, self._number, payload)
                    if outcome is wanted:
                        return reply
                    if outcome is Outcome.UNKNOWN_CLIENT:
                        raise SessionLost(f"request {self._number}")
                    assert outcome is Outcome.UNAVAILABLE, f"request {self._number}: {outcome}"
            except ConnectionLost, CellUnavailable, OSError, TimeoutError:
                self.close()
            await asyncio.sleep(0.05)

    async def _connected(self) -> FramedClient:
        if self._connection is None:
            self._turn += 1
            address = self._addresses[self._turn % len(self._addresses)]
            self._connection = await FramedClient.connect(address.host, address.port)
        return self._connection

    def close(self) -> None:
        """End the connection."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None


class Writers:
    """Clients that write until they are told to stop, and remember what was acknowledged."""

    def __init__(self, cell: LiveCell, count: int = 4) -> None:
        self._cell = cell
        self._count = count
        self.acknowledged: dict[bytes, bytes] = {}
        self._is_over = False
        self._name = os.urandom(2).hex().encode()
        """Part of every key, so that the writes of an earlier test on the same cell cannot hide a loss."""

    async def write(self) -> None:
        """Write until `stop`."""
        await asyncio.gather(*(self._one(index) for index in range(self._count)))

    async def _one(self, index: int) -> None:
        client = SteadyClient(self._cell)
        number = 0
        while not self._is_over:
            number += 1
            key, value = b"%s-%d-%d" % (self._name, index, number), b"v%d" % number
            await client.request(encode_set(key, value))
            self.acknowledged[key] = value
            await asyncio.sleep(0.01)
        client.close()

    async def wait_for_more(self, count: int = 20) -> None:
        """Wait until `count` further writes are acknowledged."""
        wanted = len(self.acknowledged) + count
        await eventually(lambda: len(self.acknowledged) >= wanted, f"{count} further writes")

    def stop(self) -> None:
        """Let `write` return when what is under way is answered."""
        self._is_over = True

    async def missing(self) -> list[bytes]:
        """Return the acknowledged keys whose value cannot be read back."""
        client = SteadyClient(self._cell)
        lost = []
        for key, value in self.acknowledged.items():
            if value not in await client.request(encode_get(key)):
                lost.append(key)
        client.close()
        return lost


def write(cell: LiveCell, count: int) -> Writers:
    """Have `count` writes acknowledged."""
    writers = Writers(cell)

    async def scenario() -> None:
        writing = asyncio.create_task(writers.write())
        await writers.wait_for_more(count)
        writers.stop()
        await writing

    asyncio.run(scenario())
    return writers
