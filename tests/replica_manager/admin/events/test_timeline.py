"""The timeline has one entry for each thing that happened, however often it was logged."""

from datetime import datetime
from types import SimpleNamespace
from typing import Any

import click
import pytest

from replica_manager.admin.events import timeline
from replica_manager.admin.events.timeline import condense
from replica_manager.cli.event_view import parse_since
from replica_manager.records.events.catalog import EVENT_KINDS
from replica_manager.server.control.state_watch import StateWatch

CONVICTED = {"domain": "s0.g1", "role": "retired", "reason": "convicted: its vote on 8 differs", "sequence": 13}
NOW = datetime.fromisoformat("2025-03-01 12:00").astimezone()


def _entries(*events: tuple[int, int, str, dict[str, Any]]) -> list[tuple[str, list[str]]]:
    rows = [
        {"id": index, "at_us": at_s * 10**6, "server": server, "kind": kind, "text": kind, "data": data}
        for index, (at_s, server, kind, data) in enumerate(events)
    ]
    return [(entry.text.partition(":")[0], entry.members) for entry in condense(rows)]


def test_a_replayed_change_is_not_new_even_much_later() -> None:
    restart = (9000, 1, "manager_started", {"standing": "returning"})
    found = _entries((1, 0, "role_changed", CONVICTED), restart, (9001, 1, "role_changed", CONVICTED))
    assert found == [("s0.g1 was proven faulty", ["s0", "s1"]), ("server started", ["s1"])]


@pytest.mark.parametrize("first", [{}, {"planned": True}])
def test_a_change_that_is_marked_as_replayed_is_the_same_change(first: dict[str, bool]) -> None:
    left = {"live_servers": [0], "threshold": 2, "left_server": 1, "sequence": 9}
    found = _entries(
        (1, 0, "membership_changed", left | first), (9, 1, "membership_changed", left | {"replayed": True})
    )
    assert [members for _, members in found] == [["s0", "s1"]]


def test_the_same_change_in_a_new_cell_is_new() -> None:
    bootstrap = (2, 0, "manager_started", {"standing": "serving"})
    assert len(_entries((1, 0, "role_changed", CONVICTED), bootstrap, (3, 0, "role_changed", CONVICTED))) == 3


def test_all_wrong_answers_before_a_conviction_are_one_dispute() -> None:
    found = _entries(
        *((1, 0, "vote_diverged", {"sequence": sequence}) for sequence in (8, 9, 10)),
        (1, 0, "role_changed", CONVICTED),
        (1, 1, "vote_contradicts", {"sequence": 9, "domain": "s0.g1"}),
        (2, 0, "vote_diverged", {"sequence": 20}),
    )
    assert [text[:10] for text, _ in found] == ["request 8 ", "s0.g1 was ", "request 20"]


def test_a_condition_that_returns_is_new() -> None:
    restored = {"state": "serving", "was": "degraded"}
    found = _entries(*((at_s, server, "state_changed", restored) for at_s in (1, 5) for server in (0, 1)))
    assert found == [("redundancy is restored", ["s0", "s1"])] * 2


@pytest.mark.parametrize("start", [(), ("degraded",), ("not_serving", "degraded")])
def test_a_start_reads_the_same_whichever_member_comes_last(start: tuple[str, ...]) -> None:
    events = []
    watch = StateWatch(lambda kind, **data: events.append((len(events), 0, kind, data)))
    for state in (*start, "serving", "degraded", "serving"):
        watch.note(SimpleNamespace(state=state))
    texts = [text for text, _ in _entries(*events) if "redundancy" in text]
    assert texts == ["serving with full redundancy", "redundancy is restored"]


def test_events_of_single_members_are_not_merged() -> None:
    assert len(_entries((1, 0, "audit_failed", {}), (1, 1, "audit_failed", {}))) == 2


def test_an_event_without_the_expected_fields_keeps_its_text() -> None:
    assert _entries((1, 0, "domain_gone", {})) == [("domain_gone", ["s0"])]


def test_the_tables_name_only_existing_kinds() -> None:
    named = {*timeline._AGREED, *timeline._CONDITIONS}
    assert named - EVENT_KINDS == set()


@pytest.mark.parametrize(
    ("text", "ago_s"),
    [("90s", 90), ("1h30m", 5400), ("1.5d", 129_600), ("9:00", 10_800), ("13:00", 82_800), ("2025-03-01", 43_200)],
)
def test_since_takes_durations_and_times(text: str, ago_s: int) -> None:
    assert parse_since(text, NOW) == (NOW.timestamp() - ago_s) * 10**6


@pytest.mark.parametrize("text", ["", "5", "1:", "-5m", "5 years", "25:00", "2025-13-01"])
def test_since_rejects_anything_else_with_examples(text: str) -> None:
    with pytest.raises(click.BadParameter, match="such as 15m"):
        parse_since(text, NOW)


def test_a_roll_out_and_an_untrusted_proxy_read_as_sentences() -> None:
    logged = {
        "roll_out_step_complete": {"number": 3, "token": 0, "image": "kv-1", "place": "active"},
        "roll_out_complete": {"number": 1, "token": 7, "halted": "", "left_out": {}},
        "proxy_untrusted": {"address": "192.0.2.1"},
    }
    events = [
        {"id": 1, "at_us": 1, "server": 0, "kind": kind, "text": "", "data": data} for kind, data in logged.items()
    ]
    step, end, proxy = (one.text for one in condense(events))
    assert (step, end) == ("roll-out: a domain on kv-1 is now active", "roll-out 1 is complete")
    assert "192.0.2.1 is not in trusted_proxies" in proxy


def test_a_join_names_the_server_whose_domains_got_their_roles_at_that_position() -> None:
    role = {"domain": "s1.g3", "role": "active", "reason": "server 1 joined", "sequence": 20}
    join = {"live_servers": [0, 1], "threshold": 2, "left_server": None, "sequence": 20}
    found = _entries(
        (1, 0, "role_changed", role),
        (1, 0, "membership_changed", join),
        (1, 1, "membership_changed", join),
        (2, 0, "membership_changed", join | {"sequence": 30}),
    )
    assert found[1:] == [("server 1 joined; live servers", ["s0", "s1"]), ("a server joined; live servers", ["s0"])]
