"""Comparing replies, naming causes, and the report."""

import gzip
import sys
import tomllib
from pathlib import Path

import pytest

from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol.description import Refusal
from images.services.compiler import split_refusal
from replica_manager.services.rehearsal.diagnosis import (
    Observation,
    cause_from_evidence,
    cause_from_trials,
    compare_replies,
    part_in_question,
)
from replica_manager.services.rehearsal.findings import Cause, Difference, Excerpt, Finding, Result, refusal_hint
from replica_manager.services.rehearsal.observer import count_outside_calls, ignores_preloading
from replica_manager.services.rehearsal.report import render_text, to_document

REPLAY = Observation(1_800_000_010.2, 1_800_000_010.4)
"""At 08:00:10 UTC."""


def reply(body: bytes, header: bytes = b"X: 1", status: int = 200) -> bytes:
    return b"HTTP/1.1 %d OK\r\n%s\r\nContent-Length: %d\r\n\r\n%s" % (status, header, len(body), body)


def test_a_header_that_changes_with_each_start_does_not_make_a_stale_body_random() -> None:
    first, second, stale = reply(b"new", b"Reset: 1"), reply(b"new", b"Reset: 2"), reply(b"old", b"Reset: 3")
    in_body, in_head = compare_replies(first, stale), compare_replies(first, second)
    assert part_in_question(first, in_body) == part_in_question(second, in_body) != part_in_question(stale, in_body)
    assert part_in_question(first, in_head) != part_in_question(second, in_head)


def test_the_body_is_compared_before_its_length_and_after_decompression() -> None:
    replies = (reply(gzip.compress(text), b"Content-Encoding: gzip") for text in (b"same 1", b"same 22"))
    (difference,) = compare_replies(*replies)
    assert (difference, difference.offset) == (("reply body", b"same 1", b"same 22"), 5)
    assert compare_replies(reply(b"a"), reply(b"a", b"X: 2"))[0].place == "reply head"
    assert compare_replies(reply(b"a"), reply(b"b", status=404))[0].offset == len("HTTP/1.1 ")
    assert compare_replies(reply(b"a"), reply(b"a")) == []


@pytest.mark.parametrize(
    ("expected", "actual", "cause"),
    [
        (b"t=1800000003;", b"t=1800000010;", Cause.CLOCK),
        (b"1800000003123", b"1800000010301", Cause.CLOCK),
        (b"mtime=1800000003.000000000", b"mtime=1800000010.000000000", Cause.CLOCK),
        (b"13:30:03 +05:30", b"13:30:10 +05:30", Cause.CLOCK),
        (b"20270115080003", b"20270115080010", Cause.CLOCK),
        (b"Reset: 1800000900", b"Reset: 1800000904", Cause.START_TIME),
        (b"id 1700000003", b"id 1700000010", None),
        (b"08:00:10 then a", b"08:00:10 then b", None),
        (b"<object at 0x7f3a5c1b2e40>", b"<object at 0x7f91d00a2e40>", Cause.PROCESS),
        (b"<li>a</li><li>b</li>", b"<li>b</li><li>a</li>", Cause.ORDER),
        (b"row", None, None),
    ],
)
def test_causes_that_the_bytes_show(expected: bytes, actual: bytes | None, cause: Cause | None) -> None:
    diagnosis = cause_from_evidence([Difference("place", expected, actual)], Observation(), REPLAY)
    assert (diagnosis and diagnosis[0]) == cause


def test_causes_that_only_trials_show() -> None:
    changed, missing = [Difference("row", b"1", b"2")], [Difference("row", b"1", None)]
    assert cause_from_trials(False, changed)[0] is Cause.RANDOM
    assert cause_from_trials(True, changed)[0] is Cause.MEMORY
    assert cause_from_trials(True, missing)[0] is Cause.BACKGROUND


def test_the_report_fits_80_columns_and_passes_no_control_character() -> None:
    difference = Difference("file \x1b[2J" + "x" * 200, b"\xff" * 40 + b"A" + b"\x1b" * 99, b"\xff" * 40 + b"B")
    excerpts = [Excerpt.of(difference), Excerpt.of(Difference("row", None, b"new"))]
    findings = [Finding(cause, 1, "GET /" + "y" * 999, "\x07" * 99, ["state-filled"], excerpts) for cause in Cause]
    lines = render_text(Result("site", 1, 0, {200: 1}, findings, is_complete=False)).splitlines()
    assert all(len(line) <= 80 and line.isprintable() for line in lines)
    marker = next(index for index, line in enumerate(lines) if line.strip() == "^")
    assert [line[len(lines[marker]) - 1] for line in lines[marker - 2 : marker]] == ["A", "B"]
    assert "stopped early" in lines[-2]


def test_the_report_names_the_first_requests_of_each_error_status() -> None:
    result, long = Result("site"), "GET /" + "y" * 999
    for status, request in [(500, long), (302, "GET /moved"), *((404, f"GET /{number // 2}") for number in range(16))]:
        result.record_status(status, request)
    listed = [f"GET /{number}" for number in range(5)]
    assert to_document(result)["error_requests"] == {404: listed, 500: [long]}
    lines = render_text(result).splitlines()
    assert lines[:6] == ["Status 404 for 16 requests, such as:", *(f"  {request}" for request in listed)]
    assert lines[7:9] == ["Status 500 for 1 request:", f"  {long[:75]}..."]
    assert "Statuses: 1 x 302, 16 x 404, 1 x 500." in lines


def test_dynamic_programs_and_scripts_are_not_called_static() -> None:
    assert not ignores_preloading("python", Path(sys.executable).read_bytes()[:8192])
    assert not ignores_preloading("script", b"#!/bin/sh\n")
    assert ignores_preloading("ldconfig", Path("/sbin/ldconfig").read_bytes()[:8192])


def test_calls_without_a_route_and_failed_look_ups_are_counted() -> None:
    assert count_outside_calls("Ip: Forwarding OutNoRoutes\nIp: 2 3\nUdp: InDatagrams NoPorts\nUdp: 50 4\n") == 7


@pytest.mark.parametrize("values", [(b"0.0", b"4.99"), (b"5.001", b"5.0")])
@pytest.mark.parametrize("text", [b'{"search_ms": %s}', b"Rendered in %s s", b'{"took": 1.5, "price": %s}'])
def test_a_duration_in_the_body_is_recognized(text: bytes, values: tuple[bytes, bytes]) -> None:
    difference = Difference("reply body", text % values[0], text % values[1])
    found = cause_from_evidence([difference], Observation(), Observation())
    assert (found and found[0]) == (None if b"price" in text else Cause.DURATION)


@pytest.mark.parametrize("error", ["endless-reply", "service-timeout"])
def test_the_rule_for_a_request_that_blocks_others_refuses_only_its_path(error: str) -> None:
    (rule,) = tomllib.loads(refusal_hint("GET /it's.live?id=7", [error]).partition("you add ")[2])["refuse"]
    method, target = split_refusal(rule)
    paths = (b"/it's.live", b"/it's.live?id=8", b"/it's.lively", b"/it's-live")
    requests = [http.parse_request(b"GET %b HTTP/1.1\r\n\r\n" % path) for path in paths]
    refused = [http.find_refusal([Refusal(method=method, target=target)], one) is not None for one in requests]
    assert refused == [True, True, False, False]
    assert refusal_hint("GET /", ["service-crashed"]) == refusal_hint("job daily", [error]) == ""
