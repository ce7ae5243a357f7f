"""A real cell of child processes on 127.0.0.1, started by `spare`, and a client that does not lose its head."""

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from exec_wrapper.examples.key_value_commands import encode_get, encode_set
from replica_manager.client.framed_client import CellUnavailable, ConnectionLost, FramedClient
from replica_manager.lab.cell import LocalCell, byzantine_members, loopback_members, write_config
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome
from replica_manager.system.processes import wait_for

TIMEOUT_S = 180.0
COMMAND_S = 300.0
REPOSITORY = Path(__file__).parents[2]
SERVICE = "exec_wrapper.examples.key_value"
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
        servers: int = 4,
        byzantine: Mapping[str, Any] | None = None,
        is_http: bool = False,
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
            servers: the number of servers in these modes.
            byzantine: more keys of `[byzantine]`.
            is_http: whether `service_lines` has `listen = "http"`.
        """
        self.directory = directory
        self.first = ""
        """The image that it ran at first, if a test has put one there."""
        self.program = REPOSITORY
        """Where the program is that `spare` runs, and with it the members that it starts."""
        self.launcher: tuple[str, ...] = ()
        """The command that starts `spare`, for example as another user."""
        if mode in ("pbft", "rebft"):
            cell, members = (
                f'mode = "{mode}"\nservers = {servers}\n{cell}',
                byzantine_members(servers, is_http=is_http, **byzantine or {}),
            )
        else:
            cell, members = f"witnesses = {witnesses}\n{cell}", loopback_members(witnesses=witnesses, is_http=is_http)
            rest = f"crash_ms = {crash_ms}\nfence_delay_ms = 1000\n{rest}"
        text = CELL.format(
            name=f"ops-{os.getpid()}",
            cell=cell,
            rest=rest,
            service=service_lines or COMMAND.format(python=sys.executable, service=service),
        )
        super().__init__(write_config(directory / "spare.toml", text + members))

    # -- commands ----------------------------------------------------------------------------------------------

    def spare(self, *words: str) -> tuple[int, str, str]:
        """Run `spare` with `words`; return exit code and outputs."""
        done = subprocess.run(
            [*self.launcher, sys.executable, "-m", "replica_manager", *words],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env={**os.environ, "SPARE_CONFIG": str(self.file), "PYTHONPATH": str(self.program)},
            timeout=COMMAND_S,
            check=False,
        )
        return done.returncode, done.stdout, done.stderr

    def ok(self, *words: str) -> str:
        """Run `spare` with `words`, which must succeed; return what it printed, or said."""
        code, out, err = self.spare(*words)
        assert code == 0, f"spare {' '.join(words)}: {code}\n{out}\n{err}"
        return out or err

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

    def put_and_get(self, key: bytes = b"probe", value: bytes = b"1", patience_s: float = TIMEOUT_S) -> bytes:
        """Write and read back through whichever server answers."""

        async def both() -> bytes:
            client = SteadyClient(self)
            try:
                await client.request(encode_set(key, value))
                return await client.request(encode_get(key))
            finally:
                client.close()
                await asyncio.sleep(0)  # the loop closes what it was told to close

        return asyncio.run(asyncio.wait_for(both(), patience_s))

    def ask_for(self, payload: bytes, wanted: Outcome) -> None:
        """Send one request, and insist on what becomes of it."""

        async def once() -> None:
            client = SteadyClient(self)
            await client.request(payload, wanted)
            client.close()

        asyncio.run(asyncio.wait_for(once(), TIMEOUT_S))

    def is_silent(self, seconds: float) -> bool:
        """Say whether no server answers a request within `seconds`."""
        try:
            self.put_and_get(b"silence", b"?", seconds)
        except TimeoutError:
            return True
        return False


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
                    assert outcome is Outcome.UNAVAILABLE, f"request {self._number}: {outcome}"
            except (ConnectionLost, CellUnavailable, OSError, TimeoutError):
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

    async def write(self) -> None:
        """Write until `stop`."""
        await asyncio.gather(*(self._one(index) for index in range(self._count)))

    async def _one(self, index: int) -> None:
        client = SteadyClient(self._cell)
        number = 0
        while not self._is_over:
            number += 1
            key, value = b"k%d-%d" % (index, number), b"v%d" % number
            await client.request(encode_set(key, value))
            self.acknowledged[key] = value
            await asyncio.sleep(0.01)
        client.close()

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
