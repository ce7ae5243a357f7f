"""A dispute in a cell that serves PostgreSQL shows statements and rows, but no credentials."""

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from exec_wrapper.protocol.sql import requests, rounds
from exec_wrapper.protocol.sql.requests import Reply, Request
from exec_wrapper.protocol.sql.wire import SqlError, encode_row, message
from exec_wrapper.stores.fields import pack_fields
from images.services.front_key import SEPARATOR
from replica_manager.admin.disputes.evidence import masked_evidence, masked_request_line
from replica_manager.cli.explain_view import print_explanation
from replica_manager.proxy.postgresql.payloads import Signer
from tests.replica_manager.admin.disputes.samples import make_dispute

SECRET = b"hunter22"
SIGNER = Signer(b"key" + SEPARATOR + b"former")


def request(*messages: bytes) -> bytes:
    """Return a request as the proxy sends it during a key rotation, when its head is longest."""
    session = b'[{"user": "%b"}]' % (b"u" * 63)
    return SIGNER.encode(Request(requests.COMMIT, session=session, tail=b"".join(messages)))


def query(text: bytes) -> bytes:
    return message(b"Q", text + b"\0")


def bound(text: bytes, *values: bytes | None) -> bytes:
    return message(requests.REPARSE, b"abc\0\0%b\0\0\0" % text) + message(
        b"B", bytes(4) + encode_row([*values]) + bytes(2)
    )


def reply(**row: bytes | int) -> bytes:
    """Return one row, with its integers in binary format."""
    is_binary = {name.encode(): isinstance(value, int) for name, value in row.items()}
    columns = b"".join(name + struct.pack(">xIhIhih", 0, 0, 23, 4, -1, flag) for name, flag in is_binary.items())
    values = [value.to_bytes(4) if isinstance(value, int) else value for value in row.values()]
    return Reply(output=message(b"T", len(row).to_bytes(2) + columns) + message(b"D", encode_row(values))).encode()


def update(table: bytes, row: bytes) -> bytes:
    return pack_fields([b"postgresql", pack_fields([pack_fields([b"rows", table, row])])])


def test_differing_replies_show_the_statement_and_the_row(capsys: pytest.CaptureFixture[str]) -> None:
    sides = [(reply(owner=b"alice", token=SECRET, balance=balance), b"") for balance in (250, 999)]
    dispute = make_dispute(*sides, sent := request(bound(b"SELECT * FROM f($1, $2)", b"alice", None)))
    assert dispute.summary.request_line == "SQL: SELECT * FROM f($1, $2) -- $1 = alice, $2 = NULL"
    assert masked_request_line(sent).decode() == dispute.summary.request_line
    print_explanation({"sequence": 7}, dispute, is_disputed=True)
    rows = [line for line in capsys.readouterr().out.splitlines() if "| row (owner) alice, (token) [masked" in line]
    assert [line.rpartition(", ")[2] for line in rows] == ["(balance) 250", "(balance) 999"]


def test_differing_updates_show_the_transaction_and_the_row(capsys: pytest.CaptureFixture[str]) -> None:
    sides = [(reply(), update(b"public.t", row)) for row in (b"(bob,6)", b"(bob,7)")]
    dispute = make_dispute(*sides, request(query(b"UPDATE t SET n = n + 1"), query(b"COMMIT")))
    print_explanation({"sequence": 7}, dispute, is_disputed=True)
    shown = capsys.readouterr().out
    assert "| UPDATE t SET n = n + 1\n  | COMMIT\n" in shown
    assert "| table public.t, row bob: (bob,7)\n" in shown


def test_a_round_shows_its_new_steps_and_their_rows(capsys: pytest.CaptureFixture[str]) -> None:
    texts = b"DELETE FROM earlier", b"UPDATE t SET password = 'hunter22'", b"SELECT balance FROM t"
    record, *steps = (rounds.RoundStep(bytes(8), bytes(8), data=query(text)) for text in texts)
    sent = SIGNER.encode(rounds.round_request(bytes(8), rounds.NO_BASE, record.encode(), steps, True))
    replies = ([Reply(requests.BLOCKED), requests.decode_reply(reply(balance=one))] for one in (250, 999))
    sides = [(Reply(requests.EXECUTED_ROUND, rounds.join_replies(one)).encode(), b"") for one in replies]
    print_explanation({"sequence": 7}, make_dispute(*sides, sent), is_disputed=True)
    shown = capsys.readouterr().out
    for line in ("UPDATE t SET password = [masked", "SELECT balance FROM t", "row (balance) 250", "row (balance) 999"):
        assert f"| {line}" in shown
    assert "DELETE" not in shown
    assert SECRET.decode() not in shown


@pytest.mark.parametrize(
    "sent",
    [
        request(query(b"ALTER ROLE a PASSWORD E'it\\'s hunter22'")),
        request(query(b"CREATE USER a PassWord /* */ $x$hunter22$x$")),
        request(query(b"INSERT INTO users (name, password) VALUES ('a', 'hunter22 and more')"))[:-9],
        request(query(b"SELECT crypt('hunter22', salt)")),
        request(bound(b"UPDATE users SET api_key = $1", SECRET)),
        request(message(b"B", bytes(4) + encode_row([SECRET]))),
        request(query(b"COPY t FROM STDIN"), message(b"d", SECRET)),
        SIGNER.encode(Request(requests.STAGE, tail=query(SECRET))),
        Request(requests.STAGE, tail=query(SECRET)).encode(),  # without a signature
    ],
)
def test_no_credential_of_a_request_is_shown(sent: bytes) -> None:
    assert SECRET not in masked_request_line(sent) + masked_evidence(sent, {}, b"key", 0).request


@pytest.mark.parametrize(
    ("sent", "result"),
    [
        (request(bound(b"UPDATE t SET password = $1", SECRET)), (reply(a=SECRET), update(b"t", b"(hunter22)"))),
        (
            request(query(b"SELECT token::int FROM t")),
            (Reply(output=SqlError("22P02", "hunter22").encode()).encode(), b""),
        ),
        (None, (Reply(output=b"SCRAM-SHA-256$4096:hunter22$a:b").encode(), b"")),
        (None, (reply(a=b"SCRAM-SHA-256$4096:a$hunter22:b"), b"")),
        (None, (reply(), update(b"spare_capture.staged", b"(00,0,1,hunter22)"))),
    ],
)
def test_no_credential_of_a_result_is_shown(sent: bytes | None, result: tuple[bytes, bytes]) -> None:
    assert SECRET.decode() not in repr(masked_evidence(sent, {b"a": result}, b"key", 0))


@given(st.builds(message, st.sampled_from([b"T", b"D", b"E", b"B", b"P"]), st.binary(max_size=30)))
def test_a_malformed_result_still_differs(data: bytes) -> None:
    dispute = make_dispute((reply(), b""), (Reply(output=data).encode(), data), request(data))
    assert [one.part for one in dispute.differences] == ["reply", "update"]
