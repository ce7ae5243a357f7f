"""When one server wants, enters and begins a view, and what it then sends (P5, P6, P7)."""

from typing import Any

import pytest
from msgspec.structs import replace

from agreement.errors import StorageError
from agreement.pbft import records
from agreement.pbft.messages import (
    EMPTY_BATCH,
    Certificate,
    Kind,
    LastVotes,
    NewView,
    Prepare,
    PrePrepare,
    Status,
    ViewChange,
)
from agreement.pbft.output import ViewBegan
from agreement.pbft.views import bindings
from tests.agreement.pbft.fake_signer import key_of, membership_of
from tests.agreement.pbft.lockstep import REBFT
from tests.agreement.pbft.solo import DIGEST, OTHER_DIGEST, Solo

EMPTY = EMPTY_BATCH.digest


def change(checkpoint: int | None, *prepared: tuple[int, int, bytes]) -> ViewChange:
    """Return an unsigned message with a certificate for each view, slot and digest."""
    stable = None if checkpoint is None else Certificate(0, checkpoint, DIGEST, ())
    return ViewChange(0, 9, 0, stable, tuple(Certificate(*one, ()) for one in prepared), b"")


@pytest.mark.parametrize(
    ("changes", "checkpoint", "bound"),
    [
        ([change(None)], None, {}),
        ([change(None, (0, 4, DIGEST))], None, {3: EMPTY, 4: DIGEST}),
        ([change(None, (0, 3, DIGEST)), change(None, (1, 3, OTHER_DIGEST))], None, {3: OTHER_DIGEST}),
        ([change(4), change(8), change(None)], 8, {}),
        ([change(None, (0, 4, DIGEST), (0, 6, DIGEST)), change(4)], 4, {5: EMPTY, 6: DIGEST}),
    ],
)
@pytest.mark.parametrize("order", [1, -1])
def test_slots_above_the_highest_checkpoint_are_bound_to_their_newest_certificate_in_any_order(
    changes: list[ViewChange], checkpoint: int | None, bound: dict[int, bytes], order: int
) -> None:
    highest, found = bindings(changes[::order], first_slot=3)
    assert (highest and highest.slot, found) == (checkpoint, bound)


def test_without_any_certificate_not_even_the_first_slot_is_bound() -> None:
    assert bindings([change(None)], first_slot=1) == (None, {})


# -- the timer -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("delivered", "stable", "expected_ms"), [(7, 0, 1000), (8, 0, None), (3, 4, None), (4, 4, 1000)]
)
def test_the_timer_pauses_while_the_window_is_full_or_the_server_is_behind_the_stable_checkpoint(
    delivered: int, stable: int, expected_ms: int | None
) -> None:
    solo = Solo()
    solo.learn(count=delivered)
    solo.stabilize(stable)
    solo.submit()
    solo.run(1200, 100)
    assert solo.asked_for_view_ms() == expected_ms


def test_the_timer_of_a_passive_server_pauses() -> None:
    solo = Solo(3, REBFT)
    solo.learn(solo.batch(passive=(3,)))
    solo.submit()
    solo.run(1200, 100)
    assert solo.asked_for_view_ms() is None


def test_at_a_full_window_the_timer_counts_the_ticks_in_which_a_slot_was_delivered() -> None:
    solo = Solo()
    solo.learn(count=7)
    solo.submit()
    solo.run(900, 100)
    solo.learn(count=1)
    solo.now_ms += 100
    solo.run(0)
    assert solo.asked_for_view_ms() == 1000


def test_the_wait_for_a_new_view_starts_on_entering_it_and_never_pauses() -> None:
    solo = Solo()
    solo.run(300, 100)
    solo.stabilize(4)
    solo.enter(1)
    solo.run(2100, 100)
    assert solo.asked_for_view_ms(2) == 2300


def test_the_timeout_doubles_up_to_64_times_the_first() -> None:
    solo, timeouts = Solo(), []
    for view in range(1, 9):
        solo.enter(view)
        timeouts.append(solo.context.timeout_ms // 1000)
    assert timeouts == [2, 4, 8, 16, 32, 64, 64, 64]


@pytest.mark.parametrize(("has_expired", "expected"), [(False, [2000, 1000, 1000]), (True, [4000, 2000, 1000])])
def test_the_timeout_halves_at_each_checkpoint_unless_the_timer_has_expired_since_the_previous_one(
    has_expired: bool, expected: list[int]
) -> None:
    solo, timeouts = Solo(), []
    solo.submit()
    solo.run(1000 if has_expired else 900, 100)
    solo.enter(1)
    solo.begin(3)
    for slot in (4, 8, 12):
        solo.stabilize(slot)
        timeouts.append(solo.context.timeout_ms)
    assert timeouts == expected


def test_a_server_that_cannot_vote_asks_for_no_view() -> None:
    solo = Solo()
    solo.signer.bar(key_of(2))
    solo.submit()
    solo.run(1200, 100)
    assert solo.asked_for_view_ms() is None


def test_a_wish_for_a_view_is_announced_at_once_and_then_only_in_the_regular_heartbeats() -> None:
    solo = Solo()
    solo.run(50, 50)
    solo.submit()
    solo.run(1150, 50)
    assert solo.times(Status, to=0)[-4:] == [1000, 1050, 1100, 1200]


# -- wanting and entering ------------------------------------------------------------------------------------------


def test_a_server_whose_own_wish_completes_the_quorum_enters_the_view_at_once() -> None:
    solo = Solo(2, membership_of([3, 1, 3]))
    solo.hear(0, wanted_view=1)
    solo.submit()
    solo.run(1000, 100)
    assert solo.times(ViewChange) == [1000]


@pytest.mark.parametrize(
    ("wishes", "wanted", "entered"),
    [
        ({0: 9}, 0, 0),
        ({0: 9, 1: 5}, 0, 0),
        ({0: 9, 1: 5, 3: 3}, 3, 0),
        ({0: 9, 1: 5, 3: 3, 4: 1}, 3, 1),
        ({4: 1, 0: 9, 1: 5, 3: 3}, 3, 1),
        ({0: 9, 1: 5, 3: 4, 4: 4}, 4, 4),
    ],
)
def test_a_server_wants_the_highest_view_of_f_plus_1_peers_and_enters_the_highest_of_a_quorum(
    wishes: dict[int, int], wanted: int, entered: int
) -> None:
    solo = Solo(2, membership_of([1] * 7, f=2))
    for peer, view in wishes.items():
        solo.hear(peer, wanted_view=view)
    assert (solo.context.wanted_view, solo.context.view) == (wanted, entered)


def test_a_server_that_finds_quorums_for_several_views_enters_only_the_highest() -> None:
    solo = Solo()
    solo.restart(is_answered=False)
    solo.hear(0, wanted_view=1)
    solo.hear(1, wanted_view=3)
    solo.receive([0, 1, 3], LastVotes(0))
    solo.hear(3, wanted_view=3)
    assert [one.view for one in solo.messages(ViewChange)] == [3]


def test_wishes_of_another_epoch_do_not_count() -> None:
    solo = Solo()
    solo.hear([0, 1, 3], wanted_view=1, epoch=1)
    assert solo.context.wanted_view == 0


def test_a_view_that_was_entered_through_its_new_view_is_wanted_and_survives_a_restart() -> None:
    solo = Solo()
    solo.begin(3)
    solo.restart()
    assert solo.context.status == Status(0, 3, True, 3, 0, 0, 0)


def test_a_view_change_goes_to_the_new_leader_with_the_checkpoint_and_the_prepared_certificates_above_it() -> None:
    solo = Solo()
    for slot in (1, 5, 7):
        solo.votes(Prepare, [0, 1, 3], DIGEST, slot)
    solo.propose(slot=6)
    solo.stabilize(4)
    prepared, checkpoint = [solo.certificate(Kind.PREPARE, slot) for slot in (5, 7)], solo.context.stable
    solo.enter(1)
    assert solo.receivers(ViewChange) == [1]
    assert solo.messages(ViewChange) == [solo.view_change(2, 1, *prepared, checkpoint=checkpoint)]


def test_a_view_change_without_a_checkpoint_reports_from_the_first_slot_on() -> None:
    solo = Solo()
    solo.votes(Prepare, [0, 1, 3], DIGEST)
    solo.enter(1)
    assert solo.messages(ViewChange) == [solo.view_change(2, 1, solo.certificate(Kind.PREPARE, 1, view=0))]


@pytest.mark.parametrize("view", [1, 2])
def test_a_server_that_cannot_vote_follows_into_a_view_but_neither_reports_nor_leads(view: int) -> None:
    solo = Solo()
    solo.signer.bar(key_of(2))
    solo.enter(view)
    for peer in (0, 1, 3):
        solo.receive(peer, solo.view_change(peer, view))
    assert (solo.context.view, solo.messages((ViewChange, NewView))) == (view, [])


# -- leading -------------------------------------------------------------------------------------------------------


def test_a_leader_begins_its_view_on_entering_it_with_just_a_quorum_of_the_messages_that_came_early() -> None:
    solo = Solo()
    for peer in (0, 1, 3):
        solo.receive(peer, solo.view_change(peer, 2))
    solo.enter(2)
    assert (solo.receivers(NewView), solo.receivers(ViewChange)) == ([0, 1, 3], [])
    assert len(solo.messages(NewView)[0].changes) == 3
    assert solo.reported(ViewBegan) == [ViewBegan(2, 2)]


def test_a_restarted_leader_that_is_a_quorum_by_itself_begins_the_view_that_it_had_entered() -> None:
    solo = Solo(1, membership_of([1, 3], f=0))
    position = records.Position(records.FORMAT, solo.first.cell_id, 1, 1, 1, None)
    solo.storage.write([records.put(records.POSITION, 0, position)])
    solo.restart()
    solo.run(0)
    assert solo.receivers(NewView) == [0]


@pytest.mark.parametrize(
    ("views", "is_begun"),
    [([2], True), ([2, 6], False), ([6, 2], False), ([3, 2], True), ([2, 3], True), ([1], False)],
)
def test_a_leader_keeps_the_message_of_each_peer_for_the_highest_view_that_it_would_lead(
    views: list[int], is_begun: bool
) -> None:
    solo = Solo()
    solo.enter(2)
    for view in views:
        solo.receive(0, solo.view_change(0, view))
    solo.receive(1, solo.view_change(1, 2))
    assert (solo.context.has_begun, solo.blamed) == (is_begun, [])


def test_a_server_that_is_a_quorum_by_itself_does_not_begin_the_view_of_another_leader() -> None:
    solo = Solo(1, membership_of([1, 3], f=0))
    solo.enter(2)
    assert (solo.context.view, solo.context.has_begun) == (2, False)


def test_a_view_change_counts_only_from_its_author_and_only_the_first_for_a_view() -> None:
    solo = Solo()
    solo.enter(2)
    first = solo.view_change(0, 2)
    solo.receive(0, first)
    solo.receive(0, solo.view_change(0, 2, solo.certificate(Kind.PREPARE, 1, view=0)))
    solo.receive(3, solo.view_change(1, 2))
    assert not solo.context.has_begun
    solo.receive(1, solo.view_change(1, 2))
    assert first in solo.messages(NewView)[0].changes


def test_an_invalid_view_change_is_verified_only_when_it_would_complete_a_quorum_and_is_reported_once() -> None:
    solo = Solo()
    solo.enter(2)
    solo.receive(0, replace(solo.view_change(0, 2), signature=b"bad"))
    assert solo.blamed == []
    solo.receive(1, solo.view_change(1, 2))
    assert not solo.context.has_begun
    solo.receive(3, solo.view_change(3, 2))
    assert (solo.context.has_begun, solo.blamed) == (True, [0])


# -- beginning -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("checkpoint", "slot", "is_valid"),
    [
        (None, 3, False),
        (None, 4, True),
        (None, 11, True),
        (None, 12, False),
        (7, 7, False),
        (7, 8, True),
        (7, 15, True),
        (7, 16, False),
    ],
)
def test_a_prepared_certificate_must_lie_in_the_window_above_the_checkpoint_or_the_start_of_the_epoch(
    checkpoint: int | None, slot: int, is_valid: bool
) -> None:
    solo = Solo()
    solo.hand_over(3)
    stable = None if checkpoint is None else solo.certificate(Kind.CHECKPOINT, checkpoint)
    prepared = solo.certificate(Kind.PREPARE, slot)
    solo.receive(0, solo.new_view(1, [solo.view_change(peer, 1, prepared, checkpoint=stable) for peer in (0, 1, 3)]))
    assert (solo.context.view, solo.blamed) == ((1, []) if is_valid else (0, [0]))


def test_a_new_view_that_repeats_a_server_is_invalid_even_with_a_quorum() -> None:
    solo = Solo()
    solo.receive(0, solo.new_view(1, [solo.view_change(peer, 1) for peer in (0, 1, 3, 3)]))
    assert (solo.context.view, solo.blamed) == (0, [0])


def test_the_new_view_of_an_earlier_view_is_ignored() -> None:
    solo = Solo()
    solo.enter(3)
    solo.receive(1, solo.new_view(1, [solo.view_change(peer, 1) for peer in (0, 1, 3)]))
    assert (solo.context.view, solo.context.has_begun, solo.blamed) == (3, False, [])


def test_a_backup_does_not_pass_on_a_new_view_unasked() -> None:
    solo = Solo()
    solo.begin(1)
    assert solo.messages(NewView) == []


@pytest.mark.parametrize(("checkpoint", "prepared", "expected"), [(None, None, 4), (7, None, 8), (7, 9, 10)])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_new_leader_proposes_for_the_first_slot_that_is_neither_stable_nor_bound(
    checkpoint: int | None, prepared: int | None, expected: int, is_restarted: bool
) -> None:
    solo = Solo()
    solo.hand_over(3)
    stable = None if checkpoint is None else solo.certificate(Kind.CHECKPOINT, checkpoint)
    solo.begin(2, *[solo.certificate(Kind.PREPARE, prepared)] if prepared else [], checkpoint=stable)
    if is_restarted:
        solo.restart()
    solo.submit()
    assert [one.slot for one in solo.messages(PrePrepare, to=0)] == [expected]


def test_a_restarted_leader_repeats_only_its_vote_for_a_bound_slot_and_no_proposal() -> None:
    solo = Solo()
    solo.begin(2, solo.certificate(Kind.PREPARE, 1, solo.propose().digest))
    solo.restart()
    solo.sent.clear()
    solo.prompt(3, 100)
    assert [type(one) for one in solo.messages((Prepare, PrePrepare))] == [Prepare]


def test_a_stored_new_view_without_the_signature_of_its_leader_is_refused() -> None:
    solo = Solo()
    solo.storage.write([records.put(records.NEW_VIEW, 0, replace(solo.new_view(1, []), signature=b"bad"))])
    with pytest.raises(StorageError, match="NewView"):
        solo.restart()


# -- repetition ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_peer_that_lacks_the_new_view_gets_it_with_pauses_that_double_up_to_the_timeout(is_restarted: bool) -> None:
    solo = Solo()
    solo.begin(1)
    solo.stabilize(4)
    if is_restarted:
        solo.restart()
    solo.prompt(3, 3700, has_begun=False, stable_slot=4)
    assert solo.times(NewView) == [100, 200, 400, 800, 1600, 2600, 3600]


def test_a_peer_gets_the_message_of_a_later_view_without_waiting_for_the_pause_of_an_earlier_one() -> None:
    solo = Solo()
    solo.begin(1)
    solo.prompt(3, 800, view=0)
    solo.begin(5)
    solo.sent.clear()
    solo.prompt(3, 100, view=0)
    assert [one.view for one in solo.messages(NewView)] == [5]


@pytest.mark.parametrize("status", [{"view": 1, "has_begun": True}, {"view": 2, "has_begun": False}])
def test_a_peer_that_has_begun_the_view_or_left_it_is_not_sent_its_new_view(status: dict[str, Any]) -> None:
    solo = Solo()
    solo.begin(1)
    solo.prompt(3, 300, **status)
    assert solo.messages(NewView) == []


@pytest.mark.parametrize("is_restarted", [False, True])
def test_until_a_view_has_begun_only_its_leader_is_sent_anything_again(is_restarted: bool) -> None:
    solo = Solo()
    solo.begin(1)
    solo.enter(3)
    if is_restarted:
        solo.restart()
    solo.sent.clear()
    solo.prompt(0, 200, has_begun=False)
    solo.prompt(3, 400, has_begun=False)
    assert (solo.messages(NewView), solo.times(ViewChange)) == ([], [300, 400, 600])


def test_a_new_epoch_forgets_the_messages_of_the_views_before_it() -> None:
    solo = Solo()
    solo.begin(1)
    solo.receive(0, solo.view_change(0, 2))
    solo.hand_over(3)
    solo.prompt(3, 200, has_begun=False)
    solo.enter(2)
    solo.receive(1, solo.view_change(1, 2))
    assert (solo.messages(NewView), solo.blamed) == ([], [])
