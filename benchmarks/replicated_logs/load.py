"""A closed-loop load: a fixed number of requests is in flight, and each acknowledgement triggers the next request.

Run it with `python -m benchmarks.replicated_logs.load`. It prints one JSON document. All requests share one connection,
because both HTTP/2 and `member_protocol` multiplex requests.

The etcd client uses gRPC through grpcio. etcd's JSON gateway would need no library, but it is a proxy inside etcd. With
128 requests of 1 KiB in flight, it raises the CPU time per request from 75 to 175 µs, which would distort the
comparison.

The result includes the CPU time of the clients, because they share the processors with the members.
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
    """A connection to the leader."""

    async def append(self, slot: int, payload: bytes) -> None:
        """Append `payload` to the log and wait for the acknowledgement. `slot` identifies the request in flight.

        Raises:
            LoadFailed: the request was refused, or the connection was lost.
        """
        ...

    async def close(self) -> None:
        """Close the connection."""
        ...


class MemberClient(asyncio.Protocol):
    """A `LogClient` for SPARE and PySyncObj, using `member_protocol`."""

    def __init__(self) -> None:
        """Create an unconnected client. Use `connect` to get a connected one."""
        self._reader = MessageReader()
        self._waiting: dict[int, asyncio.Future[bytes]] = {}
        self._requests: list[bytes] = []
        self._loop = asyncio.get_running_loop()

    @classmethod
    async def connect(cls, host: str, port: int) -> Self:
        """Return a client that is connected to a member."""
        _, client = await asyncio.get_running_loop().create_connection(cls, host, port)
        return client

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport does not subclass asyncio's.

    def connection_lost(self, _error: Exception | None) -> None:
        """Fail all requests in flight."""
        for future in self._waiting.values():
            if not future.done():
                future.set_exception(LoadFailed("the member closed the connection"))

    def data_received(self, data: bytes) -> None:
        """Complete the requests whose replies have arrived."""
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
    """A `LogClient` that sends puts to etcd over gRPC. Each slot writes its own key."""

    def __init__(self, host: str, port: int) -> None:
        """Create the channel, which connects on the first request."""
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
    """Run the warm-up and the session, and return the measurements."""
    host, _, port = options.address.rpartition(":")
    is_etcd = options.protocol == "etcd"
    client: LogClient = EtcdClient(host, int(port)) if is_etcd else await MemberClient.connect(host, int(port))
    try:
        loop, payload = ClosedLoop(), b"x" * options.payload_bytes
        slots = (loop.drive(partial(client.append, slot, payload)) for slot in range(options.outstanding))
        whole_s = options.warm_up_s + options.session_s + REQUEST_TIMEOUT_S
        figures = await asyncio.wait_for(loop.measure(slots, options.warm_up_s, options.session_s), whole_s)
        if not figures["requests"]:
            raise LoadFailed("no request was acknowledged during the session")
        cpu_us = figures.pop("client_cpu_us_per_request")
        return {**figures, "client_cpu_us": cpu_us}
    finally:
        await client.close()


def main() -> None:
    """Run from the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("protocol", choices=("member", "etcd"))
    parser.add_argument("address", help="address of the leader, as HOST:PORT")
    parser.add_argument("--outstanding", type=int, required=True)
    parser.add_argument("--payload-bytes", type=int, required=True)
    parser.add_argument("--warm-up-s", type=float, required=True)
    parser.add_argument("--session-s", type=float, required=True)
    json.dump(event_loop.run(run_load(parser.parse_args())), sys.stdout)


if __name__ == "__main__":
    main()
