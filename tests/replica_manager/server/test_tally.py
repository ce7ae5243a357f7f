"""A server counts each request and incident once."""

import time
from typing import Any, cast

from replica_manager.core.output import ClientReply
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.reasons import PROVEN_FAULTY_PREFIX
from replica_manager.protocol.requests import Outcome
from replica_manager.records.events.log import EventLog
from replica_manager.server.tally import Tally

CLIENT = ClientId(b"c" * 16)
CONVICTION = {"domain": "s0.g1", "reason": f"{PROVEN_FAULTY_PREFIX} wrong vote"}


def test_every_outcome_is_counted_and_only_answers_have_a_latency() -> None:
    tally = Tally(lambda: True)
    tally.arrivals = {(CLIENT, outcome): time.perf_counter() - 1.5 for outcome in Outcome}
    tally.on_replies([ClientReply(cast(Any, None), CLIENT, outcome, outcome, b"") for outcome in Outcome])
    report = tally.report()
    assert report.requests == {"answered": 1, "refused": 5, "failed": 5}
    assert (sum(report.latency.counts), tally.arrivals) == (1, {})
    assert report.latency.sum_ms >= 1500
    assert len(report.latency.counts) == len(report.latency.bounds_ms) + 1


def test_a_dispute_counts_once_even_if_its_events_are_suppressed() -> None:
    tally = Tally(lambda: True)
    events = EventLog(0, lambda: 0, count=tally.on_event)
    for sequence in range(500):
        events.record("vote_diverged", sequence=sequence)
        events.record("vote_contradicts", sequence=sequence)
    assert events.newest_id < 500
    assert tally.report().incidents["disputes"] == 500


def test_a_conviction_in_a_drill_is_an_incident_but_no_alarm() -> None:
    tally = Tally(lambda: True)
    for data in (CONVICTION, {**CONVICTION, "drill": 7}, {"domain": "s0.g2", "reason": "recovery"}):
        tally.on_event("role_changed", data)
    report = tally.report()
    assert (report.incidents["convictions"], report.alarms["domain_convicted"]) == (2, 1)


def test_events_that_a_restart_replays_are_not_counted() -> None:
    tally = Tally(lambda: False)
    before = tally.report()
    tally.on_event("role_changed", CONVICTION)
    tally.on_event("recovery_complete", {})
    assert tally.report() == before


def test_an_incomplete_recovery_has_a_duration_but_is_no_success() -> None:
    tally = Tally(lambda: True)
    tally.on_event("recovery_began", {})
    tally.on_event("recovery_incomplete", {})
    ended = tally.report().recoveries_ended
    assert (ended["complete"], ended["incomplete"], ended["last_complete_s"]) == (0, 1, None)
    assert ended["last_duration_s"] is not None


def test_the_messages_of_a_gateway_are_not_counted() -> None:
    tally = Tally(lambda: True)
    tally.uncounted = {(CLIENT, 1)}
    tally.on_replies([ClientReply(cast(Any, None), CLIENT, number, Outcome.ANSWERED, b"") for number in (1, 2)])
    assert (tally.report().requests["answered"], tally.uncounted) == (1, set())


def test_only_requests_past_the_deadline_are_overdue_and_their_client_is_not_named():
    tally = Tally(lambda: True)
    tally.arrivals = {(CLIENT, number): time.perf_counter() - age_s for number, age_s in enumerate((900, 800, 0))}
    tally.note_group(CLIENT, 1, 4)
    overdue = tally.overdue(600).overdue
    assert list(overdue.values()) == [1, 4]
    assert CLIENT.hex()[:8] not in str(overdue)
    assert tally.overdue(9000).document == {}
