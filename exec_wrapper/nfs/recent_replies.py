"""The replies to the latest changes, so that a repeated call is answered without being executed again.

A client repeats its open calls after the proxy has restarted, and the cell takes them for new requests. A repeated
REMOVE would fail, and a repeated WRITE could undo a later one. The replies are rows, so every replica has the same.

Each bucket numbers its replies in *slots*, and drops the oldest first. A *stamp* is the time at which the proxy has
signed a call. The *floor* is the highest stamp of a dropped reply; a call with no higher one may be a replay.
"""

import hashlib
import struct
from collections.abc import Callable

from exec_wrapper.nfs import layout
from exec_wrapper.nfs.errors import TooOld
from exec_wrapper.protocol.buckets import BUCKET_COUNT
from exec_wrapper.protocol.nfs.constants import HANDLE_BYTES_MAX
from exec_wrapper.protocol.nfs.payloads import KEPT_US, REPLIES_MAX, REPLIES_MIN, Call
from exec_wrapper.protocol.nfs.rpc import Credentials, RpcCall
from exec_wrapper.protocol.nfs.xdr import Reader, opaque
from exec_wrapper.records import Rows

DROPS_MAX = 4
"""For each change, so that a bucket shrinks after a burst while its updates stay small."""
DIGEST_BYTES = 16

_COUNT = struct.Struct(">QQQ")
_REPLY = struct.Struct(">QQQ")
"""Precedes the results: the latest stamp, the stamp with which the call was executed, and the number of its slot."""


def key_of(address: bytes, call: RpcCall, user: Credentials) -> bytes:
    """Return the key of a call's reply, in the bucket of its first handle. Raises `XdrError` if there is no handle.

    The digest leaves out the stamp of the credentials, which a client may renew when it repeats a call.
    """
    arguments = call.arguments.rest()
    handle = Reader(arguments).opaque(HANDLE_BYTES_MAX)
    caller = opaque(address) + struct.pack(">4I", call.xid, call.procedure, user.uid, user.gid)
    digest = hashlib.blake2b(caller, digest_size=DIGEST_BYTES)
    digest.update(arguments)
    return layout.bucket_key(handle[0] % BUCKET_COUNT if handle else 0, layout.REPLY, digest.digest())


def run_once(rows: Rows, key: bytes, sent: Call, now_us: int, run: Callable[[], bytes]) -> bytes:
    """Return the stored results of a call, or run it and store them, and drop old ones of its bucket.

    A failure is stored too. Otherwise, a delayed copy of the call could succeed after the client saw it fail.

    Results from before `sent.since_us` belong to an earlier client with the same transaction ids, and are replaced.
    That only ever raises the stamp of the execution, so no copy of an answered request can replace them again.

    Raises:
        TooOld: the call may be one whose reply has been forgotten; see `protocol.nfs.payloads`.
    """
    stamp_us, stored = sent.stamp_us, rows.get(key)
    latest_us, executed_us, _ = _REPLY.unpack_from(stored or bytes(_REPLY.size))
    if stored is not None and executed_us >= sent.since_us:
        if stamp_us > latest_us:
            rows.put(key, layout.encode_number(stamp_us) + stored[8:], is_exempt=True)
        return results_in(stored)
    count_key = layout.bucket_key(key[0], layout.REPLY_COUNT)
    oldest_slot, next_slot, floor_us = _COUNT.unpack(rows.get(count_key) or bytes(_COUNT.size))
    if 0 < (sent.first_us or stamp_us) <= floor_us:
        raise TooOld(floor_us)
    results = run()
    for _ in range(min(DROPS_MAX, next_slot + 1 - oldest_slot - REPLIES_MIN)):
        oldest = rows.get(_slot_key(key[0], oldest_slot)) or b""
        if next_slot - oldest_slot < REPLIES_MAX and now_us - layout.decode_number(oldest[:8]) < KEPT_US:
            break
        oldest_key = layout.bucket_key(key[0], layout.REPLY, oldest[8:])
        dropped_us, _, slot = _REPLY.unpack_from(rows.get(oldest_key) or bytes(_REPLY.size))
        if slot == oldest_slot:  # Otherwise, the reply has been replaced.
            floor_us = max(floor_us, dropped_us)
            rows.delete(oldest_key)
        rows.delete(_slot_key(key[0], oldest_slot))
        oldest_slot += 1
    rows.put(key, _REPLY.pack(max(latest_us, stamp_us), stamp_us, next_slot) + results, is_exempt=True)
    rows.put(_slot_key(key[0], next_slot), layout.encode_number(now_us) + key[-DIGEST_BYTES:], is_exempt=True)
    rows.put(count_key, _COUNT.pack(oldest_slot, next_slot + 1, floor_us), is_exempt=True)
    return results


def results_in(row: bytes) -> bytes:
    """Return the procedure's results, given the value of a reply's row."""
    return row[_REPLY.size :]


def _slot_key(bucket: int, number: int) -> bytes:
    return layout.bucket_key(bucket, layout.REPLY_SLOT, layout.encode_number(number))
