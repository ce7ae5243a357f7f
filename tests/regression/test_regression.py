"""A request costs what was recorded, and the comparison would notice a change."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from agreement.identifiers import MemberId
from agreement.storage import Write
from replica_manager.protocol.peer_messages import Votes
from tests.regression import counted_cell, process_cell, recorded
from tests.regression.comparison import complaint, differences
from tests.regression.figures import F_VALUES, belongs_to_process_cell, belongs_to_simulated, simulated
from tests.simulation.cell.server import SimulatedServer
from tests.tiers import long


def compare(measured: dict[str, float], belongs: Callable[[str], bool]) -> None:
    """Fail with what differs."""
    before = {name: value for name, value in recorded.read().items() if belongs(name)}
    found = differences(before, measured)
    assert not found, complaint(found)


@pytest.mark.slow
@pytest.mark.parametrize("f", F_VALUES)
@pytest.mark.long
def test_a_simulated_request_costs_what_was_recorded(f: int) -> None:
    """Messages, bytes, writes, refreshes, calls and memory per request; the same code gives the same figures."""
    compare(simulated(f), lambda name: belongs_to_simulated(name, f))


@pytest.mark.slow
def test_a_request_to_a_cell_of_processes_costs_what_was_recorded(tmp_path: Path) -> None:
    """Votes, syncs and bytes of log, by the servers' own counters."""
    compare(process_cell.counted(tmp_path), belongs_to_process_cell)


@pytest.mark.slow
@pytest.mark.long
def test_the_same_code_gives_the_same_counts() -> None:
    assert counted_cell.counted(1, seeds=(7,)) == counted_cell.counted(1, seeds=(7,))


# -- what is planted is found ------------------------------------------------------------------------------------


class SaysVotesTwice(SimulatedServer):
    """Every vote is sent again."""

    def post(self, member: MemberId, message: object) -> None:
        """Send."""
        super().post(member, message)
        if isinstance(message, Votes):
            super().post(member, message)


class SyncsOnceMore(SimulatedServer):
    """Every write is followed by an empty one."""

    def write(self, writes: Sequence[Write], on_written: Callable[[], None]) -> None:
        """Write."""
        super().write(writes, on_written)
        super().write((), lambda: None)


class LooksAround(SimulatedServer):
    """Asks its core for the time of the next timer in every pass, three times."""

    def after_pass(self) -> None:
        """Ask, and continue."""
        for _ in range(3):
            self.core.next_due_ms()
        super().after_pass()


def hoards(server: SimulatedServer) -> None:
    """Every entry that was delivered is kept forever."""
    hoard: list[Any] = []
    deliver = server.on_deliveries

    def keep(deliveries: Any) -> None:
        hoard.extend(deliveries)
        deliver(deliveries)

    server.on_deliveries = keep


def becomes(planted: type[SimulatedServer]) -> Callable[[SimulatedServer], None]:
    """Plant in a server itself."""

    def plant(server: SimulatedServer) -> None:
        server.__class__ = planted

    return plant


@pytest.mark.slow
@pytest.mark.parametrize(
    ("measure", "plant", "name"),
    [
        (counted_cell.counted, becomes(SaysVotesTwice), "messages.f1.Votes grew from 2 to 4 (+100.0%)"),
        long(counted_cell.counted, becomes(SaysVotesTwice), "bytes.f1.peers grew"),
        long(counted_cell.counted, becomes(SyncsOnceMore), "writes.f1.log grew"),
        long(counted_cell.calls, becomes(LooksAround), "calls.f1.replica_manager/core grew"),
        long(counted_cell.retained, hoards, "retained.f1.agreement grew"),
    ],
)
def test_a_planted_waste_is_found_and_named(measure: Any, plant: Callable[[SimulatedServer], None], name: str) -> None:
    """The seeds are those of the record, so nothing but the waste differs."""
    measured = measure(1, plant=plant)
    families = {figure.partition(".")[0] for figure in measured}
    before = {
        figure: value
        for figure, value in recorded.read().items()
        if belongs_to_simulated(figure, 1) and figure.partition(".")[0] in families
    }
    found = [str(difference) for difference in differences(before, measured)]
    assert any(line.startswith(name) for line in found), found
