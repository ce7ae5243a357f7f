"""Cells whose service is a program image in several versions, and clients that accept no failed request."""

import asyncio
import shutil
import sys
import threading
from pathlib import Path

from exec_wrapper.examples.key_value_commands import encode_get, encode_set
from replica_manager.client.framed_client import FramedClient
from replica_manager.protocol.addresses import parse_address
from replica_manager.protocol.requests import Outcome
from tests.operations.live_cell import LiveCell
from tests.waiting import until

VERSIONS = Path(__file__).parent / "versions"
SERVICE = f"""\
image = "shop"
command = ["{sys.executable}", "-P", "{{program}}/main.py", "{{channel}}", "{{disk}}", "{{image}}"]
"""
REST = """\
[recovery]
proving_votes = 30
[limits]
state_part_bytes_max = 1024
"""
CRASH_MS = 30_000
"""No server is to be taken for crashed on a busy machine: its clients' connections would end, as they should then."""
REPLY_S = 60.0
"""Longer than any reply takes: a request that is answered later has failed."""


class StrictClients:
    """One client at each server, who write and read back, and take every answer but the right one for a failure."""

    def __init__(self, cell: LiveCell) -> None:
        """Begin at once, in a thread of their own."""
        self._addresses = [parse_address(server.public_address) for server in cell.config.server]
        self.answered = 0
        self.failures: list[str] = []
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._write()))
        self._thread.start()

    async def _write(self) -> None:
        await asyncio.gather(*(self._one(index) for index in range(len(self._addresses))))

    async def _one(self, index: int) -> None:
        address = self._addresses[index]
        connection = await FramedClient.connect(address.host, address.port)
        client = await connection.open_client()
        number = 0
        try:
            while not self._is_over.is_set():
                key, value = b"k%d-%d" % (index, number % 200), b"v%d" % number
                for payload, wanted in ((encode_set(key, value), b""), (encode_get(key), value)):
                    number += 1
                    async with asyncio.timeout(REPLY_S):
                        outcome, reply = await connection.request(client, number, payload)
                    assert outcome is Outcome.ANSWERED, f"{number} of client {index}: {outcome}"
                    assert reply[:1] == b"\x00", f"{number} of client {index}: {reply!r}"
                    assert reply.endswith(wanted), f"{number} of client {index}: {reply!r}"
                    self.answered += 1
                await asyncio.sleep(0.01)
        except Exception as failure:
            self.failures.append(f"{type(failure).__name__}: {failure}")
            raise
        finally:
            connection.close()

    def stop(self) -> None:
        """Stop after at least 100 replies. No request may have failed."""
        try:
            until(lambda: self.answered > 100 or self.failures, "100 replies")
        finally:
            self._is_over.set()
        self._thread.join()
        assert self.failures == []


def put_version(cell: LiveCell, version: str) -> str:
    """Make a version of the service the newest image; return its name."""
    source = cell.directory / version
    source.mkdir(exist_ok=True)
    shutil.copy(VERSIONS / f"{version}.py", source / "main.py")
    return cell.ok("image", "add", "shop", str(source)).strip()
