"""Disputes, and the requests that they are about."""

from typing import Any

import msgspec

from exec_wrapper.protocol.buckets import ALL_BUCKETS, encode_label
from exec_wrapper.protocol.nfs.constants import NFS_PROGRAM
from exec_wrapper.protocol.nfs.payloads import Call, encode_payload
from exec_wrapper.protocol.nfs.rpc import Credentials, encode_call
from replica_manager.admin.disputes.collection import Dispute, assemble
from replica_manager.admin.disputes.evidence import masked_evidence

REQUEST = b"POST /login HTTP/1.1\r\nContent-Type: application/x-www-form-urlencoded\r\n\r\nuser=a&password=hunter2"
Value = tuple[bytes, bytes]


def make_dispute(first: Value, second: Value | None, request: bytes | None = REQUEST, **others: str) -> Dispute:
    def report(digest: bytes, value: Value | None, block: int) -> dict[str, Any]:
        masked = masked_evidence(request, {} if value is None else {digest: value}, b"key", block)
        facts = {"sequence": 7, "timestamp_us": 1, "outcome": "stable", "request_bytes": len(request or b"")}
        votes = {"s0.g1": b"a".hex(), "s1.g1": b"b".hex(), **others}
        return {**facts, "stable_digest": b"a".hex(), "votes": votes, "evidence": msgspec.to_builtins(masked)}

    found = assemble(lambda block: [report(b"a", first, block), report(b"b", second, block)])
    assert found is not None
    return found


def request(procedure: int, arguments: bytes) -> bytes:
    call = Call(bytes([127, 0, 0, 1]), encode_call(1, NFS_PROGRAM, 3, procedure, Credentials(1000, 1000), arguments))
    return encode_payload(call, is_read=False, signers=[lambda _: b"S" * 64]) + encode_label(0, ALL_BUCKETS)
