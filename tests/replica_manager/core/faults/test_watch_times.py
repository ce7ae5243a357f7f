"""How long a domain may owe an answer, to the millisecond, and what restarts the time.

Source: docs/protocol.md, M1.
"""

import pytest

from replica_manager.core.cell.entries import CellEntry, Suspected, decode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.feed import Feed, FeedSettings
from replica_manager.core.execution.power import Power
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.faults.watch import DomainWatch, WatchSettings
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.roles import Role

ACTIVE, PASSIVE = DomainId("s0.g1"), DomainId("s0.g2")
APPLIED_MS, STATE_MS, EXECUTION_MS, STALL_MS, NOW_MS = 1_000, 2_000, 3_000, 100, 50_000
TICK_MS = STALL_MS // 2
"""The longest time between two ticks that is no pause of the process."""
FEED = FeedSettings(10, 10_000, 1000, 5_000, False)


class Bench:
    """A server's domains, one of each role."""

    def __init__(self, *, is_watching: bool = True) -> None:
        self.cell = CellState(1, 100)
        self.requests = RequestLog()
        roles = ((ACTIVE, Role.ACTIVE), (PASSIVE, Role.PASSIVE))
        self.feeds = {domain: Feed(domain, role, FEED, 10) for domain, role in roles}
        for feed in self.feeds.values():
            feed.on_linked(1, 0)
        settings = WatchSettings(APPLIED_MS, STATE_MS, EXECUTION_MS)
        self.watch = DomainWatch(settings, self.cell, self.requests, self.feeds)
        self.now_ms = NOW_MS
        self.stopped: list[tuple[DomainId, str]] = []
        if is_watching:
            self.tick(0)

    def tick(self, after_ms: int) -> list[CellEntry]:
        """One tick; return who is suspected."""
        self.now_ms += after_ms
        output = CoreOutput()
        self.stopped += self.watch.on_timer(self.now_ms, STALL_MS, output)
        return [decode_entry(proposal) for proposal in output.proposals]

    def run(self, for_ms: int) -> list[CellEntry]:
        """Ticks as they come in time; return who is suspected."""
        found: list[CellEntry] = []
        while for_ms > 0:
            step_ms = min(TICK_MS, for_ms)
            for_ms -= step_ms
            found += self.tick(step_ms)
        return found

    def execute(self, *, is_stable: bool) -> RequestRecord:
        """Hand a request to the active domain."""
        sequence = self.requests.last + 1
        record = RequestRecord(sequence, ClientId(bytes(24)), 1, 1, bytes(32), b"p")
        record.stable_digest = bytes(32) if is_stable else None
        self.requests.append(sequence, record)
        self.feeds[ACTIVE].executing.append(sequence)
        return record


@pytest.mark.parametrize(
    ("owed", "limit_ms", "reason"),
    [
        ({"applying_up_to": 7}, APPLIED_MS, "updates up to 7 not confirmed in time"),
        ({"is_syncing": True}, APPLIED_MS, "it did not sync its state to disk in time"),
        ({"state_point": 9}, STATE_MS, "it did not send its snapshot at 9 in time"),
        ({"state_point": 1}, STATE_MS, "it did not send its snapshot at 1 in time"),
        ({"applying_up_to": 1}, APPLIED_MS, "updates up to 1 not confirmed in time"),
        ({"is_syncing": True, "applying_up_to": 7}, APPLIED_MS, "updates up to 7 not confirmed in time"),
    ],
)
def test_a_domain_that_owes_an_answer_for_too_long_is_suspected_once(
    owed: dict[str, int], limit_ms: int, reason: str
) -> None:
    """No vote shows it."""
    bench = Bench()
    for name, value in owed.items():
        setattr(bench.feeds[PASSIVE], name, value)
    bench.tick(TICK_MS)
    assert bench.run(limit_ms - 1) == []
    assert bench.tick(1) == [Suspected(PASSIVE, reason, 0)]
    assert bench.run(2 * limit_ms) == []
    assert bench.stopped == []


@pytest.mark.parametrize(
    "owed", [{"applying_up_to": 1}, {"is_syncing": True}, {"state_point": 1}, {"state_point": 1, "state_part_count": 1}]
)
def test_the_time_begins_with_the_first_look_at_a_domain(owed: dict[str, int]) -> None:
    """It may owe something then: the process has just started, or the domain has."""
    bench = Bench(is_watching=False)
    for name, value in owed.items():
        setattr(bench.feeds[PASSIVE], name, value)
    assert bench.tick(0) == []


def test_the_first_request_of_all_is_not_late_at_the_first_look() -> None:
    bench = Bench(is_watching=False)
    bench.execute(is_stable=True)
    assert bench.tick(0) == []
    assert bench.stopped == []


def test_who_owes_nothing_is_left_alone() -> None:
    bench = Bench()
    assert bench.run(10 * APPLIED_MS) == []


@pytest.mark.parametrize("change", ["answer", "part", "power"])
def test_an_answer_or_a_sleep_restarts_the_time(change: str) -> None:
    """A part of a state is an answer; a domain without CPU time owes nothing."""
    bench = Bench()
    feed = bench.feeds[PASSIVE]
    feed.state_point = 9
    bench.tick(TICK_MS)
    bench.run(STATE_MS - TICK_MS)
    if change == "answer":
        feed.state_point = 10
    elif change == "part":
        feed.state_part_count += 1
    else:
        feed.power = Power.SUSPENDED
    assert bench.tick(TICK_MS) == []
    feed.power = Power.RUNNING
    assert bench.run(STATE_MS - 1) == []
    assert len(bench.tick(1)) == 1


def test_after_a_pause_of_this_process_the_time_begins_anew() -> None:
    """M1: what came meanwhile was not late."""
    for pause_ms, is_pause in ((TICK_MS, False), (TICK_MS + 1, True)):
        bench = Bench()
        bench.feeds[PASSIVE].applying_up_to = 7
        bench.tick(TICK_MS)
        bench.run(APPLIED_MS - TICK_MS)
        assert bool(bench.tick(pause_ms)) is not is_pause
        if is_pause:
            assert bench.run(APPLIED_MS - 1) == []
            assert len(bench.tick(1)) == 1


def test_a_request_that_others_have_agreed_on_shows_who_is_silent() -> None:
    """An extra active domain whose vote nobody waits for may be four times later than one that is waited for."""
    bench = Bench()
    bench.execute(is_stable=True)
    bench.tick(TICK_MS)
    assert bench.run(4 * STALL_MS - 1) == []
    assert bench.tick(1) == [Suspected(ACTIVE, "no vote on 1 in time, although the other domains have agreed", 0)]


def test_a_request_that_nobody_answers_is_the_stall_clocks() -> None:
    bench = Bench()
    bench.execute(is_stable=False)
    bench.tick(TICK_MS)
    assert bench.run(EXECUTION_MS - 1) == []
    assert bench.stopped == []


def test_a_request_that_is_not_kept_any_more_was_agreed_on() -> None:
    bench = Bench()
    bench.execute(is_stable=True)
    bench.requests.drop_through(1)
    bench.tick(TICK_MS)
    assert len(bench.run(4 * STALL_MS)) == 1


def test_while_it_executes_a_domain_owes_nothing_else() -> None:
    """It answers in the order in which it was asked."""
    bench = Bench()
    bench.execute(is_stable=False)
    bench.feeds[ACTIVE].is_syncing = True
    bench.feeds[ACTIVE].state_point = 9
    bench.tick(TICK_MS)
    assert bench.run(EXECUTION_MS - 1) == []


def answer_and_execute(bench: Bench, *, after_ms: int) -> list[CellEntry]:
    """Let the active domain answer its oldest request after this time, and send it another one."""
    found = bench.run(after_ms)
    bench.feeds[ACTIVE].executing.popleft()
    bench.execute(is_stable=False)
    return found


@pytest.mark.parametrize(
    ("owed", "limit_ms", "reason"),
    [
        ({"is_syncing": True}, APPLIED_MS, "it did not sync its state to disk in time"),
        ({"state_point": 9}, STATE_MS, "it did not send its snapshot at 9 in time"),
    ],
)
def test_only_earlier_requests_extend_the_timeout_of_a_sync_or_snapshot(
    owed: dict[str, int], limit_ms: int, reason: str
) -> None:
    bench = Bench()
    for _ in range(4):
        bench.execute(is_stable=False)
    vars(bench.feeds[ACTIVE]).update(owed)
    for _ in range(4):
        assert answer_and_execute(bench, after_ms=EXECUTION_MS - TICK_MS) == []
    for _ in range((limit_ms + EXECUTION_MS) // TICK_MS):
        assert answer_and_execute(bench, after_ms=TICK_MS) == []
    assert bench.tick(TICK_MS) == [Suspected(ACTIVE, reason, 0)]


def test_each_sync_and_each_snapshot_part_has_its_own_timeout_under_load() -> None:
    bench = Bench()
    feed = bench.feeds[ACTIVE]
    feed.is_syncing, feed.state_point = True, 9
    bench.execute(is_stable=False)
    for _ in range(4):
        feed.synced_cursor += 1
        feed.state_part_count += 1
        for _ in range(3):
            assert answer_and_execute(bench, after_ms=APPLIED_MS) == []


def test_a_request_that_takes_longer_than_any_may_stops_its_domain() -> None:
    bench = Bench()
    bench.execute(is_stable=False)
    bench.tick(TICK_MS)
    bench.run(EXECUTION_MS - 1)
    assert bench.stopped == []
    bench.tick(1)
    assert bench.stopped == [(ACTIVE, "request 1 exceeded the execution limit")]


@pytest.mark.parametrize(("lanes", "prefix", "attempts"), [(2, b"p", 2), (2, b"q", 1), (1, b"p", 1)])
def test_a_request_that_is_tried_in_a_lane_has_time_to_run_again(lanes: int, prefix: bytes, attempts: int) -> None:
    """Otherwise a page that reaches the service's own timeout twice would stop every correct domain."""
    bench = Bench()
    bench.feeds[ACTIVE].lanes, bench.feeds[ACTIVE].read_prefixes = lanes, (prefix,)
    bench.execute(is_stable=False)
    bench.tick(TICK_MS)
    bench.run(attempts * EXECUTION_MS - 1)
    assert bench.stopped == []
    bench.tick(1)
    assert bench.stopped == [(ACTIVE, "request 1 exceeded the execution limit")]


def test_a_request_that_is_tried_in_a_lane_has_time_to_wait_for_the_other_lanes() -> None:
    """A later request may begin just before this one turns out to write, and must end before this one runs again."""
    bench = Bench()
    bench.feeds[ACTIVE].lanes, bench.feeds[ACTIVE].read_prefixes = 2, (b"p",)
    bench.execute(is_stable=False)
    bench.execute(is_stable=False)
    bench.tick(TICK_MS)
    bench.run(3 * EXECUTION_MS - 1)
    assert bench.stopped == []
    bench.tick(1)
    assert bench.stopped == [(ACTIVE, "request 1 exceeded the execution limit")]


def test_each_request_has_its_own_time() -> None:
    bench = Bench()
    bench.execute(is_stable=False)
    bench.tick(TICK_MS)
    bench.run(EXECUTION_MS - TICK_MS)
    bench.feeds[ACTIVE].executing.popleft()
    bench.execute(is_stable=False)
    bench.run(EXECUTION_MS)
    assert bench.stopped == []
    bench.tick(TICK_MS)
    assert bench.stopped == [(ACTIVE, "request 2 exceeded the execution limit")]


@pytest.mark.parametrize("why", ["suspected", "unknown"])
def test_who_is_suspected_or_not_known_to_the_cell_is_not_suspected_again(why: str) -> None:
    bench = Bench()
    if why == "suspected":
        bench.cell.table.suspect(bench.cell.domains[PASSIVE], "late")
    else:
        del bench.cell.table.records[PASSIVE]
    bench.feeds[PASSIVE].applying_up_to = 7
    bench.tick(TICK_MS)
    assert bench.run(2 * APPLIED_MS) == []


def test_a_domain_of_a_former_name_leaves_nothing_behind() -> None:
    bench = Bench()
    bench.feeds[PASSIVE].applying_up_to = 7
    bench.tick(TICK_MS)
    feed = bench.feeds.pop(PASSIVE)
    bench.tick(TICK_MS)
    bench.feeds[PASSIVE] = feed
    bench.tick(TICK_MS)
    assert bench.run(APPLIED_MS - 1) == []
    assert len(bench.tick(1)) == 1
