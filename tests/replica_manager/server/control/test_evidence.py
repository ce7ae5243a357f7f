"""What a viewer sees of a disputed management command, and what masking costs a server."""

import asyncio

import msgspec
import pytest

from exec_wrapper.adapters.operator_requests import COMMAND, JOB, OperatorRequest
from replica_manager.protocol.evidence import masked_evidence
from replica_manager.protocol.masking import PIECE_BYTES
from replica_manager.server.control import evidence

REPLY = b"HTTP/1.1 200 OK\r\nX-Spare-Exit-Status: 0\r\n\r\n"


def shown(request: bytes | None, output: bytes, update: bytes = b"") -> bytes:
    return msgspec.msgpack.encode(masked_evidence(request, {b"a": (REPLY + output, update)}, b"key", 0))


def test_the_arguments_input_and_output_of_a_command_are_masked() -> None:
    request = OperatorRequest(COMMAND, "add-user", ["SECRET-1", "--with=SECRET-2"], "SECRET-3\n").encode()
    text = shown(request, b"SECRET-4", b"row SECRET-1 SECRET-2 SECRET-3")
    assert b"SECRET" not in text
    assert b"command add-user" in text
    assert b"row [masked" in text


def test_the_output_of_a_command_is_masked_after_the_request_was_released() -> None:
    assert b"SECRET" not in shown(None, b"SECRET")


def test_the_output_of_a_periodic_job_is_shown() -> None:
    assert b"3 rows" in shown(OperatorRequest(JOB, "cleanup").encode(), b"3 rows")


def test_masking_sleeps_after_each_piece_and_is_repeated_only_for_new_values(monkeypatch: pytest.MonkeyPatch) -> None:
    sleeps: list[float] = []
    monkeypatch.setattr(evidence, "TURN_S", 0)
    monkeypatch.setattr("time.sleep", sleeps.append)
    masker, values = evidence.Masker(), {b"a": (b" " * 10 * PIECE_BYTES, b"")}
    first = asyncio.run(masker.mask(None, values, b"key", 0))
    assert len(sleeps) >= 10
    assert asyncio.run(masker.mask(None, values, b"key", 0)) is first
    assert len(asyncio.run(masker.mask(None, values | {b"b": (b"", b"")}, b"key", 0)).results) == 2
