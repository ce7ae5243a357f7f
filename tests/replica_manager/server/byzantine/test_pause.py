"""A pause holds the operator's requests too, because an export that is taken in it must have every write."""

import asyncio
from unittest.mock import Mock

import msgspec
import pytest

from agreement.pbft.membership import OPERATOR
from agreement.pbft.messages import Request
from exec_wrapper.protocol.operator_requests import encode_quota_request
from replica_manager.byzantine.messages import StateWanted
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.restart_job import RESTART_PAYLOAD
from replica_manager.server.byzantine.control import Methods
from replica_manager.server.intake_pause import IntakePause

WRITE = Request(OPERATOR, 1, 1, 0, (encode_quota_request(7),))
RESTART = Request(OPERATOR, 1, 2, 0, (RESTART_PAYLOAD,))
EXPORT = Request(OPERATOR, 1, 3, 0, (), StateWanted(0).command)


@pytest.fixture
def server(tmp_path) -> Mock:
    server = Mock(pause=IntakePause(lambda: 0, print, tmp_path / "pause"))
    server.core.submit.return_value = ""
    server.core.first_result.return_value = Mock(outcome=Outcome.ANSWERED, reply=b"done")
    server.pause.keep("upgrade")
    return server


def test_only_snapshots_and_the_restart_job_are_ordered(server: Mock) -> None:
    methods = Methods(server, Mock(), Mock())
    with pytest.raises(RequestRefused, match="is paused"):
        methods.submit(msgspec.msgpack.encode(WRITE))
    for request in (RESTART, EXPORT):
        methods.submit(msgspec.msgpack.encode(request))
    server.pause.end()
    methods.submit(msgspec.msgpack.encode(WRITE))
    assert [call.args[0].number for call in server.core.submit.call_args_list] == [2, 3, 1]


def test_a_write_that_another_server_has_let_through_is_not_confirmed(server: Mock) -> None:
    methods, done = Methods(server, Mock(), Mock()), (Outcome.ANSWERED, b"done")
    assert methods.result(WRITE.digest) == done
    asyncio.run(server.pause.drain())
    methods.submit(msgspec.msgpack.encode(RESTART))
    assert (methods.result(WRITE.digest), methods.result(RESTART.digest)) == (None, done)
