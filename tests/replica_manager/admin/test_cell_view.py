"""One view of a cell out of what its servers say."""

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from agreement.identifiers import MemberId
from replica_manager.admin.byzantine.verdict import Verdict
from replica_manager.admin.cell_view import CellView, look, servers_here, view_of
from replica_manager.admin.events.reader import EventQuery, read_events
from replica_manager.admin.members import in_parallel
from replica_manager.admin.scrubs import upkeep_of
from replica_manager.config.loader import load
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlTimeout, ControlUnavailable, Unreachable
from tests.replica_manager.conftest import LoopThread
from tests.replica_manager.fake_cell import FakeCell
from tests.replica_manager.statuses import status, statuses


@pytest.fixture
def cell(tmp_path: Path, loop_thread: LoopThread) -> Iterator[FakeCell]:
    """A cell of two fake servers."""
    it = FakeCell(tmp_path, loop_thread)
    yield it
    it.close()


def over_hosts(cell: FakeCell) -> Config:
    """The same cell, as if every server had a host of its own; on this one only server 0 has files."""
    config = load(cell.file)
    (cell.paths.runtime("server", 1)).rename(cell.file.parent / "another host")
    return replace(config, cell=replace(config.cell, kind="hosts"))


def rows(*live: bool) -> list[dict[str, Any]]:
    """What a server says of all."""
    return [{"server": number, "live": is_live} for number, is_live in enumerate(live)]


def test_a_server_that_cannot_be_asked_is_unknown_and_does_not_make_the_cell_degraded(cell: FakeCell) -> None:
    config = over_hosts(cell)
    assert servers_here(config) == [0]
    view = look(config)
    assert (view.state, view.elsewhere, view.state_of(1), view.witnesses) == ("serving", [1], "unknown", {0: "unknown"})
    reason, hint = view.unreachable_lines()
    assert reason.startswith("s1, w0: there is no operator certificate")
    assert hint.startswith("hint: ")
    assert view.redundancy_gaps() == ["server 1: unknown"]


def condition(kind: str, text: str, effect: str = "degraded") -> dict[str, str]:
    return {"effect": effect, "kind": kind, "text": text}


NO_QUORUM = condition("no_quorum", "server 0 cannot reach a quorum", "not_serving")
HELD = condition("request_held", "request 7 is held", "not_serving")


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (Unreachable("no route"), ("unknown", "unknown", "unknown")),
        ({"state": "returning"}, ("unknown", "unknown", "unknown")),
        (
            {"state": "not_serving", "conditions": [NO_QUORUM], "absent": ["s1", "w0"]},
            ("unknown", "unknown", "unknown"),
        ),
        ({"state": "not_serving", "conditions": [HELD]}, ("not_serving", "unknown", "unknown")),
        ({"state": "degraded", "absent": ["s1"]}, ("degraded", "not live", "unknown")),
        ({"state": "degraded", "absent": ["w0"]}, ("degraded", "unknown", "not live")),
    ],
)
def test_only_a_server_in_a_quorum_can_tell_the_state_of_the_cell_and_of_silent_members(
    cell: FakeCell, answer: Any, expected: tuple[str, str, str]
) -> None:
    answer = answer if isinstance(answer, Exception) else status(**answer)
    view = view_of(over_hosts(cell), {MemberId.server(0): answer, MemberId.server(1): Unreachable("no route")})
    assert (view.state, view.state_of(1), view.witnesses[0]) == expected
    assert not view.is_redundancy_whole


@pytest.mark.parametrize(
    ("more", "gaps"),
    [
        ({}, []),
        ({"stop_obstacles": ["it is busy"]}, ["it is busy"]),
    ],
)
def test_redundancy_is_whole_only_if_no_server_has_an_objection(
    cell: FakeCell, more: dict[str, Any], gaps: list[str]
) -> None:
    healthy = {"state": "serving", "faults_tolerated_now": 1}
    view = CellView(load(cell.file), statuses([healthy, healthy | more]), {})
    assert (view.redundancy_gaps(), view.is_redundancy_whole) == (gaps, not gaps)


@pytest.mark.parametrize(
    ("liars_max", "claims_s", "shown_s"),
    [
        (0, [0, 0], 0),
        (0, [0, 60], 60),
        (0, [], 86_400),
        (1, [0, 0, 0, 60], 0),
        (1, [60, 60, 0], 60),
        (1, [60, 60, 60, 10**9], 60),
        (1, [60, 0], 86_400),
    ],
)
def test_the_servers_say_how_often_they_scrub_and_recover(cell: FakeCell, liars_max, claims_s, shown_s) -> None:
    answers = [{"scheduled_since_s": 1.0, "scrub_interval_s": one, "recovery_interval_s": one} for one in claims_s]
    verdict = Verdict("serving", {}, [], needed=liars_max + 1)
    upkeep = upkeep_of(CellView(load(cell.file), statuses(answers), {}, verdict=verdict), 2.0)
    assert (upkeep.scrub.interval_s, upkeep.recovery.interval_s) == (shown_s, shown_s)
    assert ("not scheduled" in upkeep.recovery.text) == (not shown_s)


def test_a_member_that_never_responds_does_not_hold_up_the_others() -> None:
    release = threading.Event()
    hung, quick = MemberId.server(0), MemberId.server(1)
    results = in_parallel([hung], lambda _: release.wait(), limit_s=0.01)
    assert isinstance(results[hung], ControlTimeout)
    release.set()
    both_started = threading.Barrier(2, timeout=60)
    assert set(in_parallel([hung, quick], lambda _: both_started.wait()).values()) == {0, 1}


def test_a_server_on_another_host_counts_as_the_others_see_it(cell: FakeCell) -> None:
    answer = {"state": "serving", "delivered": 1, "servers": rows(True, False)}
    view = CellView(load(cell.file), statuses([answer]), {}, elsewhere=[1])
    assert (view.state, view.state_of(0), view.state_of(1)) == ("degraded", "serving", "not live")


def test_events_name_the_members_that_cannot_be_read(cell: FakeCell) -> None:
    config, query, missing = over_hosts(cell), EventQuery(10, None), list[MemberId]()
    cell.servers[0].log.record("leader_changed", leader="s0")
    found = read_events(config, [0, 1], query, [0], lambda member, _: missing.append(member))
    assert ({event["member"] for event in found}, list(map(str, missing))) == ({"s0"}, ["s1", "w0"])
    assert read_events(config, [0], EventQuery(10, None, found[-1]["at_us"] + 1)) == []
    with pytest.raises(ControlUnavailable, match="no operator certificate"):
        read_events(config, [1], query)


def test_the_witness_of_a_stopped_cell_is_shown_like_its_servers(cell: FakeCell) -> None:
    view = view_of(load(cell.file), {})
    assert (view.state, view.state_of(0), view.witnesses) == ("not_serving", "no answer", {0: "no answer"})


def test_the_servers_judge_a_silent_witness_that_no_supervisor_started(cell: FakeCell) -> None:
    view = look(load(cell.file))
    assert (view.state, view.witnesses, view.unreachable()) == ("serving", {0: "unknown"}, [])
