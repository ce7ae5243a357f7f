"""M9: every wrong clock is named, no right one is, and an operator can release the service's time."""

import pytest

from agreement.changes import Entry
from agreement.identifiers import MemberId
from replica_manager.admin.events.reader import in_order_of_time
from replica_manager.core.cell.effects import ClientIssued, RequestAccepted
from replica_manager.core.cell.entries import CellEntry, ClockAccepted, OpenClient, Request, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.health.clocks import LOOKS_MIN, ClockWatch, Instant

S0, S1, W0 = MemberId.server(0), MemberId.server(1), MemberId.witness(0)
SECOND_US = 1_000_000
DAY_US = 86_400 * SECOND_US
EPOCH_US = 20_000 * DAY_US


class Hosts:
    """Two servers and a witness whose clocks are off by `offsets`."""

    def __init__(self, offsets: dict[MemberId, int] | None = None) -> None:
        self.offsets = {S0: 0, S1: 0, W0: 0} | (offsets or {})
        self.boot_us = self.service_us = 0
        self.watches = {one: ClockWatch(one, 1000, self.now(one).base_us) for one in (S0, S1)}
        self.events: list[str] = []

    def now(self, member: MemberId, later_us: int = 0) -> Instant:
        return Instant(self.boot_us + later_us, EPOCH_US + self.boot_us + later_us + self.offsets[member])

    def run(self, seconds: int = LOOKS_MIN + 3, delay_us: int = 1000) -> dict[MemberId, list[str]]:
        """Return what each server says afterwards, without the remedies."""
        for _ in range(seconds):
            self.boot_us += SECOND_US
            for own, other in ((S0, S1), (S1, S0)):
                watch, now = self.watches[own], self.now(own)
                self.events += [kind for kind, _ in watch.look(now, self.service_us)]
                self.watches[other].on_reading(own, watch.reading_for(other, now), self.now(other, delay_us))
                reply = watch.reading_for(W0, now).answered_at(self.now(W0, delay_us).wall_us)
                watch.on_reading(W0, reply, self.now(own, 2 * delay_us))
        return {own: [one.text.partition(";")[0] for one in watch.conditions] for own, watch in self.watches.items()}

    def step_all(self, step_us: int) -> None:
        self.offsets = {member: offset + step_us for member, offset in self.offsets.items()}


@pytest.mark.parametrize("delay_us", [0, 2 * SECOND_US, 60 * SECOND_US])
def test_slow_links_small_differences_and_a_leap_second_raise_nothing(delay_us: int) -> None:
    hosts = Hosts({S1: 900_000})
    hosts.run(delay_us=delay_us)
    hosts.step_all(-SECOND_US)
    hosts.run(delay_us=delay_us)
    assert hosts.events == []


@pytest.mark.parametrize(("offset_us", "words"), [(DAY_US, "24 h ahead of"), (-300 * SECOND_US, "5 min behind")])
def test_one_wrong_clock_is_named_by_everyone_until_it_is_corrected(offset_us: int, words: str) -> None:
    hosts = Hosts({S1: offset_us})
    text = f"the clock of server 1 is {words} that of server 0"
    assert hosts.run() == {S0: [text], S1: [text]}
    hosts.offsets[S1] = 0
    assert hosts.run() == {S0: [], S1: []}, "the step is a correction, because a steady clock agrees"
    assert hosts.events == ["clock_wrong"] * 2 + ["clock_right"] * 2


def test_the_clock_of_a_witness_is_compared_too() -> None:
    assert Hosts({W0: -3 * DAY_US}).run()[S1] == ["the clock of witness 0 is 3 days behind that of server 1"]


@pytest.mark.parametrize(("step_us", "way"), [(DAY_US, "forward"), (-DAY_US, "back")])
def test_a_jump_of_all_clocks_is_named_until_it_is_undone_or_accepted(step_us: int, way: str) -> None:
    hosts = Hosts()
    hosts.run()
    hosts.step_all(step_us)
    assert hosts.run(60)[S0] == [f"the clock of server 0 has jumped {way} by 24 h"]
    hosts.step_all(-step_us)
    assert hosts.run() == {S0: [], S1: []}
    hosts.step_all(step_us)
    hosts.run()
    hosts.watches[S0].accept(hosts.now(S0))
    assert hosts.run() == {S0: [], S1: []}


def test_a_service_time_that_stands_still_is_named_until_the_clocks_reach_it() -> None:
    hosts = Hosts()
    hosts.service_us = EPOCH_US + 36 * SECOND_US
    assert hosts.run()[S0] == ["the service's time stands still: it is 30 s ahead of the clock of server 0"]
    assert hosts.run(30) == {S0: [], S1: []}


@pytest.mark.parametrize(
    ("start_us", "expected"),
    [(0, [1_000, 9_000, 9_001, 1_300, 1_400]), (50, [50, 8_050, 8_051, 8_151, 8_251])],
)
def test_accepting_the_clocks_lets_the_service_time_advance_again(start_us: int, expected: list[int]) -> None:
    """Real time steps back; a time that began at `clock_start_us` continues. A repetition changes nothing."""
    state = CellState(1, 10, start_us)

    def order(entry: CellEntry) -> tuple[object, ...]:
        return apply(state, state.sequence + 1, Entry(0, 1, state.sequence + 1, encode_entry(entry)))

    (issued,) = order(OpenClient(bytes(16), 1))
    assert isinstance(issued, ClientIssued)
    assert order(ClockAccepted(500)) == ()
    steps = [1_000, 9_000, 1_100, ClockAccepted(1_200), 1_300, ClockAccepted(1_350), 1_400]
    entries = [
        Request(issued.client, n, one, bytes(16), b"") if isinstance(one, int) else one
        for n, one in enumerate(steps, 1)
    ]
    effects = [effect for entry in entries for effect in order(entry)]
    assert [one.timestamp_us for one in effects if isinstance(one, RequestAccepted)] == expected


@pytest.mark.parametrize("wrong_us", [1, 9_000])
def test_an_event_with_a_wrong_date_stays_between_its_neighbours(wrong_us: int) -> None:
    rows = [(0, 100), (0, wrong_us), (0, 300), (1, 50), (1, 400)]
    events = [{"server": server, "id": index, "at_us": at_us} for index, (server, at_us) in enumerate(rows)]
    assert [one["at_us"] for one in in_order_of_time(events, 500)] == [50, 100, wrong_us, 300, 400]
