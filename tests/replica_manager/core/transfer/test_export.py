"""The steps of an export on its own server, and their times.  Whole cells: `tests/scenarios/test_exports.py`."""

import pytest

from agreement.paxos.messages import Entry
from exec_wrapper.protocol.wire import Ping, Pong, SetPart, SetState, StateSet
from replica_manager.core.cell.effects import StateWanted
from replica_manager.core.cell.entries import (
    CellEntry,
    Convicted,
    OpenClient,
    PointClosed,
    RecoveryPoint,
    Suspected,
    decode_entry,
    encode_entry,
)
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import EXPORT
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.execution.feed import FeedSettings
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.output import CoreOutput, ExportFailed, PartWanted
from replica_manager.core.transfer.export import Export
from replica_manager.core.transfer.filling import PARTS_IN_FLIGHT
from replica_manager.core.transfer.settings import RepairSettings
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.peer_messages import Part, StateDigests
from replica_manager.protocol.roles import Role
from replica_manager.protocol.state_digest import part_digest

A0, P0, A1, P1 = (DomainId(name) for name in ("s0.g1", "s0.g2", "s1.g1", "s1.g2"))
FEED = FeedSettings(10, 10_000, 1000, 5_000, False)
TIMEOUT_MS, NOW_MS, TOKEN = 1_000, 10_000, 1
GOOD, BAD = [b"part 0", b"part 1"], [b"part 0", b"other"]


class Bench:
    """Server 0 of a cell with two."""

    def __init__(self) -> None:
        self.cell = CellState(1, 100)
        self.buffer = UpdateBuffer()
        self.export = Export(0, RepairSettings(True, TIMEOUT_MS, FEED), self.cell, self.buffer)
        self.output = CoreOutput()
        self.now_ms = NOW_MS

    def deliver(self, entry: CellEntry, *, is_stable: bool = True) -> None:
        sequence = self.cell.sequence + 1
        for effect in apply(self.cell, sequence, Entry(0, 1, sequence, encode_entry(entry))):
            if isinstance(effect, StateWanted):
                self.export.on_state_wanted(effect.point)
        while is_stable and self.buffer.prefix < sequence:
            self.buffer.take_in(self.buffer.prefix + 1, b"")

    def begin(self) -> int:
        """Begin, and have the point delivered; return it."""
        self.export.order(TOKEN, self.output)
        (entry,) = self.ordered()
        self.deliver(entry)
        return self.cell.open_point

    def tick(self, after_ms: int = 0) -> list[CellEntry]:
        self.now_ms += after_ms
        self.export.on_timer(self.now_ms, self.output)
        return self.ordered()

    def ordered(self) -> list[CellEntry]:
        found = [decode_entry(proposal) for proposal in self.output.proposals]
        self.output.proposals.clear()
        return found

    def written(self) -> list[object]:
        found: list[object] = list(self.output.export)
        self.output.export.clear()
        return found

    def asked(self) -> list[PartWanted]:
        found = list(self.output.parts_wanted)
        self.output.parts_wanted.clear()
        self.output.sends.clear()
        return found

    def give(
        self, domain: DomainId, parts: list[bytes], *, count: int | None = None, point: int = 0
    ) -> list[CellEntry]:
        at = point or self.cell.open_point
        digests = [part_digest(at, index, index == len(parts) - 1, data) for index, data in enumerate(parts)]
        taken = digests[:count]
        self.export.on_state_digests(StateDigests(domain, at, 0, taken, len(taken) == len(parts), b""), self.output)
        return self.ordered()

    def part(self, domain: DomainId, index: int, data: bytes, *, point: int = 0) -> list[CellEntry]:
        self.export.on_part(Part(point or self.cell.open_point, domain, index, data), self.output)
        return self.ordered()

    def attempts(self) -> list[int]:
        return [event.data["attempt"] for event in self.output.events if event.kind == "export_retried"]


def test_an_export_asks_for_its_point_and_is_under_way() -> None:
    bench = Bench()
    assert (bench.export.is_under_way, bench.export.point, bench.export.service_time_us) == (False, 0, 0)
    assert bench.export.filling is None
    bench.export.order(TOKEN, bench.output)
    assert (bench.export.is_under_way, bench.export.point) == (True, 0)
    assert bench.ordered() == [RecoveryPoint(EXPORT, 0, TOKEN, 0)]
    bench.deliver(OpenClient(bytes(16), 0))
    bench.cell.last_timestamp_us = 77
    bench.deliver(RecoveryPoint(EXPORT, 0, TOKEN, 0))
    assert (bench.export.point, bench.export.service_time_us) == (2, 77)


@pytest.mark.parametrize(
    ("token", "attempt", "kind"), [(TOKEN + 1, 0, EXPORT), (TOKEN, 1, EXPORT), (TOKEN, 0, "checkpoint")]
)
def test_another_snapshot_position_is_ignored(token: int, attempt: int, kind: str) -> None:
    bench = Bench()
    bench.export.order(TOKEN, bench.output)
    bench.deliver(RecoveryPoint(kind, 0, token, attempt))
    assert bench.export.point == 0


def test_parts_go_to_the_file_as_they_are_agreed_on_and_the_end_closes_the_point() -> None:
    bench = Bench()
    point = bench.begin()
    bench.give(P0, GOOD, count=1)
    assert bench.written() == []
    bench.give(P1, GOOD, count=1)
    assert bench.asked() == [PartWanted(point, P0, 0, None)]
    assert bench.written() == [SetState(point, 1)]
    bench.part(P0, 0, GOOD[0])
    assert bench.written() == [SetPart(0, False, GOOD[0]), Ping(0)]
    bench.export.on_frame(Pong(0), bench.output)
    bench.give(P0, GOOD)
    bench.give(P1, GOOD)
    assert bench.asked() == [PartWanted(point, P0, 1, None)]
    bench.part(P0, 1, GOOD[1])
    assert bench.written() == [SetPart(1, True, GOOD[1])]
    bench.export.on_frame(StateSet(point + 1), bench.output)
    assert bench.export.is_under_way
    bench.export.on_frame(StateSet(point), bench.output)
    assert not bench.export.is_under_way
    assert bench.ordered() == [PointClosed(point, [])]
    bench.export.on_frame(StateSet(point), bench.output)
    assert bench.ordered() == []


def test_a_further_part_is_asked_for_when_the_file_has_taken_one_in() -> None:
    bench = Bench()
    point = bench.begin()
    parts = [b"part %d" % index for index in range(PARTS_IN_FLIGHT + 1)]
    for donor in (P0, P1):
        bench.give(donor, parts)
    assert len(bench.asked()) == PARTS_IN_FLIGHT
    bench.part(P0, 0, parts[0])
    assert bench.asked() == []
    bench.export.on_frame(Pong(0), bench.output)
    assert bench.asked() == [PartWanted(point, P0, PARTS_IN_FLIGHT, None)]


def test_digests_and_parts_of_another_position_are_ignored() -> None:
    bench = Bench()
    point = bench.begin()
    for donor in (P0, P1):
        bench.give(donor, GOOD, point=point + 1)
    assert bench.asked() == []
    bench.part(P0, 0, GOOD[0])
    for donor in (P0, P1):
        bench.give(donor, GOOD)
    bench.written()
    bench.part(P0, 0, GOOD[0], point=point + 1)
    bench.part(P1, 0, GOOD[0])
    assert bench.written() == []


def disagree(bench: Bench) -> list[CellEntry]:
    """Every donor gives a state of its own; return what is ordered."""
    assert bench.cell.state_point is not None
    return [entry for donor in bench.cell.state_point.donors for entry in bench.give(donor, [donor.encode()])]


def test_states_that_differ_are_given_once_more_by_everybody_and_then_it_fails() -> None:
    bench = Bench()
    point = bench.begin()
    (entry,) = disagree(bench)
    assert entry == RecoveryPoint(EXPORT, point, TOKEN, 1)
    assert bench.attempts() == [1]
    assert bench.export.point == 0
    bench.deliver(entry)
    assert bench.cell.state_point is not None
    assert bench.cell.state_point.donors == (A0, P0, A1, P1)
    assert disagree(bench) == [PointClosed(bench.cell.open_point, [])]
    assert bench.written() == [ExportFailed("more snapshots differ than the cell tolerates")]
    assert not bench.export.is_under_way


def ask_everybody(bench: Bench) -> int:
    """Begin, and let the first attempt bring nothing; return the point of the second one."""
    bench.begin()
    (entry,) = disagree(bench)
    bench.deliver(entry)
    bench.output.events.clear()
    return bench.cell.open_point


def test_l10_while_it_is_open_whether_more_differ_the_file_gets_no_further_part() -> None:
    bench = Bench()
    point = ask_everybody(bench)
    for donor, parts in ((A0, GOOD), (P1, GOOD), (P0, BAD)):
        assert bench.give(donor, parts, count=1) == []
    assert bench.asked() == [PartWanted(point, A0, 0, None)]
    for donor, parts in ((P0, BAD), (A0, GOOD), (P1, GOOD)):
        assert bench.give(donor, parts) == []
    assert bench.asked() == []
    bench.give(A1, GOOD, count=1)
    assert bench.asked() == []
    assert bench.give(A1, GOOD) == [Convicted(P0, point, f"its state at {point} differs", point)]
    assert bench.asked() == [PartWanted(point, A0, 1, None)]


def test_l10_a_proof_of_a_fault_is_ordered_once_whatever_role_others_take() -> None:
    bench = Bench()
    point = ask_everybody(bench)
    for donor, parts in ((A0, GOOD), (P1, GOOD), (P0, BAD)):
        bench.give(donor, parts)
    assert bench.give(A1, GOOD) == [Convicted(P0, point, f"its state at {point} differs", point)]
    bench.export.on_role_changed(P1, Role.ACTIVE, bench.output)
    bench.export.on_role_changed(DomainId("s0.g3"), Role.RETIRED, bench.output)
    assert bench.ordered() == []


def test_l10_an_export_does_not_wait_for_a_suspected_donor() -> None:
    bench = Bench()
    point = ask_everybody(bench)
    for donor, parts in ((A0, GOOD), (P1, GOOD), (P0, BAD)):
        assert bench.give(donor, parts) == []
    bench.export.on_suspected(A1, bench.output)
    assert bench.ordered() == []
    bench.deliver(Suspected(A1, "late", point))
    bench.export.on_suspected(A1, bench.output)
    assert bench.ordered() == [Convicted(P0, point, f"its state at {point} differs", point + 1)]


def test_l10_an_export_whose_donor_stays_silent_while_another_one_differs_fails() -> None:
    bench = Bench()
    ask_everybody(bench)
    for donor, parts in ((A0, GOOD), (P1, GOOD), (P0, BAD)):
        bench.give(donor, parts)
    bench.tick()
    bench.tick(TIMEOUT_MS)
    assert ExportFailed("the donors' snapshots timed out") in bench.written()


def test_l10_too_many_differing_donors_are_reported_and_none_is_blamed() -> None:
    bench = Bench()
    point = ask_everybody(bench)
    for donor, parts in ((A0, GOOD), (P1, BAD), (P0, BAD)):
        assert bench.give(donor, parts) == []
    assert bench.give(A1, GOOD) == [PointClosed(point, [])]
    assert [(event.kind, event.data) for event in bench.output.events] == [
        ("state_vote_exceeded", {"point": point, "domains": [A0, A1], "others": [P0, P1]})
    ]


def test_role_changes_do_not_affect_a_server_without_an_export() -> None:
    bench = Bench()
    bench.export.on_suspected(A1, bench.output)
    bench.export.on_role_changed(A1, Role.RETIRED, bench.output)
    assert bench.ordered() == []


def test_a_donor_that_ends_gives_nothing_any_more() -> None:
    bench = Bench()
    bench.begin()
    bench.give(P0, GOOD)
    bench.export.on_role_changed(P1, Role.PASSIVE, bench.output)
    bench.export.on_role_changed(A1, Role.RETIRED, bench.output)
    assert bench.ordered() == []
    bench.cell.table.change(bench.cell.domains[P1], Role.RETIRED, "killed", 1)
    bench.export.on_role_changed(P1, Role.RETIRED, bench.output)
    assert bench.attempts() == [1]


def test_a_part_that_its_disk_has_changed_is_read_from_another_copy_until_all_were_tried() -> None:
    bench = Bench()
    bench.begin()
    for donor in (P0, P1):
        bench.give(donor, GOOD)
    ordered: list[CellEntry] = []
    attempts = 0
    while not ordered:
        ordered = bench.part((P0, P1)[attempts % 2], 0, b"damaged")
        attempts += 1
    assert attempts == 5
    assert [type(entry) for entry in ordered] == [RecoveryPoint]


# -- standstill ----------------------------------------------------------------------------------------------------


def test_a_point_that_is_not_ordered_in_time_fails_the_export() -> None:
    bench = Bench()
    bench.export.order(TOKEN, bench.output)
    bench.ordered()
    assert bench.tick() == []
    bench.tick(TIMEOUT_MS - 1)
    assert bench.export.is_under_way
    bench.tick(1)
    assert bench.written() == [ExportFailed("the request for a snapshot was not ordered in time")]
    assert not bench.export.is_under_way


def test_states_that_do_not_come_are_asked_of_all_domains() -> None:
    bench = Bench()
    bench.begin()
    bench.tick()
    bench.give(P0, GOOD, count=1)
    assert bench.tick(TIMEOUT_MS) == [], "a part has come"
    assert bench.tick(TIMEOUT_MS - 1) == []
    assert [type(entry) for entry in bench.tick(1)] == [RecoveryPoint]


def test_states_that_end_in_the_middle_are_asked_of_all_domains() -> None:
    """The file has taken in what there was."""
    bench = Bench()
    bench.begin()
    for donor in (P0, P1):
        bench.give(donor, GOOD, count=1)
    bench.part(P0, 0, GOOD[0])
    bench.export.on_frame(Pong(0), bench.output)
    bench.tick()
    assert [type(entry) for entry in bench.tick(TIMEOUT_MS)] == [RecoveryPoint]


def test_an_export_has_its_own_time_whatever_became_of_the_one_before() -> None:
    bench = Bench()
    bench.export.order(TOKEN, bench.output)
    bench.tick()
    bench.tick(TIMEOUT_MS)
    assert not bench.export.is_under_way
    bench.export.order(TOKEN + 1, bench.output)
    bench.tick(TIMEOUT_MS)
    assert bench.export.is_under_way


def test_an_export_does_not_time_out_while_an_earlier_request_is_open() -> None:
    bench = Bench()
    bench.deliver(OpenClient(bytes(16), 0), is_stable=False)
    bench.export.order(TOKEN, bench.output)
    (entry,) = bench.ordered()
    bench.deliver(entry, is_stable=False)
    bench.tick()
    assert bench.tick(5 * TIMEOUT_MS) == []
    bench.buffer.take_in(1, b"")
    assert bench.tick(TIMEOUT_MS - 1) == []
    assert len(bench.tick(1)) == 1


def test_a_file_that_takes_nothing_in_fails_the_export() -> None:
    bench = Bench()
    bench.begin()
    for donor in (P0, P1):
        bench.give(donor, GOOD)
    for index, data in enumerate(GOOD):
        bench.part(P0, index, data)
    bench.written()
    bench.tick()
    bench.tick(TIMEOUT_MS - 1)
    assert bench.written() == []
    bench.tick(1)
    assert bench.written() == [ExportFailed("writing the state file timed out")]


def test_a_lost_answer_is_asked_for_elsewhere_and_after_all_were_asked_everybody_gives_again() -> None:
    bench = Bench()
    point = bench.begin()
    for donor in (P0, P1):
        bench.give(donor, GOOD)
    assert bench.asked() == [PartWanted(point, P0, 0, None), PartWanted(point, P0, 1, None)]
    bench.tick()
    assert bench.tick(TIMEOUT_MS) == []
    bench.tick(1)
    assert bench.asked() == [], "the other copy is on another server"
    bench.part(P1, 0, GOOD[0])
    assert bench.written()[-2:] == [SetPart(0, False, GOOD[0]), Ping(0)]
    bench.tick()
    rounds, ordered = 1, bench.tick(TIMEOUT_MS)
    while not ordered:
        rounds, ordered = rounds + 1, bench.tick(TIMEOUT_MS)
    assert rounds == 5
    assert [type(entry) for entry in ordered] == [RecoveryPoint]


# -- given up ------------------------------------------------------------------------------------------------------


def test_an_aborted_export_ends() -> None:
    bench = Bench()
    point = bench.begin()
    bench.export.abort(TOKEN + 1, bench.output)
    assert bench.export.is_under_way
    bench.export.abort(TOKEN, bench.output)
    assert not bench.export.is_under_way
    assert bench.ordered() == [PointClosed(point, [])]


def test_a_preempted_export_names_the_cause() -> None:
    bench = Bench()
    bench.begin()
    bench.export.on_refused(TOKEN + 1, 9, bench.output)
    assert bench.export.is_under_way
    bench.export.on_refused(TOKEN, 9, bench.output)
    assert bench.written() == [
        ExportFailed("a checkpoint, repair or recovery at position 9 takes precedence", is_displaced=True)
    ]
    assert not bench.export.is_under_way


def test_an_unused_snapshot_position_is_closed_repeatedly_until_that_is_delivered() -> None:
    """An entry may be lost; else no checkpoint could be taken for ever."""
    bench = Bench()
    point = bench.begin()
    bench.tick()
    bench.export.abort(TOKEN, bench.output)
    assert bench.ordered() == [PointClosed(point, [])]
    assert bench.tick(TIMEOUT_MS - 1) == []
    assert bench.tick(1) == [PointClosed(point, [])]
    bench.deliver(PointClosed(point, []))
    assert bench.tick(TIMEOUT_MS) == []


def test_a_point_that_comes_when_its_export_was_abandoned_is_closed_at_once() -> None:
    bench = Bench()
    bench.export.order(TOKEN, bench.output)
    (entry,) = bench.ordered()
    bench.export.abort(TOKEN, bench.output)
    bench.deliver(entry)
    assert bench.tick() == [PointClosed(1, [])]


def test_a_second_unused_position_is_closed_without_waiting() -> None:
    bench = Bench()
    bench.begin()
    bench.export.abort(TOKEN, bench.output)
    bench.ordered()
    bench.deliver(RecoveryPoint(EXPORT, 1, TOKEN + 1, 0))
    assert bench.tick() == [PointClosed(2, [])]


def test_points_of_others_are_left_alone() -> None:
    bench = Bench()
    bench.deliver(RecoveryPoint("checkpoint", 0, TOKEN, 0))
    assert bench.tick() == []
    other = Bench()
    apply(other.cell, 1, Entry(1, 1, 1, encode_entry(RecoveryPoint(EXPORT, 0, TOKEN, 0))))
    assert other.tick() == []


def test_the_time_for_which_an_earlier_request_was_open_does_not_extend_the_deadline_of_a_slow_donor() -> None:
    bench, parts = Bench(), [b"part %d" % index for index in range(20)]
    bench.tick()
    bench.deliver(OpenClient(bytes(16), 0), is_stable=False)
    bench.export.order(TOKEN, bench.output)
    bench.deliver(*bench.ordered(), is_stable=False)
    bench.tick(50 * TIMEOUT_MS)
    bench.buffer.take_in(1, b"")
    bench.give(P0, parts)
    bench.tick(2 * TIMEOUT_MS)
    timeouts = []
    for count in range(1, 7):
        bench.give(P1, parts, count=count)
        bench.tick(TIMEOUT_MS // 2)
        assert bench.export.filling is not None
        timeouts.append(bench.export.filling.changes)
    assert timeouts == [0, 0, 0, 0, 0, 1], "it gets the time of the first donor again, and then one timeout"
