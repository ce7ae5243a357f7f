"""A standby does not count a request as copied that its domain has refused."""

from contextlib import nullcontext

import pytest

from exec_wrapper.protocol.http_messages import canonical_reply, error_reply
from exec_wrapper.protocol.sql import requests
from exec_wrapper.protocol.sql.signing import REFUSAL
from exec_wrapper.protocol.wire import Execute, Executed
from replica_manager.server.standby.replicas import ReplicaFailed, Replicas
from tests.operations.live_cell import LiveCell


@pytest.mark.parametrize(("action", "may_be_lost"), [(requests.COMMIT, True), (requests.READ, False)])
def test_a_domain_with_another_front_key_fails_at_an_sql_write(tmp_path, action, may_be_lost):
    replicas = Replicas.__new__(Replicas)
    replicas._config = LiveCell(tmp_path / "cell").config
    asked = Execute(6, 7, 0, b"", requests.Request(action).encode())
    answer = Executed(7, canonical_reply(error_reply(403, "refused", REFUSAL), b"POST", 0, 0), b"")
    with pytest.raises(ReplicaFailed, match="SQL request 7") if may_be_lost else nullcontext():
        replicas._require_executed(asked, answer)
