"""Submits a call to the cell until it has a reply.

The cell sees each attempt as a new request. That is safe because the service remembers its recent replies to changes.

A *stamp* is the time at which the proxy has created a request. The service's *floor* is the highest stamp of any reply
that it has dropped. It refuses a change that has no stored reply unless its stamp is above the floor.
"""

import asyncio
import contextlib
import math
import struct
import time
import weakref
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from exec_wrapper.protocol.buckets import ANSWERED, BUCKET_COUNT
from exec_wrapper.protocol.nfs.constants import (
    CHANGING_PROCEDURES,
    HANDLE_BYTES_MAX,
    MOUNT_PROGRAM,
    NAME_BYTES_MAX,
    NFS_PROGRAM,
    NFS_VERSION,
    MountProcedure,
    Procedure,
    Status,
)
from exec_wrapper.protocol.nfs.handles import bucket_of, decode_handle, directory_bucket
from exec_wrapper.protocol.nfs.payloads import (
    KEPT_US,
    REFUSED,
    REPLIES_MAX,
    REPLIES_MIN,
    SIGNATURE_LIFETIME_US,
    Call,
    decode_too_old,
    encode_payload,
)
from exec_wrapper.protocol.nfs.rpc import REPLY, AcceptStatus, CallRefused, decode_call, encode_call, encode_reply
from exec_wrapper.protocol.nfs.xdr import Reader, XdrError, opaque
from images.services.front_key import signing_keys
from replica_manager.client.labels import NotLabelled, request_labelled
from replica_manager.intake.port import IntakePort
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.client_pool import ClientPool, MarkFor, no_mark
from replica_manager.proxy.nfs.clients import Arrival, CallKey, Change, Clients, Connection, Memory
from replica_manager.proxy.nfs.listings import list_directory
from replica_manager.proxy.nfs.mounts import mount

PAUSE_S_MIN, PAUSE_S_MAX = 0.01, 1.0
"""The pause between two attempts doubles from the first to the second."""
REFUSAL_PAUSE_S = 0.5
"""Precedes the refusal of a change, so that the calls that were sent with it arrive while it is under way."""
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
_OLD_REVISION = (
    "the outcome of an NFS change was lost, and the cell's image cannot rule out that it runs twice; set revision = 2 "
    "in [nfs], and run `spare image build .` and `spare service upgrade`"
)
_REPEATED = "an NFS client has repeated {}, and gets the first reply"
_DOUBTFUL = "an NFS client gets an error for {}, which may have been executed: {}"
_SAME_IDS = (
    "another call, client or run on its machine may have used the same id; mount again, and let each client count "
    "its ids from a random number"
)
_FORGOTTEN = "its outcome was lost, and the cell has made too many changes since then to remember it; check the file"

_HEADER_BYTES = len(encode_reply(0))
_ATTRIBUTES_BYTES, _SIZE_AND_MTIME_BYTES = 84, 16
_CREATING = (Procedure.CREATE, Procedure.MKDIR, Procedure.SYMLINK, Procedure.MKNOD)


class Prediction(NamedTuple):
    """The arguments of `request_labelled`."""

    buckets: tuple[int, ...]
    touches_all: bool


UNPREDICTED = Prediction((), touches_all=True)


def predict(record: bytes) -> Prediction:
    """Predict the buckets that a call touches, for selective execution. Any bytes are accepted.

    It is the service that answers a malformed call. The prediction assumes that a name belongs to a file that was
    created under it, and that a RENAME moves no directory. Where that is wrong, the call only takes one or two more
    attempts.
    """
    try:
        call = decode_call(record)
        if call.program != NFS_PROGRAM:
            return UNPREDICTED
        buckets = _buckets(call.procedure, call.arguments)
    except CallRefused, XdrError:
        return UNPREDICTED
    # READDIRPLUS returns the attributes of the parent and of each subdirectory.
    return Prediction(buckets, touches_all=call.procedure in (Procedure.READDIRPLUS, Procedure.FSSTAT))


def _buckets(procedure: int, arguments: Reader) -> tuple[int, ...]:
    number = _inode_number(arguments)
    if procedure in (Procedure.LOOKUP, Procedure.MKDIR, Procedure.RMDIR):
        return bucket_of(number), directory_bucket(number, arguments.opaque(NAME_BYTES_MAX))
    if procedure == Procedure.RENAME:
        arguments.opaque(NAME_BYTES_MAX)
    if procedure in (Procedure.RENAME, Procedure.LINK):
        return bucket_of(number), bucket_of(_inode_number(arguments))
    return (bucket_of(number),)


def _inode_number(arguments: Reader) -> int:
    if (handle := decode_handle(arguments.opaque(HANDLE_BYTES_MAX))) is None:
        raise XdrError("the handle is not one of this server")
    return handle.number


class _Doubtful(Exception):
    """Nobody can tell whether a change has run. The text says why."""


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
        mark_for: MarkFor = no_mark,
    ) -> None:
        """`log` takes a kind and a line. Without `clients`, the proxy has no identity and no lasting memory."""
        self._pool, self._log, self._is_selective = ClientPool(port, mark_for), log, is_selective
        self._signers = [key.sign for key in signing_keys(front_key)]
        self._clock_offset_us = self._last_us = 0
        self._change_counts = [0] * BUCKET_COUNT
        self.clients = clients or Clients(b"", Memory(), lambda: None)
        self._locks: weakref.WeakValueDictionary[CallKey, asyncio.Lock] = weakref.WeakValueDictionary()

    async def change(self, arrival: Arrival, record: bytes, is_wanted: Callable[[], bool]) -> bytes | None:
        """Like `call`. Equal changes take turns, because the cell stores only one reply for them."""
        async with self._locks.setdefault(arrival.key, asyncio.Lock()):
            if not is_wanted():
                return None
            change = self.clients.begin_change(arrival, self.now_us())
            try:
                if change.since_us is None:
                    raise _Doubtful(_SAME_IDS)
                if arrival.is_unknown:
                    self._log("nfs-unknown", _UNKNOWN_CLIENT.format(_name_of(arrival.key)))
                if change.reply is None:
                    change.reply = await self._run(arrival, change, record, is_wanted)
                else:
                    self._log("nfs-repeated", _REPEATED.format(_name_of(arrival.key)))
            except _Doubtful as reason:
                change.since_us = None
                await asyncio.sleep(REFUSAL_PAUSE_S)
                self._log("nfs-doubtful", _DOUBTFUL.format(_name_of(arrival.key), reason))
                return encode_reply(arrival.key.xid, status=AcceptStatus.SYSTEM_ERR)
            return change.reply

    async def _run(
        self, arrival: Arrival, change: Change, record: bytes, is_wanted: Callable[[], bool]
    ) -> bytes | None:
        """Submit a change. Raise `_Doubtful` if the reply is a stored one from an earlier run of the client."""
        client, key = arrival.client, arrival.key
        is_unchecked = change.attributes is None and change.unknown_since is None and not arrival.is_new
        if client.may_be_rerun and is_unchecked and (question := time_question(record)):
            change.attributes = await self.call(key.address, question, is_wanted)
        if (reply := await self.call(key.address, record, is_wanted, change)) is None:
            return None
        if client.may_be_rerun and change.attributes and precedes(key.procedure, reply, change.attributes):
            raise _Doubtful(_SAME_IDS)
        return reply

    async def call(
        self, address: bytes, record: bytes, is_wanted: Callable[[], bool], change: Change | None = None
    ) -> bytes | None:
        """Return the reply to a call from `RecordReader`. Return None if it is no longer wanted, or cannot be known."""
        xid, program, procedure = _HEADER.unpack_from(record)
        is_read = program != NFS_PROGRAM or procedure not in CHANGING_PROCEDURES
        sent = self._stamp(address, record, change)
        pause_s, may_have_changed = PAUSE_S_MIN, False
        while is_wanted():
            outcome, reply = await (self._attempt(change, sent) if change else self._submit(sent, is_read=is_read))
            may_have_changed |= outcome in _UNKNOWN and not is_read
            if (floor_us := decode_too_old(reply)) is not None:
                if (behind_us := floor_us - time.time_ns() // 1000 - self._clock_offset_us) >= 0:
                    self._clock_offset_us += behind_us + _LEAD_US
                sent = self._stamp(address, record, change)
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

    async def _attempt(self, change: Change, sent: Call) -> tuple[Outcome, bytes]:
        """Submit a change. Raises `_Doubtful` if it may have run, and the service may have dropped its reply."""
        bucket = int.from_bytes(decode_call(sent.record).arguments.rest()[4:5]) % BUCKET_COUNT  # Of the first handle.
        now_us, count = self.now_us(), self._change_counts[bucket]
        first_us, first_count = change.unknown_since or (sent.stamp_us, count)
        # Since the first attempt that may have run, this proxy's other changes may have displaced the stored reply.
        if count - first_count >= (REPLIES_MIN if now_us - first_us >= KEPT_US else REPLIES_MAX):
            raise _Doubtful(_FORGOTTEN)
        outcome, reply = await self._submit(sent, is_read=False)
        if sent.first_us and (outcome, reply) == (Outcome.ANSWERED, REFUSED):  # The service may have revision 1.
            outcome, reply = await self._submit(sent._replace(first_us=0), is_read=False)
            if reply or outcome in _UNKNOWN:
                self._log("nfs-late", _OLD_REVISION)
        if outcome in _UNKNOWN:
            change.unknown_since = first_us, first_count
        elif (floor_us := decode_too_old(reply)) is None:
            self._change_counts[bucket] += bool(reply)
        elif change.unknown_since and floor_us <= sent.stamp_us + SIGNATURE_LIFETIME_US:  # It has not just expired.
            raise _Doubtful(_FORGOTTEN)
        return outcome, reply

    async def _submit(self, sent: Call, *, is_read: bool) -> tuple[Outcome, bytes]:
        encode = partial(encode_payload, sent, is_read=is_read)
        if answer := await self._pool.send_checked(encode, is_read=is_read):
            return answer[0], bytes(answer[1]).removeprefix(bytes([ANSWERED]))  # An error of the store lacks it.
        payload = encode(signers=self._signers)
        buckets, touches_all = predict(sent.record) if self._is_selective else UNPREDICTED
        try:
            return await request_labelled(self._pool.send, payload, buckets, touches_all=touches_all)
        except NotLabelled:
            return Outcome.ANSWERED, REFUSED

    def _stamp(self, address: bytes, record: bytes, change: Change | None) -> Call:
        since_us = (change.since_us or 0) if change else 0
        first_us = change.unknown_since[0] if change and change.unknown_since else 0
        stamp_us = max(self.now_us(), since_us)  # The clock may have been set back.
        return Call(address, record, stamp_us, since_us, first_us)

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
                return await list_directory(call, record, ask)
            return await ask(record)
        finally:
            relay.clients.on_answered(connection)


def _name_of(key: CallKey) -> str:
    return f"{Procedure(key.procedure).name} with the transaction id {key.xid}"


def time_question(record: bytes) -> bytes | None:
    """Return the GETATTR for the file or directory of a change; None if it names none."""
    call = decode_call(record)
    with contextlib.suppress(XdrError):
        if call.procedure == Procedure.LINK:
            call.arguments.opaque(HANDLE_BYTES_MAX)
        if handle := call.arguments.opaque(HANDLE_BYTES_MAX):
            return encode_call(call.xid, NFS_PROGRAM, NFS_VERSION, Procedure.GETATTR, call.credentials, opaque(handle))
    return None


def precedes(procedure: int, reply: bytes, answer: bytes) -> bool:
    """Return whether the reply to a change is older than the answer to its `time_question`.

    This recognizes a stored reply, which the service does not mark. The reply to a change has the change time that its
    file or directory had before (`wcc_data` in RFC 1813). If that is earlier than what a GETATTR showed before the
    change was submitted, the reply comes from an earlier execution.
    """
    results = Reader(reply[_HEADER_BYTES:])
    with contextlib.suppress(XdrError):  # An RPC error has no results.
        exists = Reader(answer[_HEADER_BYTES:]).uint32() == Status.OK
        has_created = results.uint32() == Status.OK and procedure in _CREATING
        if has_created and results.uint32():
            results.opaque(HANDLE_BYTES_MAX)
        if (has_created or procedure == Procedure.LINK) and results.uint32():
            results.fixed(_ATTRIBUTES_BYTES)
        if results.uint32():
            results.fixed(_SIZE_AND_MTIME_BYTES)
            return results.uint64() < (int.from_bytes(answer[-8:]) if exists else math.inf)
    return False
