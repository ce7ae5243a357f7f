"""What a restore says about the requests in an archive."""

from contextlib import closing, nullcontext
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from exec_wrapper.adapter_contract import execute_all
from exec_wrapper.main import load_adapter
from exec_wrapper.protocol.http_messages import canonical_reply, error_reply
from exec_wrapper.protocol.nfs.constants import NFS_PROGRAM, Procedure
from exec_wrapper.protocol.nfs.handles import ROOT_HANDLE
from exec_wrapper.protocol.nfs.payloads import Call, encode_payload
from exec_wrapper.protocol.nfs.rpc import encode_call
from exec_wrapper.protocol.sql import requests
from exec_wrapper.protocol.sql.signing import REFUSAL
from exec_wrapper.protocol.wire import SEED_BYTES
from replica_manager.records.archive.segment import ArchiveError, Kind, Record
from replica_manager.state.backups import replay
from tests.exec_wrapper.nfs.calls import ADDRESS, LABEL, ROOT, changes, encode

KEY, FORMER_KEY = (Ed25519PrivateKey.from_private_bytes(bytes([byte]) * 32) for byte in (1, 2))


class Instance:
    def __init__(self, adapter):
        self._adapter = adapter

    def execute(self, request, *_context):
        return execute_all(self._adapter, [request])[0].outcome


@pytest.mark.parametrize(
    ("keys", "is_read", "first_us", "may_be_lost"),
    [
        pytest.param([KEY], False, 0, False, id="same key"),
        pytest.param([FORMER_KEY, KEY], False, 0, False, id="both keys"),
        pytest.param([FORMER_KEY], False, 0, True, id="former key"),
        pytest.param([KEY], False, 1, True, id="later revision"),
        pytest.param([FORMER_KEY], True, 0, False, id="read"),
        pytest.param([], False, 0, False, id="refused by every image"),
    ],
)
def test_a_refused_nfs_change_fails_the_restore_unless_that_is_accepted(tmp_path, keys, is_read, first_us, may_be_lost):
    (tmp_path / "key").write_text(KEY.public_key().public_bytes_raw().hex())
    call = encode_call(1, NFS_PROGRAM, 3, Procedure.CREATE, ROOT, encode((ROOT_HANDLE, b"f", 0, changes())))
    sent = Call(ADDRESS, call, stamp_us=first_us, first_us=first_us)
    request, lines = encode_payload(sent, is_read=is_read, signers=[key.sign for key in keys]) + LABEL, []
    records = [Record(Kind.REQUEST, 7, 0, "", bytes(SEED_BYTES) + request)]
    options = [f"--directory={tmp_path / 'data'}", f"--front-key={tmp_path / 'key'}"]
    with closing(load_adapter("exec_wrapper.nfs", options)) as adapter:
        with pytest.raises(ArchiveError, match="NFS request 7") if may_be_lost else nullcontext():
            replay._apply(Instance(adapter), records, None)
        replay._apply(Instance(adapter), records, lines.append)
    assert ["NFS request 7" in line for line in lines] == [True] * may_be_lost


@pytest.mark.parametrize(
    ("action", "text", "may_be_lost"),
    [(requests.COMMIT, REFUSAL, True), (requests.READ, REFUSAL, False), (requests.COMMIT, "A site's own page", False)],
)
def test_a_refused_sql_write_fails_the_restore(action, text, may_be_lost):
    reply = canonical_reply(error_reply(403, "refused", text), b"POST", 0, 0)
    instance = SimpleNamespace(execute=lambda *_: SimpleNamespace(reply=reply))
    records = [Record(Kind.REQUEST, 7, 0, "", bytes(SEED_BYTES) + requests.Request(action).encode())]
    with pytest.raises(ArchiveError, match="SQL request 7") if may_be_lost else nullcontext():
        replay._apply(instance, records, None)
