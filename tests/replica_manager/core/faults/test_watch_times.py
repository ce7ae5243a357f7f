"""How long a domain may owe an answer, to the millisecond, and what restarts the time.

Source: docs/internals/rules.md, M1.
"""

import pytest

from replica_manager.core.cell.entries import CellEntry, Suspected, decode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.feed import Feed, FeedSettings
from replica_manager.core.execution.power import Power
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.faults.overload import Overload
from replica_manager.core.faults.watch import READ_OVERDUE, DomainWatch, WatchSettings
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.modes import mode_of
from replica_manager.protocol.peer_messages import Reads
from replica_manager.protocol.roles import Role

ACTIVE, PASSIVE = DomainId("s0.g1"), DomainId("s0.g2")
APPLIED_MS, STATE_MS, EXECUTION_MS, STALL_MS, NOW_MS = 1_000, 2_000, 3_000, 100, 50_000
START_MS = 5_000
TICK_MS = STALL_MS // 2
"""The longest time between two ticks that is no pause of the process."""
FEED = FeedSettings(10, 10_000, 1000, 5_000, False)
READS = Reads(0, bytes(16), 0, 0, [b"p"])


class ScriptedFeed(Feed):
    """A feed whose reads the test sends and answers."""

    answered_read_count = 0


class Bench:
    """A server's domains, one of each role."""

    def __init__(self, *, is_watching: bool = True) -> None:
        self.cell = CellState(1, 100)
        self.requests = RequestLog()
        roles = ((ACTIVE, Role.ACTIVE), (PASSIVE, Role.PASSIVE))
        self.feeds = {domain: ScriptedFeed(domain, role, FEED, 10) for domain, role in roles}
        for feed in self.feeds.values():
            feed.on_linked(1, 0)
        settings = WatchSettings(APPLIED_MS, STATE_MS, EXECUTION_MS, START_MS)
        self.overload = Overload(0)
        self.watch = DomainWatch(settings, self.cell, self.requests, self.feeds, self.overload)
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

    def read(self, *tokens: int) -> None:
        """Hand unordered reads to the active domain."""
        self.feeds[ACTIVE].reading |= dict.fromkeys(tokens, (READS, 0))

    def answer_read(self, token: int) -> None:
        del self.feeds[ACTIVE].reading[token]
        self.feeds[ACTIVE].answered_read_count += 1

    def suspected_after(self, wait_ms: int) -> list[CellEntry]:
        """Return who is suspected after exactly this time."""
        assert self.run(wait_ms - 1) == []
        return self.tick(1)

    def stopped_after(self, wait_ms: int) -> list[tuple[DomainId, str]]:
        """Return who is stopped after exactly this time."""
        self.run(wait_ms - 1)
        assert self.stopped == []
        self.tick(1)
        return self.stopped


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


@pytest.mark.parametrize("state", ["stable", "open", "behind a read"])
def test_the_first_request_of_all_is_not_late_at_the_first_look(state: str) -> None:
    bench = Bench(is_watching=False)
    bench.execute(is_stable=state != "open")
    if state == "behind a read":
        bench.feeds[ACTIVE].executing.clear()
        bench.read(1)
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


NO_VOTE = Suspected(ACTIVE, "no vote on 1 in time, although the other domains have agreed", 0)
NO_SYNC = Suspected(ACTIVE, "it did not sync its state to disk in time", 0)


def test_a_fresh_domain_is_not_suspected_but_stopped_after_the_long_timeout() -> None:
    bench = Bench()
    bench.feeds[ACTIVE].role, bench.feeds[ACTIVE].applying_up_to = Role.STARTING, 7
    bench.feeds[PASSIVE].applying_up_to = 7
    bench.tick(TICK_MS)
    assert bench.run(APPLIED_MS) == [Suspected(PASSIVE, "updates up to 7 not confirmed in time", 0)]
    assert bench.stopped_after(STATE_MS - APPLIED_MS) == [
        (ACTIVE, "it stopped responding after it had loaded its snapshot")
    ]


def test_a_rewind_must_be_confirmed_in_time() -> None:
    bench = Bench()
    bench.feeds[ACTIVE].rewinding_to = 7
    bench.tick(TICK_MS)
    assert bench.suspected_after(APPLIED_MS) == [Suspected(ACTIVE, "rewinding to 7 not confirmed in time", 0)]


def test_the_time_for_a_vote_starts_when_the_others_have_agreed() -> None:
    bench = Bench()
    record = bench.execute(is_stable=False)
    bench.run(APPLIED_MS)
    record.stable_digest = bytes(32)
    assert bench.tick(TICK_MS) == []
    assert bench.suspected_after(4 * STALL_MS) == [NO_VOTE]


def test_under_best_effort_determinism_a_late_voter_has_time_to_restart_its_service() -> None:
    bench = Bench()
    bench.cell.mode = mode_of("spare", 1, "best-effort")
    bench.execute(is_stable=True)
    bench.tick(TICK_MS)
    assert bench.suspected_after(APPLIED_MS) == [NO_VOTE]


def test_a_service_that_its_snapshot_blocks_owes_only_that_snapshot() -> None:
    bench = Bench()
    feed = bench.feeds[ACTIVE]
    feed.is_blocking, feed.state_point, feed.is_syncing = True, 9, True
    for _ in range(4):
        feed.state_part_count += 1
        assert bench.run(STATE_MS) == []


@pytest.mark.parametrize(("slowdown", "cpu_s", "factor"), [(4, 1, 4), (2, 1, 2), (4, 0, 1)])
def test_on_an_overloaded_host_a_working_domain_gets_more_time(slowdown: float, cpu_s: float, factor: int) -> None:
    bench = Bench()
    for load in (4, slowdown):
        bench.overload.on_measured(load, {ACTIVE: cpu_s}, bench.now_ms, CoreOutput())
    bench.feeds[ACTIVE].is_syncing = True
    bench.tick(TICK_MS)
    assert bench.suspected_after(factor * APPLIED_MS) == [NO_SYNC]


def test_without_measurements_of_the_load_no_timeout_is_extended() -> None:
    bench = Bench()
    bench.watch = DomainWatch(
        WatchSettings(APPLIED_MS, STATE_MS, EXECUTION_MS), bench.cell, bench.requests, bench.feeds
    )
    bench.feeds[ACTIVE].is_syncing = True
    bench.tick(TICK_MS)
    assert bench.suspected_after(APPLIED_MS) == [NO_SYNC]


def test_an_idle_fresh_domain_is_not_stopped() -> None:
    bench = Bench()
    bench.feeds[ACTIVE].role = Role.STARTING
    bench.run(2 * STATE_MS)
    assert bench.stopped == []


# -- unordered reads ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("lanes", [1, 2])
def test_a_read_that_exceeds_the_execution_limit_stops_its_domain(lanes: int) -> None:
    bench = Bench()
    bench.feeds[ACTIVE].lanes = lanes
    bench.read(1)
    bench.tick(TICK_MS)
    assert bench.stopped_after(EXECUTION_MS) == [(ACTIVE, READ_OVERDUE)]


def test_the_time_of_a_read_starts_when_it_is_the_oldest() -> None:
    bench = Bench()
    bench.read(1, 2)
    bench.run(EXECUTION_MS)
    bench.answer_read(1)
    bench.tick(TICK_MS)
    assert bench.stopped_after(EXECUTION_MS) == [(ACTIVE, READ_OVERDUE)]


@pytest.mark.parametrize(("answers", "rest_ms"), [(1, EXECUTION_MS), (3, EXECUTION_MS // 2)])
def test_answers_to_later_reads_extend_the_time_of_the_oldest_up_to_one_limit_per_lane(
    answers: int, rest_ms: int
) -> None:
    """R5: it may have waited for a lane."""
    bench = Bench()
    bench.feeds[ACTIVE].lanes = 2
    bench.read(1, 2, 3, 4)
    bench.tick(TICK_MS)
    for token in range(2, 2 + answers):
        bench.run(EXECUTION_MS // 2)
        bench.answer_read(token)
        bench.tick(0)
    assert bench.stopped_after(rest_ms) == [(ACTIVE, READ_OVERDUE)]


def test_a_pause_of_this_process_restarts_the_time_of_a_read() -> None:
    bench = Bench()
    bench.read(1)
    bench.tick(TICK_MS)
    bench.tick(EXECUTION_MS)
    assert bench.stopped_after(EXECUTION_MS) == [(ACTIVE, READ_OVERDUE)]


def behind_reads(*, is_stable: bool = True) -> Bench:
    """Return a bench whose active domain will get the first request when it has answered two reads."""
    bench = Bench()
    bench.execute(is_stable=is_stable)
    bench.feeds[ACTIVE].executing.clear()
    bench.read(1, 2)
    return bench


@pytest.mark.parametrize("restart", ["never", "answer", "pause"])
def test_a_domain_that_answers_no_read_while_the_others_have_gone_on_is_suspected(restart: str) -> None:
    bench = behind_reads()
    bench.tick(TICK_MS)
    if restart != "never":
        bench.run(APPLIED_MS - TICK_MS)
        if restart == "answer":
            bench.answer_read(1)
        assert bench.tick(TICK_MS + (restart == "pause")) == []
    assert bench.suspected_after(APPLIED_MS) == [NO_VOTE]


def test_a_long_stall_timeout_also_applies_to_a_domain_that_is_busy_with_reads() -> None:
    bench, output = behind_reads(), CoreOutput()
    for elapsed_ms in (*range(0, 4 * APPLIED_MS, TICK_MS), 4 * APPLIED_MS):
        assert output.proposals == []
        bench.watch.on_timer(NOW_MS + elapsed_ms, APPLIED_MS, output)
    assert [decode_entry(proposal) for proposal in output.proposals] == [NO_VOTE]


@pytest.mark.parametrize("why", ["request is open", "no request", "no read", "passive"])
def test_a_domain_is_not_behind_if_it_holds_up_no_agreed_request_with_reads(why: str) -> None:
    bench = behind_reads(is_stable=why != "request is open")
    feed = bench.feeds[ACTIVE]
    if why == "no request":
        feed.cursor = 2
    elif why == "no read":
        feed.reading.clear()
    elif why == "passive":
        feed.role = Role.PASSIVE
    assert bench.run(2 * APPLIED_MS) == []


def read_on(bench: Bench, for_ms: int) -> list[CellEntry]:
    """Let the active domain answer a read on every tick, and send it another one."""
    found = []
    for _ in range(for_ms // TICK_MS):
        token = max(bench.feeds[ACTIVE].reading)
        bench.answer_read(token)
        bench.read(token + 1)
        found += bench.tick(TICK_MS)
    return found


@pytest.mark.parametrize("restart", ["never", "pause", "sleep"])
@pytest.mark.parametrize("is_blocking", [False, True])
def test_a_domain_that_answers_reads_but_no_sync_is_suspected(restart: str, is_blocking: bool) -> None:
    bench = Bench()
    feed = bench.feeds[ACTIVE]
    feed.is_syncing, feed.is_blocking = True, is_blocking
    bench.read(1)
    bench.tick(TICK_MS)
    read_on(bench, TICK_MS)
    if restart != "never":
        read_on(bench, APPLIED_MS)
        feed.power = Power.SUSPENDED if restart == "sleep" else Power.RUNNING
        bench.tick(TICK_MS + (restart == "pause"))
        feed.power = Power.RUNNING
    assert read_on(bench, APPLIED_MS + EXECUTION_MS - TICK_MS) == []
    assert read_on(bench, TICK_MS) == [NO_SYNC]


def test_a_read_is_not_mistaken_for_the_request_with_the_same_number() -> None:
    """The read was sent after the sync, so it does not extend its time."""
    bench = Bench()
    bench.feeds[ACTIVE].is_syncing, bench.feeds[ACTIVE].lanes = True, 2
    bench.execute(is_stable=False)
    bench.tick(TICK_MS)
    bench.feeds[ACTIVE].executing.clear()
    bench.read(1, 2)
    assert read_on(bench, APPLIED_MS + EXECUTION_MS + TICK_MS) == [NO_SYNC]


def test_a_domain_that_starts_its_application_is_not_late() -> None:
    """Each answer allows another start, and the usual limit applies afterwards."""
    bench = Bench()
    feed = bench.feeds[ACTIVE]
    for _ in range(2):
        feed.executing.clear()
        feed.answered_through += 1
        bench.execute(is_stable=True)
        bench.watch.on_starting(ACTIVE, True)
        assert (bench.run(START_MS), bench.stopped) == ([], [])
        bench.watch.on_starting(ACTIVE, False)
    assert len(bench.suspected_after(4 * STALL_MS)) == 1


def test_a_read_that_waits_for_a_start_is_not_overdue() -> None:
    bench = Bench()
    bench.read(1)
    bench.watch.on_starting(ACTIVE, True)
    bench.run(START_MS)
    assert bench.stopped_after(EXECUTION_MS) == [(ACTIVE, READ_OVERDUE)]


def test_a_domain_that_only_claims_to_start_gains_one_limit() -> None:
    bench = Bench()
    bench.execute(is_stable=True)
    found = []
    for tick in range((START_MS + 4 * STALL_MS) // TICK_MS):
        bench.watch.on_starting(ACTIVE, tick % 2 == 0)
        found += bench.tick(TICK_MS)
    assert len(found) == 1
