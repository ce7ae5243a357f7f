"""A lagging server: its agreement stage answers, but no more requests become stable on it.

Without a bound, the others would keep every request and value for it until their memory is full. Source:
docs/internals/rules.md, L12, S2.
"""

from dataclasses import replace

import pytest

from agreement.paxos.messages import ServerLeft
from replica_manager.core.cell.entries import Suspected
from replica_manager.core.membership.lag_monitor import LagSettings
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.requests import Outcome, Submission
from tests.replica_manager.core.lockstep_cell import LockstepCell, RecordingSink, core_settings, new_core

LAG = LagSettings(requests_max=20, bytes_max=1_000_000, timeout_ms=2_000)


class Cell(LockstepCell):
    """A cell with narrow bounds, and a client at server 0."""

    def __init__(self, f: int = 1, lag: LagSettings = LAG) -> None:
        super().__init__(f)
        settings = [replace(core_settings(server, f), lag=lag) for server in range(f + 1)]
        self._begin([new_core(own, 0) for own in settings])
        for server, core in enumerate(self.cores):
            for name in core.feeds:
                core.on_domain_linked(name, self.domains[name].hello())
            self._drain(server)
        self.settle()
        self.sink = RecordingSink()
        self.client: ClientId = self.open_client(0, self.sink)
        self.number = 0

    def stand_still(self, *servers: int) -> None:
        """Stop delivering entries to these servers."""
        self.is_unread = lambda server: server in servers

    def ask(self, count: int, payload: bytes = b"append a x") -> None:
        """Send requests one at a time, each after the reply to the previous one."""
        for _ in range(count):
            self.number += 1
            self.submit(0, self.sink, self.client, self.number, payload)
            for _ in range(100):
                self.pass_time(100)
                if len(self.sink.replies) == self.number:
                    break
            else:
                raise AssertionError(f"request {self.number} has no answer")

    @property
    def answered(self) -> int:
        return sum(outcome is Outcome.ANSWERED for _, _, outcome, _ in self.sink.replies)


def test_a_server_that_makes_no_progress_is_evicted_and_its_backlog_is_dropped() -> None:
    """Clients are answered throughout, and the timeout bounds the memory."""
    cell = Cell()
    cell.ask(10)
    cell.stand_still(1)
    while not cell.leaving:
        cell.ask(1)
    assert set(cell.leaving) == {1}
    told = cell.told("server_lags")[0]
    assert (told["lagging"], told["objection"]) == (1, "")
    core = cell.cores[0]
    assert core.parts.requests.kept_count > LAG.requests_max
    cell.order_change(ServerLeft(1, False))
    cell.ask(10)
    assert core.parts.requests.kept_count <= 12, "the last report interval"
    assert cell.answered == cell.number


def test_a_server_that_catches_up_within_the_timeout_stays() -> None:
    """It is late repeatedly, and its backlog exceeds the bound each time."""
    cell = Cell(lag=replace(LAG, requests_max=5, timeout_ms=4_000))
    beyond = 0
    for _ in range(8):
        cell.stand_still(1)
        cell.ask(7)
        beyond += cell.cores[0].parts.requests.kept_count > 5
        cell.stand_still()
        cell.ask(8)
    assert cell.leaving == []
    assert beyond


def test_a_server_that_is_far_behind_by_few_requests_stays() -> None:
    """Its backlog is small."""
    cell = Cell()
    cell.stand_still(1)
    cell.ask(15)
    cell.pass_time(20_000)
    assert cell.leaving == []
    assert not cell.told("server_lags")


def test_a_few_large_requests_also_exceed_the_bound() -> None:
    cell = Cell(lag=replace(LAG, requests_max=1_000, bytes_max=20_000))
    cell.stand_still(1)
    cell.ask(60, b"set a " + b"x" * 900)
    assert set(cell.leaving) == {1}


def test_numbers_that_hold_no_request_are_not_counted() -> None:
    """A server has nothing to report when clients only come and go: it is not behind."""
    cell = Cell()
    cell.ask(3)
    for _ in range(60):
        cell.open_client(1, RecordingSink())
        cell.pass_time(100)
    assert cell.leaving == []
    assert not cell.told("server_lags")


def test_the_cell_refuses_requests_instead_of_evicting_a_server_that_it_needs() -> None:
    """One server has left and may still run. A second such departure could make a wrong answer stable."""
    cell = Cell(f=2)
    cell.ask(3)
    cell.order_change(ServerLeft(2, False))
    cell.ask(3)
    cell.stand_still(1)
    cell.ask(80)
    assert cell.leaving == []
    assert {event["objection"] for event in cell.told("server_lags")} == {
        "another server has left without being fenced"
    }
    kept = cell.cores[0].parts.requests.kept_count
    assert kept == 2 * LAG.requests_max
    refused = [outcome for _, _, outcome, _ in cell.sink.replies if outcome is not Outcome.ANSWERED]
    assert set(refused) == {Outcome.UNAVAILABLE}
    cell.stand_still()
    cell.pass_time(10_000)
    assert cell.cores[0].parts.requests.kept_count < 5
    before = cell.answered
    cell.ask(3)
    assert cell.answered == before + 3, "it has caught up, and the cell goes on"


def test_requests_in_progress_count_towards_the_backlog() -> None:
    """Many clients at once do not get past the bound at which intake refuses."""
    cell = Cell(f=2)
    cell.ask(3)
    cell.order_change(ServerLeft(2, False))
    cell.ask(3)
    sinks = [RecordingSink() for _ in range(2 * LAG.requests_max)]
    clients = [cell.open_client(0, sink) for sink in sinks]
    cell.stand_still(1)
    cell.ask(LAG.requests_max)
    for sink, client in zip(sinks, clients, strict=True):
        cell.cores[0].submit(sink, Submission(client, 1, b"append a x"), 0, bytes(16))
    cell.settle()
    cell.pass_time(5_000)
    outcomes = [outcome for sink in sinks for _, _, outcome, _ in sink.replies]
    assert set(outcomes) == {Outcome.ANSWERED, Outcome.UNAVAILABLE}
    assert len(outcomes) == len(sinks), "everybody has an answer"
    assert LAG.requests_max < cell.cores[0].parts.requests.kept_count <= 2 * LAG.requests_max


def test_the_cell_evicts_no_server_while_the_others_lack_domains() -> None:
    """T equal votes must be possible without it: a suspected passive replica is not relied on."""
    cell = Cell()
    cell.ask(3)
    cell.fresh_domain = lambda _domain: None
    cell.order_entry(Suspected(DomainId("s0.g2"), "late", cell.sequence))
    cell.stand_still(1)
    cell.ask(45)
    assert cell.leaving == []
    assert "domains needed for a vote would remain" in str(cell.told("server_lags")[0]["objection"])


@pytest.mark.parametrize("is_one_gone", [False, True])
def test_a_fenced_departure_does_not_prevent_an_eviction(is_one_gone: bool) -> None:
    """A server that certainly does not run casts no votes."""
    cell = Cell(f=2)
    if is_one_gone:
        cell.order_change(ServerLeft(2, True))
    cell.ask(3)
    cell.stand_still(1)
    cell.ask(60)
    assert set(cell.leaving) == {1}


def test_the_backlog_counters_return_to_zero() -> None:
    """The count and the bytes follow the records, however these are dropped."""
    cell = Cell()
    cell.ask(30, b"set a " + b"x" * 100)
    for core in cell.cores:
        complete = [record for record in core.parts.requests.records(1) if record.kept_bytes]
        assert core.parts.requests.kept_count == len(complete)
        assert core.parts.requests.kept_bytes == sum(record.kept_bytes for record in complete)
    cell.pass_time(5_000)
    assert [(core.parts.requests.kept_count, core.parts.requests.kept_bytes) for core in cell.cores] == [(0, 0), (0, 0)]
