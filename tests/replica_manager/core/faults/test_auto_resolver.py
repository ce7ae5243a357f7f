"""When a server skips or retries a held request without an operator.

Source: docs/internals/rules.md, L13.
"""

from collections.abc import Callable

import pytest

from replica_manager.core.cell.effects import RequestResolved
from replica_manager.core.cell.entries import AutoResolve, CellEntry, decode_entry
from replica_manager.core.cell.restarting import FIRST_VERSION_OF_REVIVAL
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.faults.resolution import BATCH_MAX, RETRY_MS_MIN, TURN_MS, AutoResolver, Resolver
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting.voter import Voter
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.modes import mode_of
from replica_manager.protocol.roles import Role

RIGHT = b"r" * 32


class Bench:
    """One server with delivered requests, of which the first is held."""

    def __init__(self, server: int = 0, count: int = 3) -> None:
        self.cell = CellState(2, 100)
        self.cell.version, self.cell.sequence = FIRST_VERSION_OF_REVIVAL, count
        self.requests, self.buffer = RequestLog(), UpdateBuffer()
        self.records = {n: RequestRecord(n, ClientId(bytes(24)), 1, 1, bytes(32), b"p") for n in range(1, count + 1)}
        for sequence, record in self.records.items():
            self.requests.append(sequence, record)
        self.records[1].is_held = True
        voter = Voter(
            self.cell, self.requests, self.buffer, lambda _: None, lambda _: None, lambda *_: None, lambda _: None, None
        )
        resolver = Resolver(server, self.cell, self.requests, {}, voter)
        self.auto = AutoResolver(server, self.cell, self.requests, self.buffer, resolver)
        self.now_ms, self.failed_restarts = 50_000, 0

    def proposals(self, after_ms: int = 0) -> list[AutoResolve]:
        self.now_ms += after_ms
        output = CoreOutput()
        self.auto.on_timer(self.now_ms, self.failed_restarts, output)
        found: list[CellEntry] = [decode_entry(proposal) for proposal in output.proposals]
        assert all(isinstance(entry, AutoResolve) for entry in found)
        return [entry for entry in found if isinstance(entry, AutoResolve)]

    def tick(self, after_ms: int = 0) -> list[tuple[int, str]]:
        return [(entry.sequence, entry.action) for entry in self.proposals(after_ms)]

    def after_exactly(self, wait_ms: int) -> list[tuple[int, str]]:
        assert self.tick(wait_ms - 1) == []
        return self.tick(1)

    def keep_domains(self, count: int) -> None:
        for record in list(self.cell.domains.values())[count:]:
            self.cell.table.change(record, Role.RETIRED, "killed", 1)


def test_a_skip_is_tried_twice_before_each_retry() -> None:
    """A refusal may have a temporary cause."""
    bench = Bench()
    for retry_ms in (RETRY_MS_MIN, 2 * RETRY_MS_MIN):
        assert bench.tick() == [(1, "skip")]
        assert bench.after_exactly(RETRY_MS_MIN) == [(1, "skip")]
        assert bench.after_exactly(retry_ms) == [(1, "retry")]


def test_a_request_that_may_be_answered_is_only_retried_and_ever_more_rarely_up_to_a_bound() -> None:
    bench = Bench()
    bench.cell.revival.doubtful_through = 1
    assert bench.tick() == []
    for wait_ms in (1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 60_000, 60_000):
        assert bench.after_exactly(wait_ms) == [(1, "retry")]


def test_restarts_that_did_not_help_count_as_retries() -> None:
    bench = Bench()
    bench.cell.revival.doubtful_through, bench.failed_restarts = 1, 2
    bench.tick()
    assert bench.after_exactly(4 * RETRY_MS_MIN) == [(1, "retry")]


@pytest.mark.parametrize(("server", "has_first_left", "turns"), [(1, False, 1), (2, False, 2), (2, True, 1)])
@pytest.mark.parametrize(("action", "wait_ms"), [("skip", 0), ("retry", RETRY_MS_MIN)])
def test_live_servers_take_turns(server: int, has_first_left: bool, turns: int, action: str, wait_ms: int) -> None:
    bench = Bench(server)
    bench.cell.members[0].is_live = not has_first_left
    bench.cell.revival.doubtful_through = int(action == "retry")
    bench.tick()
    assert bench.after_exactly(turns * TURN_MS + wait_ms) == [(1, action)]


@pytest.mark.parametrize(
    "obstruct",
    [
        pytest.param(lambda bench: setattr(bench.records[1], "is_held", False), id="not held"),
        pytest.param(lambda bench: setattr(bench.records[1], "is_frozen", True), id="servers are being asked"),
        pytest.param(lambda bench: setattr(bench.cell, "version", 2), id="older protocol"),
        pytest.param(lambda bench: setattr(bench.cell, "mode", mode_of("spare", 2, "best-effort")), id="best effort"),
        pytest.param(lambda bench: setattr(bench.cell.revival, "wanted_at", 3), id="restart pending"),
        pytest.param(lambda bench: bench.keep_domains(bench.cell.threshold - 1), id="too few domains"),
        pytest.param(lambda bench: bench.requests.drop_through(3), id="nothing open"),
    ],
)
def test_nothing_is_proposed_when_it_cannot_help(obstruct: Callable[[Bench], None]) -> None:
    bench = Bench()
    obstruct(bench)
    assert bench.tick() + bench.tick(10**6) == []


def test_as_many_domains_as_the_threshold_suffice() -> None:
    bench = Bench()
    bench.keep_domains(bench.cell.threshold)
    assert bench.tick() == [(1, "skip")]


def test_the_delay_starts_again_after_a_refused_skip() -> None:
    bench = Bench()
    bench.tick()
    bench.records[1].is_frozen = True
    bench.tick(RETRY_MS_MIN)
    bench.records[1].is_frozen = False
    assert bench.tick() == []
    assert bench.after_exactly(RETRY_MS_MIN) == [(1, "skip")]


def test_the_next_held_request_gets_its_own_attempts() -> None:
    bench = Bench(1)
    bench.tick()
    assert [bench.tick(10**5) for _ in range(4)] == [[(1, "skip")], [(1, "skip")], [(1, "retry")], [(1, "skip")]]
    bench.records[1].stable_digest, bench.records[2].is_held = RIGHT, True
    assert bench.tick(10**5) == []
    for wait_ms, action in ((0, "skip"), (RETRY_MS_MIN, "skip"), (RETRY_MS_MIN, "retry")):
        assert bench.after_exactly(TURN_MS + wait_ms) == [(2, action)]


def test_a_held_request_waits_until_it_is_the_lowest_open_one() -> None:
    bench = Bench()
    bench.records[1].is_held, bench.records[2].is_held = False, True
    assert bench.tick() == []
    bench.buffer.take_in(1, b"")
    assert bench.tick() == [(2, "skip")]


def test_a_held_request_that_domains_replay_after_a_restart_is_retried() -> None:
    bench = Bench()
    bench.buffer.restart_at(2)
    bench.records[1].is_settled, bench.requests.survived_through = True, 2
    bench.tick()
    assert bench.after_exactly(RETRY_MS_MIN) == [(1, "retry")]


def test_all_open_requests_that_may_be_the_cause_are_resolved_last_one_first() -> None:
    bench = Bench(count=5)
    for sequence in (1, 2, 3, 4):
        bench.records[sequence].deadly_at = 5
    bench.records[3].stable_digest, bench.records[3].is_skipped = RIGHT, True
    assert bench.tick() == [(4, "skip"), (2, "skip"), (1, "skip")]


def test_one_attempt_resolves_a_bounded_number_of_requests() -> None:
    bench = Bench(count=BATCH_MAX + 1)
    for record in bench.records.values():
        record.deadly_at = 5
    assert bench.tick() == [(sequence, "skip") for sequence in range(BATCH_MAX, 0, -1)]


def test_tokens_differ_between_servers_and_between_log_positions() -> None:
    tokens = set()
    for server in range(3):
        for position in range(3, 7):
            bench = Bench(server)
            bench.cell.sequence = position
            (entry,) = bench.proposals() or bench.proposals(2 * TURN_MS)
            tokens.add(entry.token)
    assert len(tokens) == 12


@pytest.mark.parametrize(
    ("change", "is_raised"),
    [({}, True), ({"action": "retry"}, False), ({"objection": "stable"}, False), ({"token": 0}, False)],
)
def test_only_the_proposer_of_a_completed_skip_raises_the_alarm(change: dict[str, object], is_raised: bool) -> None:
    bench, output = Bench(), CoreOutput()
    bench.auto.on_resolved(RequestResolved(1, "skip", 0, ""), output)
    (entry,) = bench.proposals()
    bench.auto.on_resolved(RequestResolved(1, "skip", entry.token, "")._replace(**change), output)  # type: ignore[arg-type]
    assert output.events == ([NamedEvent("request_skipped", {"sequence": 1})] if is_raised else [])
