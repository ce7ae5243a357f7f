"""What a restore says about the requests in an archive."""

from contextlib import closing

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from exec_wrapper.adapter_contract import execute_all
from exec_wrapper.main import load_adapter
from exec_wrapper.protocol.nfs.constants import NFS_PROGRAM, Procedure
from exec_wrapper.protocol.nfs.handles import ROOT_HANDLE
from exec_wrapper.protocol.nfs.payloads import Call, encode_payload
from exec_wrapper.protocol.nfs.rpc import encode_call
from exec_wrapper.protocol.wire import SEED_BYTES
from replica_manager.records.archive.segment import Kind, Record
from replica_manager.state.backups import replay
from tests.exec_wrapper.nfs.calls import ADDRESS, LABEL, ROOT, changes, encode

KEY, FORMER_KEY = (Ed25519PrivateKey.from_private_bytes(bytes([byte]) * 32) for byte in (1, 2))


class Instance:
    def __init__(self, adapter):
        self._adapter = adapter

    def execute(self, request, *_context):
        return execute_all(self._adapter, [request])[0].outcome


@pytest.mark.parametrize(("key", "warning_count"), [(KEY, 0), (FORMER_KEY, 1)], ids=["same key", "former key"])
def test_an_nfs_request_that_the_image_refuses_is_reported(tmp_path, key, warning_count):
    (tmp_path / "key").write_text(KEY.public_key().public_bytes_raw().hex())
    call = encode_call(1, NFS_PROGRAM, 3, Procedure.CREATE, ROOT, encode((ROOT_HANDLE, b"f", 0, changes())))
    request, lines = encode_payload(Call(ADDRESS, call), is_read=False, signers=[key.sign]) + LABEL, []
    options = [f"--directory={tmp_path / 'data'}", f"--front-key={tmp_path / 'key'}"]
    with closing(load_adapter("exec_wrapper.nfs", options)) as adapter:
        replay._apply(Instance(adapter), [Record(Kind.REQUEST, 7, 0, "", bytes(SEED_BYTES) + request)], lines.append)
    assert len(lines) == warning_count
    assert all("NFS request 7" in line for line in lines)
