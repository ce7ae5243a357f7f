"""SMTP, sendmail and HTTP as the adapter speaks them, with the input cut into pieces of several sizes."""

import os
from collections.abc import Callable, Sequence
from functools import partial
from itertools import product

import pytest

from exec_wrapper.adapters.http.framings import rewrite_reply
from exec_wrapper.adapters.outside.calls import speak_http
from exec_wrapper.adapters.outside.mail import Rejection, speak_sendmail, speak_smtp
from exec_wrapper.adapters.outside.stream import Dialogue
from exec_wrapper.protocol.http_messages import HttpReply
from exec_wrapper.protocol.outside_messages import NO_ANSWER, Answer, Call, Mail
from replica_manager.proxy.gateway.guards import rebuild_answer
from tests.exec_wrapper.adapters.outside.smtp_client import converse

BYTES_MAX = 200
ENVELOPE = b"EHLO site\r\nMAIL FROM:<a@site.test> SIZE=9\r\nrcpt to: <b@home.test>\r\nDATA\r\n"


def hand_over(speak: Callable[..., Dialogue], data: bytes, rejection: Rejection | None = None) -> tuple[bytes, list]:
    def once(piece_bytes: int) -> tuple[bytes, list[Mail]]:
        mails: list[Mail] = []

        def submit(sender: str, recipients: Sequence[str], message: bytes) -> Rejection | None:
            mails.append(Mail(sender, recipients, message))
            return rejection

        return converse(partial(speak, submit=submit, bytes_max=BYTES_MAX), data, piece_bytes), mails

    assert once(1) == once(7) == once(10_000)
    return once(1)


def sendmail(arguments: list[str], message: bytes, rejection: Rejection | None = None) -> tuple[bytes, list[Mail]]:
    joined = "".join(f"{argument}\0" for argument in arguments).encode()
    return hand_over(speak_sendmail, b"%d\n%s%s" % (len(joined), joined, message), rejection)


def codes(output: bytes) -> list[int]:
    return [int(line[:3]) for line in output.splitlines() if line[3:4] == b" "]


def call(data: bytes, answer: Answer | None = NO_ANSWER, port: int = 443) -> tuple[bytes, list[Call]]:
    def once(piece_bytes: int) -> tuple[bytes, list[Call]]:
        calls: list[Call] = []
        speak = partial(speak_http, scheme="https", port=port, ask=lambda one: calls.append(one) or answer)
        return converse(partial(speak, bytes_max=BYTES_MAX), data, piece_bytes), calls

    assert once(1) == once(7) == once(10_000)
    return once(1)


def test_smtp_removes_doubled_periods_and_ends_a_message_only_at_crlf_period_crlf() -> None:
    output, mails = hand_over(speak_smtp, ENVELOPE + b"..a\r\n\r\nb\n.\nRSET\r.\r\n..\r\n.\r\nQUIT\r\nNOOP\r\n")
    assert codes(output) == [220, 250, 250, 250, 354, 250, 221]
    assert mails == [Mail("a@site.test", ["b@home.test"], b".a\r\n\r\nb\r\n.\r\nRSET\r\n.\r\n.\r\n")]


def test_smtp_refuses_a_large_mail_and_continues_and_takes_none_that_was_cut_off() -> None:
    output, mails = hand_over(speak_smtp, ENVELOPE + b"x" * 1000 + b"\r\n.\r\n" + ENVELOPE + b".\r\n" + ENVELOPE + b"y")
    assert b"554 A mail may have at most 200 bytes" in output
    assert [mail.data for mail in mails] == [b""]


def test_smtp_explains_wrong_commands_and_passes_on_a_rejection() -> None:
    wrong = (
        b"DATA\r\nRCPT TO:<b>\r\nMAIL TO:<b>\r\nMAIL FROM:\r\nAUTH PLAIN\r\nSTARTTLS\r\n\xff\r\n"
        + b"x" * 5000
        + b"\r\n"
    )
    output, _ = hand_over(speak_smtp, wrong + ENVELOPE + b"x\r\n.\r\n", Rejection("Full\r\n250 OK", is_temporary=True))
    assert codes(output) == [220, 503, 503, 501, 501, 502, 502, 500, 500, 250, 250, 250, 354, 451]


def test_sendmail_takes_the_envelope_from_the_fields_and_removes_bcc() -> None:
    head = b'From: "Shop, Inc." <a@site.test>\nTo: b@home.test,\n C <c@home.test>\n'
    output, mails = sendmail(["-t", "-oi", "d@home.test"], head + b"BCC: e@home.test,\n\tb@home.test\n\n.\nBcc: f@x\n")
    assert output == b"\0\0"
    recipients = ["b@home.test", "c@home.test", "e@home.test", "d@home.test"]
    assert mails == [Mail("a@site.test", recipients, (head + b"\n.\nBcc: f@x\n").replace(b"\n", b"\r\n"))]


def test_smtp_refuses_only_the_recipient_that_is_malformed() -> None:
    output, mails = hand_over(speak_smtp, ENVELOPE.replace(b"DATA", b"RCPT TO:<c d@home.test>\r\nDATA") + b".\r\n")
    assert (codes(output)[3:], mails[0].recipients) == ([250, 501, 354, 250], ["b@home.test"])


def test_smtp_knows_vrfy_and_ignores_a_source_route() -> None:
    commands = b"VRFY c\r\nRCPT TO:<@a.test,@b.test:c@home.test>\r\nDATA"
    output, mails = hand_over(speak_smtp, ENVELOPE.replace(b"DATA", commands) + b".\r\n")
    assert (codes(output)[4], mails[0].recipients) == (252, ["b@home.test", "c@home.test"])


def test_sendmail_resends_a_mail_only_to_its_new_recipients() -> None:
    _, mails = sendmail(["-t", "-OIgnoreDots=False"], b"Resent-To: c@home.test\nTo: b@home.test\n\none\n.\ntwo\n")
    assert (mails[0].recipients, mails[0].data[-5:]) == (["c@home.test"], b"one\r\n")


def test_sendmail_follows_its_options() -> None:
    _, mails = sendmail(["-odb", "-fa@site.test", "-F", "The\nShop", "--", "-b@home.test"], b"To: c@x\ntext\n.\nmore")
    assert mails == [Mail("a@site.test", ["-b@home.test"], b"To: c@x\r\nFrom: The Shop <a@site.test>\r\n\r\ntext\r\n")]
    output, mails = sendmail(["-bs"], ENVELOPE + b"x\r\n.\r\n")
    assert (output[:3], output[-2:], len(mails)) == (b"220", b"\0\0", 1)


@pytest.mark.parametrize(
    "field", [b"b@home.test,", b"B (sales, north) <b@home.test>", b"b@home.test <b@home.test>", b"[B] <b@home.test>"]
)
def test_sendmail_loses_no_recipient_in_an_unusual_field(field: bytes) -> None:
    _, mails = sendmail(["-t"], b"To: %s\nCc: c@home.test\nBcc: nobody:;\n\ntext\n" % field)
    assert mails[0].recipients == ["b@home.test", "c@home.test"]


@pytest.mark.parametrize(
    ("first", "address"),
    [
        (b"a@home.test (Doe, J)", "a@home.test"),
        (b'"e@home.test via Us" <A@home.test>', "A@home.test"),
        (b"Team:a@home.test(A);", "a@home.test"),
        (b"a@[192.0.2.1]", "a@[192.0.2.1]"),
        (b'"E <e@home.test>, A" <a@home.test>', "a@home.test"),
        (b"A (e@home.test, f@home.test) <a@home.test>", "a@home.test"),
    ],
)
def test_sendmail_reads_a_well_formed_list(first: bytes, address: str) -> None:
    assert sendmail(["-t"], b"To: %s, b@home.test\n" % first)[1][0].recipients == [address, "b@home.test"]


@pytest.mark.parametrize("form", [b"%s <%s>", b'"%s" <%s>'])
def test_a_stray_quote_or_parenthesis_hides_no_recipient(form: bytes) -> None:
    for first, second in product([b"A", b'O"Neil', b'12" A', b"A\\", b"Sad :(", b"Glad :)", b"Doe, J"], repeat=2):
        field = b"%s, %s" % (form % (first, b"a@home.test"), form % (second, b"b@home.test"))
        output, mails = sendmail(["-t"], b"To: %s\n" % field)
        assert {"a@home.test", "b@home.test"} <= set(mails[0].recipients) if mails else b"malformed" in output, field


def test_a_bare_carriage_return_begins_no_field_and_does_not_end_the_mail() -> None:
    head = b"From: a@site.test\r\r\nSubject: Hi\rBcc: e@home.test\r\nTo: b@home.test\r\n\r\n"
    kept = b"From: a@site.test\r\nSubject: Hi Bcc: e@home.test\r\nTo: b@home.test\r\n\r\n"
    expected = [Mail("a@site.test", ["b@home.test"], kept + b"one\r\n.\r\ntwo\r\n")]
    assert sendmail(["-t"], head + b"one\r.\rtwo\r\n.\r\n")[1] == expected
    assert hand_over(speak_smtp, ENVELOPE + head + b"one\r.\rtwo\r\n.\r\n")[1] == expected


@pytest.mark.parametrize(
    ("arguments", "message", "status", "text"),
    [
        (["-t"], b"To: a@home.test; b@home.test\nCc: c@home.test\n", os.EX_DATAERR, b"malformed"),
        (["-t"], b"To: a@home.test b@home.test\n", os.EX_DATAERR, b"malformed"),
        (["-t"], b"To: a@home.test B <b@home.test>\n", os.EX_DATAERR, b"commas"),
        (["-t"], b'Cc: a@home.test\n "B" <b@home.test>\n', os.EX_DATAERR, b"commas"),
        (["a@home.test A, b@home.test"], b"", os.EX_DATAERR, b"commas"),
        (["(" * 600 + ")" * 600 + "b@home.test"], b"", os.EX_DATAERR, b"too long"),
        (["b@home.test," * 22_000], b"", os.EX_DATAERR, b"too long"),
        (["-bp"], b"", os.EX_USAGE, b"spare outbox"),
        (["-z"], b"", os.EX_USAGE, b"-z"),
        (["b@home.test"], bytes(201), os.EX_DATAERR, b"at most 200 bytes"),
        (["b@home.test"], b"", os.EX_TEMPFAIL, b"Full"),
    ],
)
def test_sendmail_fails_with_a_status_and_a_cause(
    arguments: list[str], message: bytes, status: int, text: bytes
) -> None:
    output, _ = sendmail(arguments, message, Rejection("Full", is_temporary=True))
    assert output[:2] == bytes([0, status])
    assert text in output


def test_a_call_does_not_depend_on_its_framing() -> None:
    head = b"POST /pay?a=1 HTTP/1.1\r\nHost: API.test:1\r\nX-Name:  \xe9 \r\nConnection: keep-alive\r\n"
    expected = [Call("POST", "https://api.test/pay?a=1", [("X-Name", "é")], b"hello")]
    assert call(head + b"Content-Length: 5\r\n\r\nhello") == (b"", expected)
    chunked = (
        head + b"Transfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n2;x\r\nhe\r\n3\r\nllo\r\n0\r\nA: b\r\n\r\n"
    )
    assert call(chunked, None) == (b"HTTP/1.1 100 Continue\r\n\r\n", expected)
    assert call(head + b"\r\n", port=8443)[1][0].url == "https://api.test:8443/pay?a=1"
    assert call(head + b"Content-Length: 6\r\n\r\nhello") == (b"", [])


@pytest.mark.parametrize(
    ("rest", "status"),
    [
        (b"\r\n", b"400"),
        (b"Host: a.test/b\r\n\r\n", b"400"),
        (b"Host: a.test\r\nA: b\nC: d\r\n\r\n", b"400"),
        (b"Host: a.test\r\nContent-Length: -1\r\n\r\n", b"400"),
        (b"Host: a.test\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nab\r\n0\r\n\r\n", b"400"),
        (b"Host: a.test\r\nContent-Length: 201\r\n\r\n" + bytes(201), b"413"),
        (
            b"Host: a.test\r\nTransfer-Encoding: chunked\r\n\r\n" + (b"80\r\n%s\r\n" % bytes(128)) * 3 + b"0\r\n\r\n",
            b"413",
        ),
    ],
    ids=range(7),
)
def test_a_malformed_or_large_call_is_refused(rest: bytes, status: bytes) -> None:
    output, calls = call(b"POST / HTTP/1.1\r\n" + rest)
    assert (output.split()[1], calls) == (status, [])


def test_the_fields_of_an_answer_stay_text() -> None:
    answer = Answer(404, [("A", "b\r\nC: d"), ("Content-Length", "9")], b"no")
    assert call(b"GET / HTTP/1.1\r\nHost: a.test\r\n\r\n", answer)[0] == (
        b"HTTP/1.1 404 Not Found\r\nA: b  C: d\r\nContent-Length: 2\r\nConnection: close\r\n\r\nno"
    )


@pytest.mark.parametrize("line", [b"413 Request Entity Too Large", b"422 Unprocessable Entity", b"499 Unknown"])
def test_the_phrase_of_a_status_is_the_same_on_every_python(line: bytes) -> None:
    output, _ = call(b"GET / HTTP/1.1\r\nHost: a.test\r\n\r\n", Answer(int(line[:3]), [], b""))
    assert output.startswith(b"HTTP/1.1 %s\r\n" % line)


def test_a_service_cannot_send_the_adapters_headers() -> None:
    lines = [b"x-SPARE-outside: busy 0 0", b"A: b\nX-Spare-Error: c", b"Vary: X-Spare-Error", b"X-Spare-Parts: 3"]
    assert rewrite_reply(HttpReply(200, b"OK", lines, []), [], []).header_lines == lines[2:]


@pytest.mark.parametrize(("method", "length"), [(b"HEAD", b"12345"), (b"GET", b"0")])
def test_only_the_answer_to_head_has_the_length_that_the_remote_side_states(method: bytes, length: bytes) -> None:
    answer = rebuild_answer(Answer(200, [("content-length", "12345")], b""), None)
    speak = partial(speak_http, scheme="https", port=443, ask=lambda _: answer, bytes_max=BYTES_MAX)
    output = converse(speak, method + b" /file HTTP/1.1\r\nHost: a.test\r\n\r\n", 1000)
    assert output == b"HTTP/1.1 200 OK\r\nContent-Length: %s\r\nConnection: close\r\n\r\n" % length
