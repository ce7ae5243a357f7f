"""A closed-loop load: a fixed number of requests is in flight, and each acknowledgement triggers the next request.

Run it with `python -m benchmarks.etcd.load`. It prints one JSON document. The requests in flight are spread over the
`--connections`, because both protocols multiplex requests.

The etcd client uses gRPC. etcd's JSON gateway would be simpler, but it is a proxy inside etcd. With 128 requests of
1 KiB in flight, it raises the CPU time per request from 75 to 175 µs, which would distort the comparison.

The result includes the CPU time of the clients, because they share the processors with the members.
"""

import argparse
import asyncio
import json
import sys
from collections.abc import Iterator
from contextlib import AsyncExitStack
from functools import partial
from itertools import count
from typing import Any, Protocol, Self, cast

from benchmarks.etcd.messages import PutConnection
from benchmarks.harness.load.pacing import ClosedLoop
from benchmarks.harness.load.results import LoadFailed
from exec_wrapper.examples.key_value_commands import OK, encode_set
from replica_manager.client.framed_client import FramedClient
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome
from replica_manager.system import event_loop

REQUEST_TIMEOUT_S = 60.0
KEY = b"bench/%d"
"""Each request in flight has a slot, and each slot its own key."""


class StoreClient(Protocol):
    """A connection to the leader."""

    async def put(self, slot: int, payload: bytes) -> None:
        """Write `payload` to the key of `slot`, and wait for the acknowledgement.

        Raises:
            LoadFailed: the request was refused, or the connection was lost.
        """

    async def close(self) -> None:
        """Close the connection."""


class EtcdClient(asyncio.Protocol):
    """A `StoreClient` that sends puts to etcd over gRPC."""

    def __init__(self) -> None:
        """Create an unconnected client. Use `connect` to get a connected one."""
        self._connection = PutConnection()
        self._waiting: dict[int, asyncio.Future[None]] = {}
        self._loop = asyncio.get_running_loop()
        self._is_flush_due = False

    @classmethod
    async def connect(cls, host: str, port: int) -> Self:
        """Return a client that is connected to a member."""
        _, client = await asyncio.get_running_loop().create_connection(cls, host, port)
        return client

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport does not subclass asyncio's.

    async def close(self) -> None:
        self._transport.close()

    def connection_lost(self, error: Exception | None) -> None:
        """Fail all requests in flight."""
        for future in self._waiting.values():
            if not future.done():
                future.set_exception(LoadFailed(str(error or "etcd closed the connection")))

    def data_received(self, data: bytes) -> None:
        """Complete the requests whose replies have arrived."""
        try:
            for stream in self._connection.feed(data):
                self._waiting.pop(stream).set_result(None)
        except LoadFailed as error:
            self.connection_lost(error)
            self._transport.abort()
        # After the clients that have just been answered, so that their next requests share one write.
        self._flush_soon()

    async def put(self, slot: int, payload: bytes) -> None:
        if self._transport.is_closing():
            raise LoadFailed("etcd closed the connection")
        self._waiting[self._connection.put(KEY % slot, payload)] = future = self._loop.create_future()
        self._flush_soon()
        await future

    def _flush_soon(self) -> None:
        if not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_due = False
        if (output := self._connection.take_output()) and not self._transport.is_closing():
            self._transport.write(output)


class CellClient:
    """A `StoreClient` that sets keys in a cell's key-value service. Each slot has its own client id."""

    def __init__(self, connection: FramedClient) -> None:
        self._connection = connection
        self._sessions: dict[int, tuple[ClientId, Iterator[int]]] = {}

    @classmethod
    async def connect(cls, host: str, port: int) -> Self:
        """Return a client that is connected to a server."""
        return cls(await FramedClient.connect(host, port))

    async def put(self, slot: int, payload: bytes) -> None:
        if slot not in self._sessions:
            self._sessions[slot] = await self._connection.open_client(), count(1)
        client, numbers = self._sessions[slot]
        outcome, reply = await self._connection.request(client, next(numbers), encode_set(KEY % slot, payload))
        if (outcome, reply) != (Outcome.ANSWERED, OK):
            raise LoadFailed(f"the cell refused a request: {outcome.name.lower()}, {reply!r}")

    async def close(self) -> None:
        self._connection.close()


CLIENTS: dict[str, type[EtcdClient | CellClient]] = {"etcd": EtcdClient, "cell": CellClient}


async def run_load(options: argparse.Namespace) -> dict[str, Any]:
    """Run the warm-up and the session, and return the measurements."""
    host, _, port = options.address.rpartition(":")
    async with AsyncExitStack() as stack:
        clients: list[StoreClient] = []
        for _ in range(options.connections):
            clients.append(await CLIENTS[options.protocol].connect(host, int(port)))
            stack.push_async_callback(clients[-1].close)
        loop, payload = ClosedLoop(), b"x" * options.payload_bytes
        sends = (partial(clients[slot % len(clients)].put, slot, payload) for slot in range(options.outstanding))
        whole_s = options.warm_up_s + options.session_s + REQUEST_TIMEOUT_S
        measuring = loop.measure(map(loop.drive, sends), options.warm_up_s, options.session_s)
        figures = await asyncio.wait_for(measuring, whole_s)
    if not figures["requests"]:
        raise LoadFailed("no request was acknowledged during the session")
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("protocol", choices=list(CLIENTS))
    parser.add_argument("address", help="address of the leader, as HOST:PORT")
    parser.add_argument("--outstanding", type=int, required=True)
    parser.add_argument("--connections", type=int, default=1)
    parser.add_argument("--payload-bytes", type=int, required=True)
    parser.add_argument("--warm-up-s", type=float, required=True)
    parser.add_argument("--session-s", type=float, required=True)
    json.dump(event_loop.run(run_load(parser.parse_args())), sys.stdout)


if __name__ == "__main__":
    main()
