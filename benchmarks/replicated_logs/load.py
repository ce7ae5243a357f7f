"""A closed loop: so many requests are under way, each is replaced by the next when it is acknowledged.

Run as `python -m benchmarks.replicated_logs.load`; prints one JSON document.  One connection for all: HTTP/2 and the
members' protocol both carry many requests at once.

etcd is spoken to in gRPC by grpcio.  Its JSON gateway would need no library, but is a proxy inside of etcd: measured
here with 128 requests of 1 KiB under way it took 175 instead of 75 µs CPU per request, which is not etcd's agreement.
What the clients themselves need is in the result, because all share the processors.
"""

import argparse
import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Protocol, Self, cast

from benchmarks.harness.load.pacing import ClosedLoop
from benchmarks.harness.load.results import LoadFailed
from benchmarks.replicated_logs.etcd_messages import PUT, put_request
from benchmarks.replicated_logs.member_protocol import MessageReader, encode
from replica_manager.system import event_loop

REQUEST_TIMEOUT_S = 60.0


class LogClient(Protocol):
    """A connection to the leading member."""

    async def append(self, slot: int, payload: bytes) -> None:
        """Have `payload` agreed; `slot` is which of the requests under way this is.

        Raises:
            LoadFailed: it was refused, or the connection broke.
        """
        ...

    async def close(self) -> None:
        """End it."""
        ...


class MemberClient(asyncio.Protocol):
    """Speaks `member_protocol`."""

    def __init__(self) -> None:
        """Not connected yet."""
        self._reader = MessageReader()
        self._waiting: dict[int, asyncio.Future[bytes]] = {}
        self._requests: list[bytes] = []
        self._loop = asyncio.get_running_loop()

    @classmethod
    async def connect(cls, host: str, port: int) -> Self:
        """Connect."""
        _, client = await asyncio.get_running_loop().create_connection(cls, host, port)
        return client

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The member is there."""
        self._transport = cast(asyncio.Transport, transport)  # uvloop's own type is none of asyncio's

    def connection_lost(self, _error: Exception | None) -> None:
        """Nothing that is under way will be acknowledged."""
        for future in self._waiting.values():
            if not future.done():
                future.set_exception(LoadFailed("the member ended the connection"))

    def data_received(self, data: bytes) -> None:
        """Take acknowledgements."""
        for number, body in self._reader.feed(data):
            self._waiting.pop(number).set_result(body)

    async def append(self, slot: int, payload: bytes) -> None:
        """See `LogClient`."""
        self._waiting[slot] = future = self._loop.create_future()
        if not self._requests:
            self._loop.call_soon(self._flush)
        self._requests.append(encode(slot, payload))
        if await future:
            raise LoadFailed("the member refused a request")

    async def close(self) -> None:
        """See `LogClient`."""
        self._transport.close()

    def _flush(self) -> None:
        requests, self._requests = self._requests, []
        self._transport.write(b"".join(requests))


class EtcdClient:
    """Puts values by gRPC, each slot under a key of its own."""

    def __init__(self, host: str, port: int) -> None:
        """Connects at the first request."""
        import grpc.aio

        self._channel = grpc.aio.insecure_channel(f"{host}:{port}")
        self._put: Callable[[bytes], Awaitable[bytes]] = self._channel.unary_unary(PUT)
        self._refused: type[Exception] = grpc.aio.AioRpcError

    async def append(self, slot: int, payload: bytes) -> None:
        """See `LogClient`."""
        try:
            await self._put(put_request(b"bench/%d" % slot, payload))
        except self._refused as error:
            raise LoadFailed(f"etcd refused a request: {error}") from error

    async def close(self) -> None:
        """See `LogClient`."""
        await self._channel.close()


async def run_load(options: argparse.Namespace) -> dict[str, Any]:
    """Connect, run, leave."""
    host, _, port = options.address.rpartition(":")
    is_etcd = options.protocol == "etcd"
    client: LogClient = EtcdClient(host, int(port)) if is_etcd else await MemberClient.connect(host, int(port))
    try:
        loop, payload = ClosedLoop(), b"x" * options.payload_bytes
        slots = (loop.drive(partial(client.append, slot, payload)) for slot in range(options.outstanding))
        whole_s = options.warm_up_s + options.session_s + REQUEST_TIMEOUT_S
        figures = await asyncio.wait_for(loop.measure(slots, options.warm_up_s, options.session_s), whole_s)
        if not figures["requests"]:
            raise LoadFailed("no request was acknowledged in the whole session")
        cpu_us = figures.pop("client_cpu_us_per_request")
        return {**figures, "client_cpu_us": cpu_us}
    finally:
        await client.close()


def main() -> None:
    """Run from the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("protocol", choices=("member", "etcd"))
    parser.add_argument("address", help="HOST:PORT of the member that leads")
    parser.add_argument("--outstanding", type=int, required=True)
    parser.add_argument("--payload-bytes", type=int, required=True)
    parser.add_argument("--warm-up-s", type=float, required=True)
    parser.add_argument("--session-s", type=float, required=True)
    json.dump(event_loop.run(run_load(parser.parse_args())), sys.stdout)


if __name__ == "__main__":
    main()
