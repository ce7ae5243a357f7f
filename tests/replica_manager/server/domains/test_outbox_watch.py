"""What a server makes of its domains' notices about mail, outside calls and jobs, even if they are lies."""

import json
import tomllib
from typing import Any

import pytest

from exec_wrapper.protocol import wire
from exec_wrapper.protocol.wire import Notice, OutboxReport
from replica_manager.server.domains.outbox_watch import DELAY_S, GATEWAY_SILENCE_S, INCIDENT_MEMORY_S, INCIDENTS_MAX
from tests.replica_manager.server.domains.watched_server import ACTIVE, Watched


def test_waiting_mail_has_one_cause() -> None:
    watched = Watched()
    assert watched.report() == []
    assert watched.report(waiting=1, oldest_us=1) == ["no_gateway"]
    assert watched.report(waiting=1, oldest_us=1, gateway_us=2, lacks_relay=True) == ["no_relay"]
    assert watched.report(waiting=1, oldest_us=1, gateway_us=3) == []
    assert watched.report(waiting=1, oldest_us=1, gateway_us=2 + DELAY_S * 10**6) == ["mail_delayed"]
    assert watched.report(gateway_us=10**9, used_bytes=901) == ["outbox_full"]
    assert watched.report(gateway_us=10**9, failed=91, items_max=100) == ["mail_failed", "outbox_full"]
    watched.now_s += GATEWAY_SILENCE_S + 1
    assert watched.report(gateway_us=10**9) == ["no_gateway"]
    assert watched.watch.outbox_warnings(ACTIVE, is_retired=True) == []


def test_a_slow_request_is_not_blamed_on_the_gateway() -> None:
    watched = Watched()
    assert watched.report(gateway_us=1) == []
    watched.now_s += GATEWAY_SILENCE_S + 1
    assert watched.watch.outbox_warnings(ACTIVE, is_busy=True) == []
    assert watched.kinds() == []  # The request has ended, and the poll behind it is on its way.
    watched.now_s += GATEWAY_SILENCE_S
    assert watched.kinds() == ["no_gateway"]


def test_failed_mail_raises_one_alarm_and_a_passive_domain_changes_nothing() -> None:
    watched = Watched()
    watched.report(waiting=1, gateway_us=1)
    assert watched.report(failed=1, gateway_us=1, error="550 no such user") == ["mail_failed"]
    watched.report(failed=1, gateway_us=2)
    assert watched.report(gateway_us=2) == []
    watched.passive(OutboxReport(waiting=5, failed=1).notice())
    assert watched.events == [{"kind": "mail_failed", "domain": "s0.g1", "failed": 1, "reason": "550 no such user"}]
    assert (watched.kinds(), watched.watch.outbox_figures(ACTIVE).waiting) == ([], 0)
    assert watched.watch.outbox_figures([]) is None


@pytest.mark.parametrize(
    ("text", "rule"),
    [
        ("POST https://pay.test/v1/charges", {"url": "https://pay.test/v1/charges", "methods": ["POST"]}),
        ("GET http://chat.test:81/hooks/T0K3N/x", {"url": "http://chat.test:81/hooks/", "methods": ["GET"]}),
        ("* https://feeds.test/", {"url": "https://feeds.test/"}),
        ('GET https://a.test/x", secret = "key', {"url": "https://a.test/", "methods": ["GET"]}),
        ("\x1b[2J", {}),
    ],
)
def test_an_unlisted_call_names_its_rule_once_and_without_tokens(text: str, rule: dict[str, Any]) -> None:
    watched = Watched()
    for _ in range(2):
        watched.active(Notice(wire.UNLISTED_CALL, text))
    (event,) = watched.events
    assert tomllib.loads(f"rule = {{{event['rule'].removeprefix('[[outside]]')}}}")["rule"] == rule


@pytest.mark.parametrize(
    "text",
    ["", "[]", "[" * 1000, '{"waiting": -1}', '{"waiting": "1"}', '{"waiting": 1e999}', f'{{"failed": {2**63}}}'],
)
def test_a_malformed_report_is_ignored(text: str) -> None:
    watched = Watched()
    watched.report(waiting=2)
    before = watched.watch.outbox_figures(ACTIVE)
    watched.active(Notice(wire.OUTBOX, text))
    assert watched.watch.outbox_figures(ACTIVE) == before


def test_the_longest_report_fits_a_notice() -> None:
    notice = OutboxReport(*[2**53] * 6, False, '"\\' * 1000, 2**53).notice()
    assert len(notice.text.encode()) <= wire.TEXT_BYTES_MAX


def test_a_flood_of_lies_is_bounded_in_number_and_size() -> None:
    watched = Watched()
    for number in range(1, 500):
        text = f"POST https://h{number}.test/" + "\x1b\u202e" * 500
        for kind in (wire.UNLISTED_CALL, wire.EFFECT_ABANDONED, wire.JOB_DEAD, wire.OUTBOX_FULL, f"kind{number}"):
            watched.active(Notice(kind, text))
        watched.report(failed=number, gateway_us=number, error=text)
    assert len(watched.events) == 4 * INCIDENTS_MAX + 1
    lines = [json.dumps(event, ensure_ascii=False) for event in watched.events]
    assert all(len(line) < 400 and line.isprintable() and "\\u" not in line for line in lines)
    watched.now_s += INCIDENT_MEMORY_S
    watched.active(Notice(wire.EFFECT_ABANDONED, "POST https://pay.test/charges"))
    assert watched.events[-1]["call"] == "POST https://pay.test/charges"
