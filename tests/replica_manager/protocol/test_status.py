"""A status keeps its keys, and a key that is missing does not turn into a claim."""

from typing import Any

import msgspec
import pytest

from replica_manager.protocol.status import NO_STATUS, Domain, Status
from replica_manager.server.control.member_status import stop_obstacles
from tests.replica_manager.statuses import RECOVERY, drills, status


def condition(kind: str, effect: str = "degraded") -> dict[str, str]:
    return {"effect": effect, "kind": kind, "text": kind}


def test_a_member_sends_only_the_keys_that_it_has_set() -> None:
    """Older tools take the presence of `witness`, `maintenance` or `applier` for a fact."""
    built = Status.of(server=0, leader=None) | Status.of(importing=None, domains=[Domain.of("s0.g1", 0, "active")])
    domains = [{"domain": "s0.g1", "server": 0, "role": "active"}]
    assert built.document == {"server": 0, "leader": None, "import": None, "domains": domains}
    assert (built.server, built.own_domains[0].role, NO_STATUS.document) == (0, "active", {})


def test_the_keys_of_a_newer_release_are_passed_on() -> None:
    row = {"domain": "s0.g1", "server": 0, "role": "observing", "colour": "red"}
    sent = {"server": 0, "mood": {"is": "good"}, "domains": [row], "conditions": [condition("new") | {"since_s": 5}]}
    parsed = Status.parse(sent)
    assert (parsed.document, parsed.domains[0].document, parsed.conditions[0].document["since_s"]) == (sent, row, 5)


def test_what_a_member_does_not_say_is_unknown() -> None:
    brief = status(state="serving", leader="s0", f=1)
    assert (brief.faults_tolerated_now, brief.maintenance, brief.scheduled_since_s, brief.is_member) == (None,) * 4
    assert (brief.takes_commands, brief.is_leader) == (False, False)
    assert brief.document.keys() == {"server", "state", "leader", "f"}


def test_a_server_that_reports_its_obstacles_is_taken_at_its_word() -> None:
    assert status(state="serving", stop_obstacles=["a new reason"]).stop_obstacles == ["a new reason"]
    assert status(state="degraded", stop_obstacles=[]).stop_obstacles == []


@pytest.mark.parametrize("document", [None, [], {"server": "0"}, {"server": 0, "domains": [{}]}, {"version": None}])
def test_an_ill_typed_answer_is_refused(document: object) -> None:
    with pytest.raises(msgspec.ValidationError):
        Status.parse(document)


@pytest.mark.parametrize(
    ("keys", "obstacles"),
    [
        ({}, []),
        ({"conditions": [condition("emulation", "warning")]}, []),
        ({"state": "standby", "faults_tolerated_now": 0}, []),
        ({"state": "degraded", "conditions": [condition("writes_lost"), condition("daemon_failing")]}, []),
        ({"state": "degraded", "conditions": [condition("writes_refused")]}, []),
        ({"state": "not_serving", "faults_tolerated_now": 0, "conditions": [condition("intake_paused")]}, []),
        ({"state": "degraded", "conditions": [condition("writes_lost"), condition("link_missing")]}, ["link_missing"]),
        ({"state": "not_serving", "conditions": [condition("no_quorum", "not_serving")]}, ["no_quorum"]),
        ({"state": "degraded"}, ["server 0 is degraded"]),
        ({"state": "learning", "conditions": [condition("writes_lost")]}, ["server 0 is learning"]),
        ({"faults_tolerated_now": 0}, ["the cell tolerates 0 of 1 faults"]),
        ({"repair": {"domain": "s0.g3", "step": "boots"}}, ["server 0 is replacing a domain"]),
        ({"recovery": RECOVERY}, ["a recovery is in progress"]),
        ({"roll_out": {"outcome": "under way"}}, ["a roll-out is in progress"]),
        ({"drills": drills("")}, ["a drill is in progress"]),
        ({"drills": drills("restored")}, []),
        ({"suspected": [{"domain": "s1.g1", "reason": "late"}]}, ["s1.g1 is suspected"]),
    ],
)
def test_a_server_finds_the_obstacles_to_a_stop(keys: dict[str, Any], obstacles: list[str]) -> None:
    found = status(**{"state": "serving", "f": 1, "faults_tolerated_now": 1} | keys)
    assert stop_obstacles(found) == obstacles


def test_a_server_whose_log_is_too_slow_to_measure_still_has_a_status() -> None:
    sent = Status.of(server=0, counters={"answered": 3, "log_write_ms_p50": float("inf")})
    status = Status.parse(msgspec.json.decode(msgspec.json.encode(sent.document)))
    assert (status.counts, status.document["counters"]["log_write_ms_p50"]) == ({"answered": 3}, None)
