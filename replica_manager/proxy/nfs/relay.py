"""Submits a call to the cell until it has a reply.

The cell sees each attempt as a new request. That is safe because the service remembers its recent replies to changes.
"""

import asyncio
import struct
import time
import weakref
from collections.abc import Callable

from exec_wrapper.protocol.nfs.constants import (
    CHANGING_PROCEDURES,
    MOUNT_PROGRAM,
    NFS_PROGRAM,
    NFS_VERSION,
    MountProcedure,
    Procedure,
)
from exec_wrapper.protocol.nfs.payloads import REFUSED, Call, decode_too_old, encode_payload
from exec_wrapper.protocol.nfs.rpc import REPLY, AcceptStatus, CallRefused, decode_call, encode_reply
from images.services.front_key import signing_keys
from replica_manager.client.labels import NotLabelled, request_labelled
from replica_manager.intake.port import IntakePort
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.client_pool import ClientPool
from replica_manager.proxy.nfs.clients import Arrival, CallKey, Clients, Connection, Memory
from replica_manager.proxy.nfs.listings import list_directory
from replica_manager.proxy.nfs.mounts import mount
from replica_manager.proxy.nfs.prediction import UNPREDICTED, predict

PAUSE_S_MIN, PAUSE_S_MAX = 0.01, 1.0
"""The pause between two attempts doubles from the first to the second."""
REFUSAL_PAUSE_S = 0.5
"""Precedes the refusal of a change, so that the calls that were sent with it arrive while it is under way."""
REMEMBERED_US = 150_000_000
"""After this time, the service may forget a reply."""
_LEAD_US = 1_000_000
"""How far a front whose clock is behind moves its stamps past the service's floor."""
_HEADER = struct.Struct(">I8xI4xI")
_UNKNOWN = (Outcome.UNDECIDED, Outcome.REPLY_LOST, Outcome.DISPUTED, Outcome.SUPERSEDED)
_NEVER_EXECUTED = {
    Outcome.SKIPPED: "the cell has skipped it, because it stops the replicas; see `spare events`",
    Outcome.TOO_LARGE: "it is too large; raise request_bytes_max in [limits]",
    Outcome.MALFORMED: 'the cell does not take NFS calls; it needs listen = "framed" in [service]',
}
_UNKNOWN_CLIENT = (
    "an NFS client from an earlier or another proxy continues with {}; a change that it first sent over 150 s ago may "
    "run twice, and if it always uses the same ids, it should mount again"
)
_LATE = "{} took over 150 s; if other NFS proxies made many changes meanwhile, it may have run twice"
_DOUBTFUL = (
    "an NFS client gets an error for {}, which may have been executed: its connection broke, and another client of "
    "its machine, or an earlier run, has used the same ids; let each client start with a random id"
)


class Relay:
    """The cell, as the NFS clients of one proxy use it."""

    def __init__(
        self,
        port: IntakePort,
        front_key: bytes,
        log: Callable[[str, str], None],
        *,
        is_selective: bool = False,
        clients: Clients | None = None,
        ends_listings: bool = True,
    ) -> None:
        """`log` takes a kind and a line. Without `clients`, the proxy has no identity and no lasting memory."""
        self._pool, self._log, self._is_selective = ClientPool(port), log, is_selective
        self.ends_listings = ends_listings
        self._signers = [key.sign for key in signing_keys(front_key)]
        self._clock_offset_us = self._last_us = 0
        self.clients = clients or Clients(b"", Memory(), lambda: None)
        self._locks: weakref.WeakValueDictionary[CallKey, asyncio.Lock] = weakref.WeakValueDictionary()

    async def change(self, arrival: Arrival, record: bytes, is_wanted: Callable[[], bool]) -> bytes | None:
        """Like `call`. Equal changes take turns, because the cell stores only one reply for them."""
        async with self._locks.setdefault(arrival.key, asyncio.Lock()):
            if not is_wanted():
                return None
            change = self.clients.begin_change(arrival, self.now_us())
            if change.since_us is None:
                await asyncio.sleep(REFUSAL_PAUSE_S)
                self._log("nfs-doubtful", _DOUBTFUL.format(_name_of(arrival.key)))
                return encode_reply(arrival.key.xid, status=AcceptStatus.SYSTEM_ERR)
            if arrival.is_unknown:
                self._log("nfs-unknown", _UNKNOWN_CLIENT.format(_name_of(arrival.key)))
            if change.reply is None:
                change.reply = await self.call(arrival.key.address, record, is_wanted, change.since_us)
                if change.reply is not None and self.now_us() > change.arrived_us + REMEMBERED_US:
                    self._log("nfs-late", _LATE.format(_name_of(arrival.key)))
            else:
                self._log(
                    "nfs-repeated", f"an NFS client has repeated {_name_of(arrival.key)}, and gets the first reply"
                )
            return change.reply

    async def call(
        self, address: bytes, record: bytes, is_wanted: Callable[[], bool], since_us: int = 0
    ) -> bytes | None:
        """Return the reply to a call from `RecordReader`. Return None if it is no longer wanted, or cannot be known."""
        xid, program, procedure = _HEADER.unpack_from(record)
        is_read = program != NFS_PROGRAM or procedure not in CHANGING_PROCEDURES
        payload, pause_s, may_have_changed = self._sign(address, record, since_us, is_read=is_read), PAUSE_S_MIN, False
        while is_wanted():
            outcome, reply = await self._submit(payload, record)
            may_have_changed |= outcome in _UNKNOWN and not is_read
            if (floor_us := decode_too_old(reply)) is not None:
                if (behind_us := floor_us - time.time_ns() // 1000 - self._clock_offset_us) >= 0:
                    self._clock_offset_us += behind_us + _LEAD_US
                payload = self._sign(address, record, since_us, is_read=is_read)
            elif reply[:8] == struct.pack(">II", xid, REPLY):
                return reply
            elif reply or outcome in _NEVER_EXECUTED:  # Any other reply is an error text of the record store.
                self._log("nfs-failed", f"an NFS call has failed: {_NEVER_EXECUTED.get(outcome) or repr(reply[:200])}")
                return None if may_have_changed else encode_reply(xid, status=AcceptStatus.SYSTEM_ERR)
            elif outcome is Outcome.ANSWERED:
                self._log("nfs-refused", "the cell refuses this proxy: its image must serve NFS with this front_key")
                if is_read:  # A change must wait: the client may be repeating one that an earlier proxy has passed on.
                    return encode_reply(xid, status=AcceptStatus.SYSTEM_ERR)
            elif outcome is not Outcome.UNKNOWN_CLIENT:
                self._log("nfs-waiting", f"an NFS call waits for the cell ({outcome.name.lower()}); see `spare status`")
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
        return None

    async def _submit(self, payload: bytes, record: bytes) -> tuple[Outcome, bytes]:
        buckets, touches_all = predict(record) if self._is_selective else UNPREDICTED
        try:
            return await request_labelled(self._pool.send, payload, buckets, touches_all=touches_all)
        except NotLabelled:
            return Outcome.ANSWERED, REFUSED

    def _sign(self, address: bytes, record: bytes, since_us: int, *, is_read: bool) -> bytes:
        stamp_us = max(self.now_us(), since_us)  # The clock may have been set back.
        return encode_payload(Call(address, record, stamp_us, since_us), is_read=is_read, signers=self._signers)

    def now_us(self) -> int:
        """Return the time of the stamps. It grows with each call, even if the clock is set back."""
        self._last_us = max(self._last_us + 1, time.time_ns() // 1000 + self._clock_offset_us)
        return self._last_us


class _Unwanted(Exception):
    """Ends the work on a call whose connection has closed."""


class Caller:
    """The calls on one connection."""

    def __init__(self, relay: Relay) -> None:
        self._relay, self._connection = relay, Connection(b"")

    async def call(self, address: bytes, record: bytes, is_wanted: Callable[[], bool]) -> bytes | None:
        """See `Relay`."""
        self._connection.address = address
        try:
            return await self._answer(record, is_wanted) if is_wanted() else None
        except _Unwanted:
            return None

    def close(self) -> None:
        """Note that the connection has ended."""
        self._relay.clients.on_closed(self._connection, self._relay.now_us())

    async def _answer(self, record: bytes, is_wanted: Callable[[], bool]) -> bytes | None:
        relay, connection = self._relay, self._connection

        async def ask(question: bytes) -> bytes:
            if (reply := await relay.call(connection.address, question, is_wanted)) is None:
                raise _Unwanted
            return reply

        try:
            call = decode_call(record)
        except CallRefused:
            return await ask(record)
        if (call.program, call.procedure) == (MOUNT_PROGRAM, MountProcedure.MNT):
            relay.clients.on_mount(connection, call.xid, relay.now_us())
            return await mount(call, record, ask)
        if (call.program, call.version) != (NFS_PROGRAM, NFS_VERSION) or call.procedure == Procedure.NULL:
            return await ask(record)
        arrival = relay.clients.on_call(connection, call, relay.now_us())
        try:
            if call.procedure in CHANGING_PROCEDURES:
                return await relay.change(arrival, record, is_wanted)
            if call.procedure in (Procedure.READDIR, Procedure.READDIRPLUS):
                return await list_directory(call, record, ask, adds_end=relay.ends_listings)
            return await ask(record)
        finally:
            relay.clients.on_answered(connection)


def _name_of(key: CallKey) -> str:
    return f"{Procedure(key.procedure).name} with the transaction id {key.xid}"
