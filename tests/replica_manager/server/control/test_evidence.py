"""What a viewer sees of a disputed management command, and the child process that masks evidence."""

import asyncio
import base64
import gzip
import os
import re
import subprocess
import time
from pathlib import Path

import msgspec
import pytest

from exec_wrapper.protocol.operator_requests import COMMAND, JOB, OperatorRequest
from exec_wrapper.stores.files.edits import FILE, Edit, Entry, encode_update
from exec_wrapper.stores.service_encoding import join_updates
from replica_manager.admin.disputes.evidence import MaskedEvidence, masked_evidence
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_messages import MaskRequestLines
from replica_manager.server.control import evidence

LOGIN = b"GET /login?password=hunter2 HTTP/1.1\r\n\r\n"
GZIP_HEAD = b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\n\r\n"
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


def test_the_child_process_returns_what_masking_in_this_process_would() -> None:
    edit = Edit(b"line\nbreak", Entry(FILE, size=1), [(0, b"x")])
    values = {
        b"a": (b"HTTP/1.1 200 OK\r\nSet-Cookie: id=SECRET-1\r\n\r\nhunter2", b""),
        b"b": (GZIP_HEAD + gzip.compress(b"token=SECRET-2"), join_updates({"site": encode_update([edit])})),
    }
    found = asyncio.run(evidence.Masker().mask(LOGIN, values, b"key", 0))
    assert found == msgspec.to_builtins(masked_evidence(LOGIN, values, b"key", 0))
    assert "site: file line\\nbreak" in found["results"][b"b".hex()]["places"]
    assert not re.search(b"SECRET|hunter2", msgspec.msgpack.encode(msgspec.convert(found, MaskedEvidence)))


def test_a_value_that_is_cut_for_the_child_keeps_its_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evidence, "EXAMINED_BYTES_MAX", 10)
    found = asyncio.run(evidence.Masker().mask(None, {b"a": (b"r" * 30, b"u" * 20)}, b"key", 0))
    result = msgspec.convert(found, MaskedEvidence).results[b"a".hex()]
    assert (result.reply_bytes, result.update_bytes, result.parts["body"].window) == (30, 20, b"r" * 10)


def test_a_child_is_started_only_for_what_was_not_masked_before(monkeypatch: pytest.MonkeyPatch) -> None:
    masker, values = evidence.Masker(), {b"a": (b"reply", b"")}
    first, lines = asyncio.run(masker.mask(None, values, b"key", 0)), asyncio.run(masker.mask_lines([LOGIN]))
    assert base64.b64decode(lines[hash(LOGIN)]) == b"GET /login?password=[masked] HTTP/1.1"
    monkeypatch.setattr(evidence, "COMMAND", ("false",))
    assert asyncio.run(masker.mask(None, values, b"key", 0)) == first
    assert asyncio.run(masker.mask_lines([LOGIN])) == lines
    for new in (masker.mask(None, values | {b"b": (b"", b"")}, b"key", 0), masker.mask_lines([LOGIN, b"GET /"])):
        with pytest.raises(RequestRefused, match="exited with code 1"):
            asyncio.run(new)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (("sh", "-c", "cat; cat /dev/stdin >&2; exit 3"), "exited with code 3"),
        (("cat",), "returned an invalid result"),
        (("sleep", "60"), "took more than 0.2 s"),
        (("/nonexistent",), "cannot be started: No such file or directory"),
    ],
)
def test_a_failed_child_reveals_nothing(
    command: tuple[str, ...], reason: str, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(evidence, "COMMAND", command)
    monkeypatch.setattr(evidence, "MASKING_TIMEOUT_S", 0.2 if command[0] == "sleep" else 60)
    with pytest.raises(RequestRefused, match=f"the process that masks credentials {reason}$"):
        asyncio.run(evidence.Masker().mask(LOGIN, {}, b"key", 0))
    assert capfd.readouterr() == ("", "")


def test_the_child_has_given_up_its_privileges_before_it_reads_its_job() -> None:
    wanted = [r"Max open files +0 +0 ", r"Max processes +0 +0 ", r"Max core file size +0 +0 "]
    if os.geteuid() == 0:
        wanted += [r"Uid:(\t65534){4}", r"Gid:(\t65534){4}", r"Groups:\s*\n", r"CapPrm:\t0+\n"]
    with subprocess.Popen(evidence.COMMAND, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:

        def missing() -> list[str]:
            text = "".join(Path(f"/proc/{child.pid}/{name}").read_text() for name in ("status", "limits"))
            return [pattern for pattern in wanted if not re.search(pattern, text)]

        deadline_s = time.monotonic() + 60
        while missing() and time.monotonic() < deadline_s:
            time.sleep(0.02)
        assert missing() == []
        assert child.communicate(msgspec.msgpack.encode(MaskRequestLines({})))[0] == b"{}"
