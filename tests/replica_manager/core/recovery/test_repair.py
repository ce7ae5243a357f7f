"""The steps and timeouts of voting on a snapshot and loading it.

Source: SPARE §4.5; docs/internals/rules.md, L10.
"""

import pytest

from agreement.paxos.messages import ServerLeft
from exec_wrapper.protocol.wire import Ping, Pong, SetPart, SetState, StateSet
from replica_manager.core.cell.entries import (
    CellEntry,
    Convicted,
    DomainReady,
    OpenClient,
    RepairPoint,
    Stopped,
    Suspected,
)
from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.output import PartWanted
from replica_manager.core.recovery.repair import BACKOFF_MS_MIN
from replica_manager.core.transfer.filling import PARTS_IN_FLIGHT
from replica_manager.protocol.peer_messages import Part, StateDigests
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.recovery.repair_bench import (
    A0,
    A1,
    BAD,
    FRESH,
    GOOD,
    NEXT,
    P0,
    P1,
    SETTLE_MS,
    TIMEOUT_MS,
    Bench,
    disagree,
)


def test_parts_are_asked_for_when_the_whole_state_is_agreed_on_from_this_server_if_it_has_them() -> None:
    """Half a state cannot be taken back."""
    bench = Bench()
    point = bench.begin_point()
    bench.give(P1, GOOD)
    bench.give(A0, GOOD, count=1)
    assert bench.asked() == []
    bench.give(A0, GOOD)
    assert bench.output.parts_wanted == [PartWanted(point, A0, 0, None), PartWanted(point, A0, 1, None)]
    assert bench.output.frames == [(FRESH, SetState(point, 1))]
    assert bench.told() == ["filling_began", "repair_state_agreed"]


def test_digests_of_another_snapshot_position_are_ignored() -> None:
    bench = Bench()
    point = bench.begin_point()
    for donor in (A0, P1):
        bench.repair.on_state_digests(StateDigests(donor, point + 1, 0, [b"d" * 32], True, b""), bench.output)
    assert bench.asked() == []


def test_as_many_equal_states_as_the_threshold_are_needed() -> None:
    bench = Bench(2)
    point = bench.begin_point()
    assert bench.cell.state_point is not None
    first, second, third = bench.cell.state_point.donors
    bench.give(second, GOOD)
    bench.give(third, GOOD)
    ordered = bench.give(first, BAD)
    assert ordered == [RepairPoint([FRESH], 1, point)], "the threshold is three"
    assert bench.told() == ["repair_retried"]


def test_differing_snapshots_are_compared_with_those_of_all_domains() -> None:
    bench = Bench()
    point = bench.begin_point()
    bench.give(P1, GOOD)
    assert bench.give(A0, BAD) == [RepairPoint([FRESH], 1, point)]
    bench.order(RepairPoint([FRESH], 1, point))
    assert bench.cell.state_point is not None
    assert bench.cell.state_point.donors == (A0, A1, P1)
    bench.give(P1, GOOD)
    bench.give(A0, BAD)
    point = bench.cell.sequence
    assert bench.give(A1, GOOD) == [Convicted(A0, point, f"its state at {point} differs", point)]
    assert bench.asked() == [(A0, 0), (A1, 1)], "each part is checked for itself"


def test_another_domain_is_tried_when_three_attempts_have_brought_no_state() -> None:
    bench = Bench()
    bench.begin_point()
    for attempt in (1, 2):
        (entry,) = disagree(bench)
        assert isinstance(entry, RepairPoint)
        assert entry.attempt == attempt
        bench.order(entry)
    (entry,) = disagree(bench)
    assert isinstance(entry, Stopped)
    assert (entry.domain, entry.reason) == (
        FRESH,
        "repair failed: more snapshots differ than the cell tolerates",
    )
    bench.order(entry)
    # Two that differ are too few to tell; of three only one can be right.
    assert bench.told() == ["repair_retried", *["state_vote_exceeded", "repair_retried"] * 2]


def ask_everybody(bench: Bench) -> int:
    """Let the first attempt bring nothing, with the passive replica suspected instead of gone; return the second one's
    point.

    So four domains send their snapshots.
    """
    bench.order(Suspected(P0, "late", 0))
    bench.tick()
    bench.tick(SETTLE_MS)
    (fresh,) = bench.booted()
    (entry,) = bench.link(fresh)
    bench.order(entry)
    (entry,) = disagree(bench)
    bench.order(entry)
    bench.told()
    bench.cell.table.records[P0] = bench.cell.domains[P0]._replace(suspicion="")
    return bench.cell.open_point


def test_l10_no_donor_is_proven_faulty_before_all_have_sent_that_part() -> None:
    bench = Bench()
    point = ask_everybody(bench)
    for donor, parts in ((A0, GOOD), (P1, GOOD), (A1, BAD)):
        assert bench.give(donor, parts) == []
    assert bench.give(P0, GOOD, count=1) == []
    assert bench.give(P0, GOOD) == [Convicted(A1, point, f"its state at {point} differs", point)]


def test_l10_one_that_differs_is_proven_faulty_at_once_where_the_others_cannot_exceed_the_bound_any_more() -> None:
    """f = 2: one more may differ."""
    bench = Bench(2)
    bench.begin_point()
    (entry,) = disagree(bench)
    bench.order(entry)
    assert bench.cell.state_point is not None
    point = bench.cell.open_point
    first, second, third, liar, silent = bench.cell.state_point.donors
    assert bench.give(liar, BAD) == []
    assert bench.give(first, GOOD) == []
    assert bench.give(second, GOOD) == []
    convicted = Convicted(liar, point, f"its state at {point} differs", point)
    assert bench.give(third, GOOD) == [convicted]
    assert bench.give(silent, BAD)[0] == convicted
    assert "state_vote_exceeded" not in bench.told()


def test_l10_more_that_differ_than_the_bound_are_not_blamed_and_the_fresh_domain_is_abandoned() -> None:
    """It is filled already with what the faster ones gave."""
    bench = Bench()
    point = ask_everybody(bench)
    for donor, parts in ((A0, GOOD), (P1, GOOD)):
        assert bench.give(donor, parts) == []
    assert bench.give(A1, BAD) == []
    ordered = bench.give(P0, BAD)
    assert [type(entry) for entry in ordered] == [Stopped]
    assert "more snapshots differ than the cell tolerates" in str(ordered[0])
    data = {"point": point, "domains": [P0, A1], "others": [A0, P1]}
    assert data in [event.data for event in bench.output.events if event.kind == "state_vote_exceeded"]
    assert bench.give(P0, BAD) == []
    bench.repair.on_suspected(P0, bench.output)
    assert bench.ordered() == [], "once"


def test_l10_one_that_was_proven_faulty_counts_among_those_that_differ() -> None:
    """In a later part another one differs: two are more than one fault."""
    bench = Bench()
    point = ask_everybody(bench)
    for donor in (A0, P1, P0):
        assert bench.give(donor, GOOD, count=1) == []
    (convicted,) = bench.give(A1, [b"other"], count=1)
    bench.order(convicted)
    assert bench.ordered() == []
    assert bench.give(A0, GOOD) == []
    assert bench.give(P1, GOOD) == []
    assert [type(entry) for entry in bench.give(P0, BAD)] == [Stopped]
    data = {"point": point, "domains": [P0, A1], "others": [A0, P1]}
    assert data in [event.data for event in bench.output.events if event.kind == "state_vote_exceeded"]


def test_l10_a_proof_is_proposed_once_whatever_happens_to_other_domains() -> None:
    """A role change or the suspicion of a silent donor adds no evidence."""
    bench = Bench()
    point = ask_everybody(bench)
    for donor, parts in ((A0, GOOD), (P1, GOOD), (P0, GOOD)):
        bench.give(donor, parts)
    assert bench.give(A1, BAD) == [Convicted(A1, point, f"its state at {point} differs", point)]
    bench.repair.on_role_changed(P0, Role.ACTIVE, bench.output)
    bench.repair.on_role_changed(NEXT, Role.RETIRED, bench.output)
    bench.repair.on_suspected(FRESH, bench.output)
    assert bench.ordered() == []


def test_l10_a_repair_waits_for_an_open_dissent_and_suspects_silent_donors() -> None:
    bench = Bench()
    point = ask_everybody(bench)
    for donor, parts in ((A0, GOOD), (P1, GOOD), (A1, BAD)):
        bench.give(donor, parts)
    bench.put_in()
    bench.sync()
    assert bench.tick() == []
    suspected = Suspected(P0, "it did not send its snapshot in time", point)
    assert bench.tick(TIMEOUT_MS) == [suspected]
    bench.order(suspected)
    assert bench.ordered() == [Convicted(A1, point, f"its state at {point} differs", point + 1)]
    assert bench.tick() == [DomainReady(FRESH, point, point + 1)]


def test_a_donor_that_is_retired_is_not_waited_for() -> None:
    bench = Bench()
    bench.begin_point()
    bench.give(A0, GOOD)
    bench.order(Stopped(P1, "killed", 0, 0))
    (entry,) = bench.ordered()
    assert isinstance(entry, RepairPoint)
    assert entry.attempt == 1
    assert bench.told() == ["repair_retried"]


def test_a_donor_whose_server_leaves_takes_back_nothing_of_a_state_that_was_agreed_on() -> None:
    """Only the local active domain and the loaded one are left. Without the latter, the cell could never answer."""
    bench = Bench()
    point = bench.begin_point()
    bench.agree()
    bench.order(ServerLeft(1, False))
    assert bench.ordered() == []
    bench.put_in()
    bench.sync()
    assert bench.tick() == [DomainReady(FRESH, point, point + 1)]
    bench.order(DomainReady(FRESH, point, point + 1))
    left = [record.domain for record in bench.cell.domains.values() if bench.cell.is_present(record.domain)]
    assert left == [A0, FRESH]


def test_the_retirement_of_a_domain_that_is_no_donor_changes_nothing() -> None:
    bench = Bench()
    bench.begin_point()
    bench.order(Stopped(A1, "killed", 0, 0))
    assert bench.ordered() == []


def test_parts_go_in_as_they_come_and_the_end_is_told_when_it_is_durable() -> None:
    bench = Bench()
    point = bench.begin_point()
    bench.agree()
    bench.output.frames.clear()
    bench.part(A0, 0, GOOD[0])
    assert bench.output.frames == [(FRESH, SetPart(0, False, GOOD[0])), (FRESH, Ping(0))]
    bench.part(A0, 1, GOOD[1])
    assert bench.output.frames[2:] == [(FRESH, SetPart(1, True, GOOD[1]))]
    bench.repair.on_frame(FRESH, Pong(0), bench.output)
    assert not bench.feeds[FRESH].is_filled
    bench.repair.on_frame(FRESH, StateSet(point), bench.output)
    assert bench.feeds[FRESH].is_filled
    assert bench.ordered() == [], "before it is on the disk, it could not come back after a loss of power"
    assert bench.tick() == []
    bench.sync()
    assert bench.tick() == [DomainReady(FRESH, point, point)]
    assert bench.tick(5 * TIMEOUT_MS) == [], "ordered once"
    bench.order(DomainReady(FRESH, point, point))
    assert bench.told()[-1] == "repaired"
    assert bench.repair.fresh is None
    assert bench.cell.domains[FRESH].role is Role.PASSIVE
    assert bench.tick() == []


def test_how_far_the_fresh_domain_is_filled_can_be_asked() -> None:
    bench = Bench()
    assert bench.repair.filling is None
    bench.begin_point()
    assert bench.repair.filling is None
    bench.agree()
    bench.part(A0, 0, GOOD[0])
    bench.repair.on_frame(FRESH, Pong(0), bench.output)
    assert bench.repair.filling is not None
    assert bench.repair.filling.progress == (1, 2)


def test_a_filled_domain_on_a_former_image_is_abandoned() -> None:
    """The image was settled while its point was on its way; a passive replica of the former one would stay for ever."""
    bench = Bench()
    bench.begin_point()
    bench.cell.roll_outs.settled[0] = "image-2"
    bench.fill()
    bench.sync()
    (entry,) = bench.tick()
    assert isinstance(entry, Stopped)
    assert entry.domain == FRESH
    bench.order(entry)
    bench.tick()
    bench.tick(SETTLE_MS)
    assert bench.booted() == [NEXT]


def test_a_domain_is_not_ready_before_every_earlier_request_is_stable() -> None:
    """The fresh domain can vote on none of them."""
    bench = Bench()
    fresh = bench.boot()
    bench.order(OpenClient(bytes(16), 0), is_stable=False)
    (entry,) = bench.link(fresh)
    bench.order(entry, is_stable=False)
    point = bench.cell.sequence
    assert bench.buffer.prefix < point - 1
    bench.fill()
    bench.sync()
    assert bench.tick(5 * TIMEOUT_MS) == []
    bench.buffer.take_in(bench.buffer.prefix + 1, b"")
    assert bench.buffer.prefix == point - 1
    assert bench.tick() == [DomainReady(fresh, point, point)]


def test_a_part_that_is_not_the_agreed_one_is_read_from_another_copy() -> None:
    """The disk that kept it is to blame."""
    bench = Bench()
    bench.begin_point()
    bench.agree()
    assert bench.asked() == [(A0, 0), (A0, 1)]
    bench.told()
    assert bench.part(A0, 0, b"damaged") == []
    assert bench.told() == ["state_part_damaged"]
    assert bench.asked() == [(P1, 0)]
    bench.part(A0, 0, GOOD[0])
    assert bench.output.frames[1:] == [], "what an earlier copy still gives is not looked at"
    bench.part(P1, 0, GOOD[0])
    assert len(bench.output.frames) == 3


def test_when_every_copy_was_damaged_more_than_once_another_domain_is_tried() -> None:
    bench = Bench()
    bench.begin_point()
    bench.agree()
    ordered: list[CellEntry] = []
    for attempt in range(5):
        assert ordered == []
        ordered = bench.part((A0, P1)[attempt % 2], 0, b"damaged")
    assert [type(entry) for entry in ordered] == [Stopped]
    assert "no copy of the agreed snapshot can be read" in str(ordered[0])


def test_a_further_part_is_asked_for_when_the_fresh_domain_has_taken_one_in() -> None:
    bench = Bench()
    bench.begin_point()
    parts = [b"part %d" % index for index in range(PARTS_IN_FLIGHT + 1)]
    for donor in (A0, P1):
        bench.give(donor, parts)
    assert len(bench.asked()) == PARTS_IN_FLIGHT
    bench.part(A0, 0, parts[0])
    assert bench.asked() == []
    bench.repair.on_frame(FRESH, Pong(0), bench.output)
    assert bench.asked() == [(A0, PARTS_IN_FLIGHT)]


def test_an_unrequested_part_is_ignored() -> None:
    bench = Bench()
    point = bench.begin_point()
    bench.repair.on_part(Part(point, A0, 0, GOOD[0]), bench.output)
    bench.agree()
    bench.output.frames.clear()
    bench.repair.on_part(Part(point + 1, A0, 0, GOOD[0]), bench.output)
    bench.repair.on_part(Part(point, P1, 0, GOOD[0]), bench.output)
    bench.repair.on_part(Part(point, A0, 2, GOOD[0]), bench.output)
    assert bench.output.frames == []


def test_an_unrequested_acknowledgement_is_misuse() -> None:
    bench = Bench()
    with pytest.raises(FeedMisuse, match="sent Pong without being asked"):
        bench.repair.on_frame(A0, Pong(0), bench.output)
    point = bench.begin_point()
    with pytest.raises(FeedMisuse, match="without being asked"):
        bench.repair.on_frame(FRESH, Pong(0), bench.output)
    bench.agree()
    with pytest.raises(FeedMisuse, match="without being asked"):
        bench.repair.on_frame(A0, Pong(0), bench.output)
    with pytest.raises(FeedMisuse, match="out of order"):
        bench.repair.on_frame(FRESH, Pong(0), bench.output)
    with pytest.raises(FeedMisuse, match="out of order"):
        bench.repair.on_frame(FRESH, StateSet(point), bench.output)
    bench.part(A0, 0, GOOD[0])
    bench.repair.on_frame(FRESH, Pong(0), bench.output)


def test_donors_that_give_nothing_are_suspected_and_all_are_asked() -> None:
    bench = Bench()
    point = bench.begin_point()
    bench.give(A0, GOOD)
    assert bench.tick() == []
    assert bench.tick(TIMEOUT_MS - 1) == []
    assert bench.tick(1) == [
        Suspected(P1, "it did not send its snapshot in time", point),
        RepairPoint([FRESH], 1, point),
    ]
    assert bench.told() == ["repair_retried"]


def test_a_donor_that_is_gone_is_not_suspected() -> None:
    bench = Bench()
    point = bench.begin_point()
    bench.cell.table.change(bench.cell.domains[P1], Role.RETIRED, "killed", point)
    bench.tick()
    assert bench.tick(TIMEOUT_MS) == [
        Suspected(A0, "it did not send its snapshot in time", point),
        RepairPoint([FRESH], 1, point),
    ]


def test_each_part_counts_as_progress() -> None:
    bench = Bench()
    bench.begin_point()
    bench.tick()
    bench.give(A0, GOOD, count=1)
    assert bench.tick(TIMEOUT_MS) == []
    assert bench.tick(TIMEOUT_MS - 1) == []
    assert len(bench.tick(1)) == 3


def test_a_repair_does_not_time_out_while_an_earlier_request_is_open() -> None:
    """No passive replica can reach the snapshot position yet."""
    bench = Bench()
    fresh = bench.boot()
    bench.order(OpenClient(bytes(16), 0), is_stable=False)
    (entry,) = bench.link(fresh)
    bench.order(entry, is_stable=False)
    assert bench.tick() == []
    assert bench.tick(10 * TIMEOUT_MS) == []
    bench.buffer.take_in(bench.cell.sequence - 1, b"")
    assert bench.tick() == []
    assert bench.tick(TIMEOUT_MS - 1) == []
    assert len(bench.tick(1)) == 3


def test_parts_that_do_not_come_are_asked_of_another_copy() -> None:
    bench = Bench()
    bench.begin_point()
    bench.agree()
    assert bench.asked() == [(A0, 0), (A0, 1)]
    bench.tick()
    assert bench.tick(TIMEOUT_MS) == []
    assert bench.asked() == [(P1, 0), (P1, 1)]
    bench.tick(1)
    assert bench.asked() == [], "that one has its time, too"
    bench.part(P1, 0, GOOD[0])
    bench.tick()
    assert bench.tick(TIMEOUT_MS) == []
    assert bench.asked() == [(A0, 1)]


def test_copies_that_never_come_are_abandoned_with_the_fresh_domain() -> None:
    bench = Bench()
    bench.begin_point()
    bench.agree()
    bench.tick()
    ordered: list[CellEntry] = []
    rounds = 0
    while not ordered:
        ordered = bench.tick(TIMEOUT_MS)
        rounds += 1
    assert rounds == 6
    assert [type(entry) for entry in ordered] == [Stopped]
    assert "no copy of the agreed snapshot can be read" in str(ordered[0])


def test_a_fresh_domain_that_takes_nothing_in_is_abandoned() -> None:
    """A part of a state is in it."""
    bench = Bench()
    bench.begin_point()
    bench.agree()
    for index, data in enumerate(GOOD):
        bench.part(A0, index, data)
    bench.tick()
    assert bench.tick(TIMEOUT_MS - 1) == []
    ordered = bench.tick(1)
    assert [type(entry) for entry in ordered] == [Stopped]
    assert "timed out loading the snapshot" in str(ordered[0])
    bench.order(ordered[0])
    assert bench.repair.fresh is None
    assert bench.told()[-1] == "repair_retried", "nothing was repaired"
    bench.tick(BACKOFF_MS_MIN - 1)
    assert bench.booted() == []
    bench.tick(1)
    assert bench.booted() == [NEXT]


def test_a_fresh_domain_that_loads_too_slowly_is_retired() -> None:
    """One part just within each timeout would block every other repair for days."""
    bench = Bench()
    bench.begin_point()
    fresh, state = bench.repair.fresh, [b"%d" % index for index in range(100)]
    assert fresh is not None
    bench.tick(100)
    for donor in (A0, P1):
        bench.give(donor, state)
    bench.tick(1)
    ordered, taken = list[CellEntry](), 0
    while not ordered:
        for is_taken in (False, True):
            if is_taken:
                bench.repair.on_frame(fresh, Pong(taken), bench.output)
            for giver, wanted in bench.asked():
                bench.part(giver, wanted, state[wanted])
        ordered, taken = bench.tick(TIMEOUT_MS - 1), taken + 1
    assert isinstance(ordered[0], Stopped)
    assert "timed out loading the snapshot" in ordered[0].reason
    assert taken < 10


def test_the_end_of_a_domain_that_was_abandoned_is_ordered_again_and_nothing_more_goes_in() -> None:
    """The message may be lost, and what was on its way comes all the same."""
    bench = Bench()
    bench.begin_point()
    bench.agree()
    bench.part(A0, 0, GOOD[0])
    bench.tick()
    for _ in range(6):
        given_up = bench.tick(TIMEOUT_MS)
    assert [type(entry) for entry in given_up] == [Stopped]
    bench.output.frames.clear()
    bench.part(A0, 1, GOOD[1])
    bench.part(P1, 1, GOOD[1])
    assert bench.output.frames == []
    bench.tick()
    assert bench.tick(TIMEOUT_MS - 1) == []
    assert bench.tick(1) == given_up


def test_for_a_domain_that_was_abandoned_no_further_part_is_asked_for() -> None:
    """It still says that it has consumed what it got."""
    bench = Bench()
    bench.begin_point()
    bench.agree()
    bench.part(A0, 0, GOOD[0])
    for attempt in range(5):
        given_up = bench.part((A0, P1)[attempt % 2], 1, b"damaged")
    assert [type(entry) for entry in given_up] == [Stopped]
    bench.asked()
    bench.repair.on_frame(FRESH, Pong(0), bench.output)
    assert bench.asked() == []


def test_the_image_of_a_domain_is_forgotten_when_it_stops() -> None:
    bench = Bench()
    bench.booting.images = {A0: "image-1", P0: "image-1"}
    bench.repair.on_role_changed(P0, Role.ACTIVE, bench.output)
    assert bench.booting.images == {A0: "image-1", P0: "image-1"}
    bench.repair.on_role_changed(P0, Role.RETIRED, bench.output)
    assert bench.booting.images == {A0: "image-1"}
    bench.repair.on_gone(A0, "killed", bench.now_ms, bench.output)
    assert bench.booting.images == {}


def test_a_repair_that_succeeds_forgets_former_failures() -> None:
    bench = Bench()
    bench.boot()
    bench.feeds.pop(FRESH).on_gone()
    bench.repair.on_gone(FRESH, "killed", bench.now_ms, bench.output)
    bench.tick(BACKOFF_MS_MIN)
    bench.tick(SETTLE_MS)
    (fresh,) = bench.booted()
    (entry,) = bench.link(fresh)
    bench.order(entry)
    bench.fill()
    bench.sync()
    (ready,) = bench.tick()
    bench.order(ready)
    bench.order(Stopped(fresh, "killed", 0, 0))
    bench.tick()
    bench.tick(SETTLE_MS)
    (third,) = bench.booted()
    bench.feeds.pop(third).on_gone()
    bench.repair.on_gone(third, "killed", bench.now_ms, bench.output)
    bench.tick(BACKOFF_MS_MIN)
    bench.tick(SETTLE_MS)
    assert len(bench.booted()) == 1


def test_three_disagreements_in_a_row_show_that_donors_are_lacking_until_a_snapshot_is_agreed() -> None:
    bench = Bench()
    bench.begin_point()
    for _ in range(3):
        assert not bench.repair.lacks_donors
        (entry,) = disagree(bench)
        bench.order(entry)
    assert bench.repair.lacks_donors
    bench.tick(60_000)
    (fresh,) = bench.booted()
    (entry,) = bench.link(fresh)
    bench.order(entry)
    bench.agree()
    assert not bench.repair.lacks_donors
    bench.order(Stopped(fresh, "killed", 0, 0))
    bench.tick(60_000)
    (entry,) = bench.link(*bench.booted())
    for _ in range(2):
        bench.order(entry)
        (entry,) = disagree(bench)
    assert not bench.repair.lacks_donors, "they are counted from zero"


def test_the_wait_for_an_earlier_request_does_not_extend_the_deadline_of_the_donors() -> None:
    """Once one snapshot is complete, further parts count as progress only for as long as that one took."""
    bench = Bench()
    fresh = bench.boot()
    bench.order(OpenClient(bytes(16), 0), is_stable=False)
    (entry,) = bench.link(fresh)
    bench.order(entry, is_stable=False)
    bench.tick(100 * TIMEOUT_MS)
    bench.settle()
    state = [b"0", b"1", b"2"]
    bench.give(A0, state)
    bench.tick(1)
    bench.tick(1)
    bench.give(P1, state, count=1)
    assert Suspected(P1, "it did not send its snapshot in time", bench.cell.sequence) in bench.tick(TIMEOUT_MS)
