"""Which live server is too far behind, and when the others can go on without it.

Source: docs/internals/rules.md, L12, S2.
"""

import pytest

from agreement.paxos.messages import ServerLeft
from replica_manager.core.cell.restarting import Restarting
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.execution.request_log import RequestLog
from replica_manager.core.membership.lag_monitor import LagMonitor, LagSettings
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import DomainId

REQUESTS_MAX, BYTES_MAX, TIMEOUT_MS, NOW_MS = 5, 100, 1_000, 50_000
SETTINGS = LagSettings(REQUESTS_MAX, BYTES_MAX, TIMEOUT_MS)


class Bench:
    """One server of a cell with three, which keeps more than it should for server 2."""

    def __init__(
        self, server: int = 0, kept: int = REQUESTS_MAX + 1, size: int = 0, settings: LagSettings = SETTINGS
    ) -> None:
        self.cell = CellState(2, 100)
        self.requests = RequestLog()
        self.requests.kept_count, self.requests.kept_bytes = kept, size
        for number, stable in ((0, 6), (1, 6), (2, 2)):
            self.cell.members[number].stable = stable
        self.lag_monitor = LagMonitor(server, settings, self.cell, self.requests)
        self.output = CoreOutput()

    def tick(self, now_ms: int, stable: int = 6) -> list[int]:
        """Run one tick, and return the servers to evict."""
        self.lag_monitor.on_timer(now_ms, stable, self.output)
        found = list(self.output.departures)
        self.output.departures.clear()
        return found

    def watch(self) -> list[int]:
        """Run two checks a timeout apart, and return the servers to evict."""
        return self.tick(NOW_MS) + self.tick(NOW_MS + TIMEOUT_MS)


def test_a_server_that_has_not_reached_an_old_stable_prefix_is_evicted() -> None:
    bench = Bench()
    assert bench.tick(NOW_MS) == []
    assert bench.tick(NOW_MS + TIMEOUT_MS - 1) == []
    assert bench.tick(NOW_MS + TIMEOUT_MS) == [2]
    (event,) = bench.output.events
    assert (event.kind, event.data["lagging"], event.data["stable"]) == ("server_lags", 2, 2)
    assert (event.data["kept_requests"], event.data["objection"]) == (REQUESTS_MAX + 1, "")


def test_no_server_lags_at_the_first_check() -> None:
    """Nothing is known yet of what was stable before."""
    bench = Bench()
    bench.cell.members[2].stable = 0
    assert bench.tick(NOW_MS) == []


@pytest.mark.parametrize(
    ("kept", "size", "is_too_much"),
    [
        (REQUESTS_MAX, 0, False),
        (REQUESTS_MAX + 1, 0, True),
        (1, BYTES_MAX, False),
        (1, BYTES_MAX + 1, True),
    ],
)
def test_no_server_is_evicted_while_the_kept_data_is_within_the_limits(kept: int, size: int, is_too_much: bool) -> None:
    assert bool(Bench(kept=kept, size=size).watch()) is is_too_much


def test_by_default_a_server_may_be_behind_by_thousands_of_requests_and_for_seconds() -> None:
    few = Bench(kept=10_000, size=100_000_000, settings=LagSettings())
    assert few.tick(NOW_MS) + few.tick(NOW_MS + 60_000) == []
    many = Bench(kept=100_000, settings=LagSettings())
    assert many.tick(NOW_MS) + many.tick(NOW_MS + 5_000) == []


def test_a_server_that_has_caught_up_does_not_lag() -> None:
    """However far it was behind a moment ago."""
    bench = Bench()
    bench.cell.members[2].stable = 6
    assert bench.watch() == []
    bench = Bench()
    bench.tick(NOW_MS, stable=3)
    bench.cell.members[2].stable = 3
    assert bench.tick(NOW_MS + TIMEOUT_MS) == []
    assert bench.tick(NOW_MS + 2 * TIMEOUT_MS) == [2]


def test_the_lowest_current_server_evicts_the_one_that_lags_most() -> None:
    assert Bench(server=1).watch() == []
    bench = Bench(server=1)
    bench.cell.members[0].stable = 1
    bench.cell.members[2].stable = 2
    bench.cell.threshold = 1
    bench.watch()
    assert [event.data["lagging"] for event in bench.output.events] == [0]


def test_a_server_does_not_take_itself_for_one_that_is_behind() -> None:
    bench = Bench()
    bench.cell.members[0].stable = 0
    assert bench.watch() == [2]


@pytest.mark.parametrize("why", ["unfenced", "restarting", "too few"])
def test_a_server_without_which_the_cell_could_not_go_on_stays(why: str) -> None:
    """S2: the higher threshold covers only one server that is still running."""
    bench = Bench()
    if why == "unfenced":
        apply(bench.cell, 1, ServerLeft(1, False))
    elif why == "restarting":
        bench.cell.restarting = Restarting(1, [])
    else:
        for domain in ("s0.g2", "s1.g2"):
            bench.cell.table.suspect(bench.cell.domains[DomainId(domain)], "late")
    assert bench.watch() == []
    (event,) = bench.output.events
    objection = {
        "unfenced": "another server has left without being fenced",
        "restarting": "the cell is restarting",
        "too few": "only 2 of the 3 domains needed for a vote would remain",
    }[why]
    assert event.data["objection"] == objection


def test_one_that_was_fenced_is_no_objection() -> None:
    bench = Bench()
    apply(bench.cell, 1, ServerLeft(1, True))
    bench.watch()
    assert [event.data["objection"] for event in bench.output.events] == [""]


def test_as_many_domains_as_the_threshold_are_enough() -> None:
    bench = Bench()
    bench.cell.table.suspect(bench.cell.domains[DomainId("s0.g2")], "late")
    assert bench.watch() == [2]
