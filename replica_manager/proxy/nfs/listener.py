"""The connections of NFS clients.

A call needs a permit, from its first byte until the kernel has taken its reply. A connection that
waits for a permit is not read, so TCP holds its client back. Memory is thus bounded whatever the clients send.

A call states its user. That is believed only from a *privileged* port, which no ordinary user of a machine can bind.
"""

import asyncio
import socket
import struct
from collections import Counter
from collections.abc import Callable, Sequence
from typing import cast

from exec_wrapper.protocol.nfs.constants import TRANSFER_BYTES_MAX
from exec_wrapper.protocol.nfs.rpc import AUTH_ERROR, CALL, LAST_FRAGMENT, MSG_DENIED, REPLY
from replica_manager.intake.forwarding import IpAddress, IpNetwork, is_among
from replica_manager.intake.front_door import FrontDoor, peer_of
from replica_manager.intake.proxy_protocol import ProxyHeaderError, read_proxy_header
from replica_manager.proxy.nfs.relay import Caller, Relay

CALLS_MAX = 32
"""Together at most 8 MiB, of which the proxy has a few copies."""
CLIENT_CALLS_MAX = 14
"""For one address, so that two stalled clients leave permits for the others."""
FIRST_CALLS = 8
"""Further permits, each for a connection that has none, so that a stalled program does not stop its machine."""
RESERVED_CALLS = 16
"""Further permits, each for an address that has none. A few stalled addresses thus cannot stop the others."""
CONNECTIONS_MAX = 1024
SLACK_BYTES = 2048
"""What a connection may buffer in each direction without a permit. Most calls arrive in one read of this size."""
STALL_S = 30.0
"""The time in which a client must complete a call that it has begun, or read its replies. It may idle for any time."""

RECORD_BYTES_MIN = 40
"""A call without credentials or arguments."""
RECORD_BYTES_MAX = TRANSFER_BYTES_MAX + 2048
"""The largest WRITE, with the largest header."""
FRAGMENTS_MAX = 1024
"""Empty fragments could otherwise continue for ever."""
_MARK_BYTES = 4

PRIVILEGED_PORTS = range(1, 1024)
_AUTH_TOOWEAK = 5
_NULL_PROCEDURE = bytes(4)


class RecordError(Exception):
    """Raised if a client sends something other than RPC calls of a permitted size. Its connection must end."""


class RecordReader:
    """Finds the RPC calls in the TCP stream of one connection. Source: RFC 5531, section 11."""

    def __init__(self, bytes_max: int = RECORD_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._buffer = bytearray()
        self._fragments: list[bytearray] = []
        self._record_bytes = 0
        self.missing_bytes = 0
        """What the current fragment lacked at the last `take`, if its size was known."""

    @property
    def is_empty(self) -> bool:
        """Whether no further record has begun."""
        return not self._buffer and not self._fragments

    def feed(self, data: bytes | memoryview) -> None:
        """Add received bytes."""
        self._buffer += data

    def take(self) -> bytes | None:
        """Return the next call if it is complete, or raise `RecordError`."""
        while len(self._buffer) >= _MARK_BYTES:
            is_last, size = divmod(int.from_bytes(self._buffer[:_MARK_BYTES]), LAST_FRAGMENT)
            if self._record_bytes + size > self._bytes_max:
                raise RecordError(f"it does not speak RPC, or has sent a call of more than {self._bytes_max} bytes")
            if len(self._fragments) == FRAGMENTS_MAX:
                raise RecordError(f"it has sent a call in more than {FRAGMENTS_MAX} fragments")
            end = _MARK_BYTES + size
            self.missing_bytes = max(0, end - len(self._buffer))
            if self.missing_bytes:
                break
            self._fragments.append(self._buffer[_MARK_BYTES:end])
            self._record_bytes += size
            del self._buffer[:end]
            if is_last:
                return self._join()
        return None

    def _join(self) -> bytes:
        record, self._fragments, self._record_bytes = b"".join(self._fragments), [], 0
        if len(record) < RECORD_BYTES_MIN or int.from_bytes(record[4:8]) != CALL:
            raise RecordError("it has sent a record that is not an RPC call")
        return record


def marked(record: bytes) -> bytes:
    """Return a record as one fragment."""
    return (LAST_FRAGMENT | len(record)).to_bytes(_MARK_BYTES) + record


def _source_port(header: bytes) -> int:
    """Return the client's port from a valid PROXY protocol header that names a client."""
    if header.startswith(b"PROXY "):
        return int(header.split()[4])
    address_bytes = 4 if header[13] >> 4 == 1 else 16
    return int.from_bytes(header[16 + 2 * address_bytes :][:2])


class NfsListener:
    """The open connections, and the permits that they share. Implements `Listener`."""

    def __init__(
        self,
        relay: Relay,
        allowed: Sequence[IpNetwork],
        door: FrontDoor,
        connections_max: int,
        on_rejected: Callable[[str], None],
        now_s: Callable[[], float],
        *,
        believes_any_port: bool = False,
    ) -> None:
        """Of `door`, only the trusted proxies and the PROXY protocol apply."""
        self.relay, self.allowed, self.door, self.on_rejected, self.now_s = relay, allowed, door, on_rejected, now_s
        self.believed_ports = range(1 << 16) if believes_any_port else PRIVILEGED_PORTS
        self.connections_max = min(connections_max, CONNECTIONS_MAX)
        self.connections: set[_Connection] = set()
        self.tasks: set[asyncio.Task[None]] = set()
        self.read_buffer = memoryview(bytearray(RECORD_BYTES_MAX + SLACK_BYTES))
        self.is_finishing = False
        self._permits: Counter[bytes] = Counter()
        self._waiting: dict[_Connection, None] = {}

    def connection(self) -> asyncio.BufferedProtocol:
        return _Connection(self)

    def sweep(self) -> None:
        for connection in [connection for connection in self.connections if connection.has_stalled()]:
            connection.reject(f"it has not completed a call, or read its replies, for {STALL_S:g} s")

    def close(self) -> None:
        for connection in list(self.connections):
            connection.transport.abort()
        for task in self.tasks:
            task.cancel()

    def acquire(self, connection: _Connection) -> bool:
        """Take a permit. If there is none, return False, and call `connection.advance` when there is."""
        if not self._has_permit_for(connection):
            self._waiting[connection] = None
            return False
        self._permits[connection.address] += 1
        connection.permit_count += 1
        return True

    def release(self, address: bytes, count: int) -> None:
        """Return permits. The connections that have waited longest get them."""
        self._permits[address] -= count
        if not self._permits[address]:
            del self._permits[address]
        for connection in list(self._waiting):
            if self._has_permit_for(connection):
                del self._waiting[connection]
                connection.advance()

    def forget(self, connection: _Connection) -> None:
        """Unregister a closed connection."""
        self.connections.discard(connection)
        self._waiting.pop(connection, None)

    def _has_permit_for(self, connection: _Connection) -> bool:
        held, total = self._permits[connection.address], self._permits.total()
        if self.is_finishing:
            return False
        if connection.permit_count:
            return held < CLIENT_CALLS_MAX and total < CALLS_MAX
        return total < CALLS_MAX + FIRST_CALLS + (0 if held else RESERVED_CALLS)


class _Connection(asyncio.BufferedProtocol):
    transport: asyncio.Transport

    def __init__(self, listener: NfsListener) -> None:
        self._listener, self._reader, self._caller = listener, RecordReader(), Caller(listener.relay)
        self.address = b""
        """Empty until the client is admitted."""
        self.permit_count = 0
        self._peer: IpAddress | None = None
        self._port = 0
        self._is_believed = False
        self._proxy_header = b""
        self._calls: set[bytes] = set()
        self._opened_s = listener.now_s()
        self._reading_since_s: float | None = None
        """Set while an incomplete call has a permit."""
        self._writing_since_s: float | None = None
        self._unsent_count = 0
        """The permits of the replies in the transport's buffer."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport, self._peer, listener = cast("asyncio.Transport", transport), peer_of(transport), self._listener
        self.transport.set_write_buffer_limits(SLACK_BYTES)
        self._port = transport.get_extra_info("peername")[1] if self._peer else 0
        is_balancer = listener.door.has_proxy_protocol and listener.door.trusts(self._peer)
        if len(listener.connections) >= listener.connections_max:
            self.reject(f"there are already {listener.connections_max} connections")
        elif is_balancer and self._port not in listener.believed_ports:
            # Any user of its machine could write the header. Without a reply, clients wait until it is set up right.
            self.reject("a trusted proxy must connect from a port below 1024; on a front, run `spare deploy`")
        elif is_balancer or self._admit():
            listener.connections.add(self)
            # Without uvloop, nothing else sets this, and the second of two replies would wait for a delayed ACK.
            if (connection := transport.get_extra_info("socket")) is not None:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def _admit(self) -> bool:
        if self._peer is not None and is_among(self._peer, self._listener.allowed):
            self.address, self._is_believed = self._peer.packed, self._port in self._listener.believed_ports
        else:
            self.reject("its address is in no network of --nfs-allow")
        return bool(self.address)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._listener.read_buffer[: self._reader.missing_bytes + SLACK_BYTES]

    def buffer_updated(self, nbytes: int) -> None:
        if self._is_open():
            data = self._listener.read_buffer[:nbytes]
            self._reader.feed(data if self.address else self._after_proxy_header(data))
            self.advance()

    def _after_proxy_header(self, data: memoryview) -> bytes:
        self._proxy_header = received = self._proxy_header + data
        try:
            found = read_proxy_header(received)
        except ProxyHeaderError as error:
            self.reject(str(error))
            return b""
        if found is None:
            if len(received) > SLACK_BYTES:
                self.reject(f"its PROXY protocol header has more than {SLACK_BYTES} bytes")
            return b""
        self._peer, self._proxy_header = found[0].address, b""
        self._port = _source_port(received) if self._peer else 0
        return received[found[1] :] if self._admit() else b""

    def advance(self) -> None:
        """Start the calls that have arrived, as far as there are permits."""
        while not self._reader.is_empty and self._is_open():
            if self._reading_since_s is None:
                if not self._listener.acquire(self):
                    self.transport.pause_reading()
                    return
                self._reading_since_s = self._listener.now_s()
            try:
                record = self._reader.take()
            except RecordError as error:
                self.reject(str(error))
                return
            if record is None:
                break
            self._reading_since_s = None
            task = asyncio.create_task(self._answer(record))
            self._listener.tasks.add(task)
            task.add_done_callback(self._listener.tasks.discard)
        if self._is_open():
            self.transport.resume_reading()

    async def _answer(self, record: bytes) -> None:
        """A closed connection does not cancel this, because the attempt that is under way still takes memory."""
        reply = None
        if not self._is_believed and record[20:24] != _NULL_PROCEDURE:  # `mount` may probe from any port.
            self._report(f"its port {self._port} is not below 1024; mount with `resvport`, or see --nfs-any-port")
            reply = record[:4] + struct.pack(">4I", REPLY, MSG_DENIED, AUTH_ERROR, _AUTH_TOOWEAK)
        # A client repeats a call that takes long. A second copy could take effect after the first has been answered.
        elif record not in self._calls:
            self._calls.add(record)
            reply = await self._caller.call(self.address, record, self._is_open)
            self._calls.remove(record)
        if reply is not None and self._is_open():
            self.transport.write(marked(reply))
        if self._writing_since_s is None:
            self._release(1)
        else:
            self._unsent_count += 1

    def pause_writing(self) -> None:
        self._writing_since_s = self._listener.now_s()

    def resume_writing(self) -> None:
        count, self._unsent_count, self._writing_since_s = self._unsent_count, 0, None
        self._release(count)

    def connection_lost(self, exc: Exception | None) -> None:
        count = self._unsent_count + (self._reading_since_s is not None)
        self._reader, self._unsent_count, self._reading_since_s, self._writing_since_s = RecordReader(), 0, None, None
        self._listener.forget(self)
        self._caller.close()
        self._release(count)

    def _release(self, count: int) -> None:
        self.permit_count -= count
        self._listener.release(self.address, count)

    def has_stalled(self) -> bool:
        times_s = (self._reading_since_s, self._writing_since_s, None if self._is_believed else self._opened_s)
        return any(since_s is not None and self._listener.now_s() - since_s >= STALL_S for since_s in times_s)

    def reject(self, reason: str) -> None:
        self._report(reason)
        self.transport.abort()

    def _report(self, reason: str) -> None:
        self._listener.on_rejected(f"NFS client {self._peer or 'without an address'}: {reason}")

    def _is_open(self) -> bool:
        return not self.transport.is_closing()
