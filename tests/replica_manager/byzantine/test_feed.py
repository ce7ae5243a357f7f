"""The feed of one domain: what it is sent, which answers it may give, and what follows when it stops."""

import pytest

from exec_wrapper.protocol.operator_requests import PREFIX
from exec_wrapper.protocol.wire import Applied, ApplyUpdates, Execute, Executed, Pong, Sync, Synced
from replica_manager.byzantine import feed as feed_module
from replica_manager.byzantine.feed import OWED_MAX, UPDATE_OVERHEAD_BYTES, Feed
from replica_manager.byzantine.settings import Application
from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.execution.power import Power, PowerAction
from replica_manager.protocol.requests import Outcome
from tests.replica_manager.byzantine.lockstep import SETTINGS
from tests.replica_manager.byzantine.one_server import Fed, OneServer, hello

# -- state ---------------------------------------------------------------------------------------------------------


def test_a_new_feed_claims_nothing_about_its_domain():
    feed = Feed(OneServer().context, "s1.g1", is_filled=True)
    assert (feed.sent, feed.confirmed, feed.durable, feed.silent_ms, feed.deadly, feed.deaths) == (0, 0, -1, 0, 0, 0)
    assert not any((feed.is_linked, feed.is_owing, feed.is_held, feed.has_hung, feed.suspicion))


@pytest.mark.parametrize("power", list(Power))
def test_a_domain_has_the_state_while_it_is_connected_even_if_it_is_suspended(power):
    server = Fed()
    server.feed.power = power
    assert server.feed.is_linked == server.feed.has_state == (power not in (Power.GONE, Power.STARTING))


@pytest.mark.parametrize(("cursor", "sent"), [(2, []), (3, [3]), (4, []), (9, [])])
def test_a_domain_continues_at_its_cursor_if_the_journal_reaches_back_to_that(cursor, sent):
    server = Fed()
    server.execute(b"a", b"b")
    server.execute(b"c")
    server.journal.drop_through(1)
    server.feed.on_linked(hello(cursor))
    assert (server.feed.has_state, server.sent()) == (cursor > 2, sent)


def test_a_fresh_domain_gets_nothing_until_it_is_filled_and_then_syncs_first():
    server = Fed()
    server.feed = Feed(server.context, "s1.g2", is_filled=False)
    server.feed.on_linked(hello())
    server.execute(b"a", b"b", b"c")
    assert not server.frames()
    server.feed.on_filled(2)
    sync, execute = server.frames()
    assert (type(sync), execute.sequence) == (Sync, 3)


def test_an_operation_may_have_been_executed_once_it_is_sent_or_while_the_cursor_of_a_disk_is_unknown():
    server = Fed()
    server.execute(b"a", b"b")
    server.sent(1)
    assert [server.feed.may_have_executed(one) for one in (1, 2)] == [True, False]
    unbooted = [Feed(server.context, name, is_filled=True) for name in ("s1.g1", "s1.g0")]
    assert [feed.may_have_executed(2) for feed in unbooted] == [True, False]


# -- operations ----------------------------------------------------------------------------------------------------


def test_operations_are_sent_in_order_with_the_service_time_and_their_seeds():
    server = Fed(application=Application(clock_start_us=5000))
    entry = server.decide(server.request(b"a", b"b"), server.request(b"c", b"d", client="bob"))
    seed = entry.delivery.head.seed
    expected = [Execute(one, one + 1, 5000 + one, seed(one + 1), b"abcd"[one : one + 1]) for one in range(4)]
    assert [server.frames(limit) for limit in (1, 3, 3, 4)] == [expected[:1], expected[1:3], [], expected[3:]]


def test_a_skipped_or_malformed_operation_only_moves_the_cursor():
    server = Fed()
    server.execute(b"a", PREFIX + b"job")
    server.journal.skipped.add(1)
    assert server.frames() == [ApplyUpdates(0, 1, ()), ApplyUpdates(1, 2, ())]
    assert all(server.feed.take(Applied(one)) for one in (1, 2))
    assert server.feed.answers == {1: Outcome.SKIPPED, 2: Outcome.MALFORMED}


def test_answers_to_operations_are_kept_and_those_to_updates_are_not():
    server = Fed()
    server.update(b"x")
    server.execute(b"a")
    server.sent()
    assert server.feed.take(Applied(1))
    assert server.feed.is_owing
    assert server.feed.take(Executed(2, b"reply", b""))
    assert (server.feed.answers, server.feed.confirmed) == ({2: Executed(2, b"reply", b"")}, 2)
    assert not server.feed.is_owing
    assert not server.feed.take(Pong(0))


@pytest.mark.parametrize(
    "answers",
    [
        [Executed(2, b"", b"")],
        [Applied(1)],
        [Executed(1, b"", b""), Executed(2, b"", b"")],
        [Executed(1, b"", b""), Applied(2), Applied(2)],
        [Synced(1)],
    ],
)
def test_an_answer_that_is_not_due_is_refused(answers):
    server = Fed()
    server.execute(b"a")
    server.update(b"x")
    server.sent()
    assert all(map(server.feed.take, answers[:-1]))
    with pytest.raises(FeedMisuse):
        server.feed.take(answers[-1])


def test_the_number_of_unanswered_frames_is_bounded():
    server = Fed()
    for _ in range(3):
        server.execute(*[b"operation"] * 100)
    assert server.sent() == [*range(1, OWED_MAX + 1)]
    server.answer(1, 2)
    assert server.sent() == [OWED_MAX + 1, OWED_MAX + 2]


def test_the_size_of_unanswered_operations_is_bounded_and_starts_anew_after_a_reboot(monkeypatch):
    monkeypatch.setattr(feed_module, "OWED_BYTES_MAX", 10)
    server = Fed()
    server.execute(b"x" * 9, PREFIX, b"x", b"x" * 8, b"x", b"x")
    assert (server.sent(), server.sent()) == ([1, 2, 3], [])
    server.answer(1)
    server.feed.take(Applied(2))
    assert server.sent() == [4, 5]
    server.reboot(7)
    server.execute(b"x" * 9, b"x", b"x")
    assert server.sent() == [7, 8]


# -- updates -------------------------------------------------------------------------------------------------------


def test_the_updates_of_several_slots_share_a_frame_up_to_the_next_operation_to_execute():
    server = Fed()
    server.update(b"a", b"")
    server.decide()
    server.update(b"b", b"")
    server.execute(b"c")
    server.update(b"d")
    first, execute, last = server.frames()
    assert (first, execute.sequence) == (ApplyUpdates(0, 4, ((1, b"a"), (3, b"b"))), 5)
    assert last == ApplyUpdates(5, 6, ((6, b"d"),))


def test_a_limit_may_divide_the_updates_of_a_slot():
    server = Fed()
    server.update(b"a", b"b", b"c")
    assert server.frames(1) + server.frames(2) == [ApplyUpdates(0, 1, ((1, b"a"),)), ApplyUpdates(1, 2, ((2, b"b"),))]


@pytest.mark.parametrize("limit", [{"refresh_bytes_max": 100}, {"application": Application(frame_bytes_max=200)}])
@pytest.mark.parametrize(("excess", "ends"), [(0, [2, 3, 5]), (1, [1, 2, 3, 5])])
def test_a_frame_takes_as_many_updates_as_fit_but_at_least_one(limit, excess, ends):
    server = Fed(**limit)
    server.update(bytes(40), bytes(60 - UPDATE_OVERHEAD_BYTES + excess), bytes(500), b"a")
    server.update(b"b")
    assert server.sent() == ends


def test_unanswered_updates_count_towards_the_bound_on_size(monkeypatch):
    monkeypatch.setattr(feed_module, "OWED_BYTES_MAX", 150)
    server = Fed(refresh_bytes_max=100)
    server.update(*[bytes(100)] * 4)
    assert server.sent() == [1, 2]
    server.feed.take(Applied(1))
    assert server.sent() == [3]


# -- syncing -------------------------------------------------------------------------------------------------------


def syncing_server():
    """Return a server whose domain was asked to sync after operation 1, and has been sent operation 2."""
    server = Fed()
    server.execute(b"a", b"b")
    server.feed.sync_wanted = 1
    assert server.sent() == [1, 2]
    server.answer(1)
    assert [type(frame) for frame in server.frames()] == [Sync]
    return server


@pytest.mark.parametrize("cursor", [2, 3])
def test_a_sync_makes_durable_what_the_domain_says(cursor):
    server = syncing_server()
    server.answer(2)
    assert server.feed.is_owing
    assert server.feed.take(Synced(cursor))
    assert (server.feed.durable, server.feed.is_owing, server.frames()) == (cursor - 1, False, [])


@pytest.mark.parametrize("cursor", [1, 4])
def test_a_sync_of_less_than_was_confirmed_or_more_than_was_sent_is_refused(cursor):
    with pytest.raises(FeedMisuse):
        syncing_server().feed.take(Synced(cursor))


def test_only_one_sync_is_under_way():
    server = syncing_server()
    server.feed.sync_wanted = 1
    assert not server.frames()
    server.feed.take(Synced(2))
    assert [type(frame) for frame in server.frames()] == [Sync]


@pytest.mark.parametrize(("cursor", "durable"), [(1, 0), (3, 1)])
def test_a_reboot_never_raises_what_counts_as_durable(cursor, durable):
    server = syncing_server()
    server.feed.take(Synced(2))
    server.reboot(cursor)
    assert server.feed.durable == durable


# -- power ---------------------------------------------------------------------------------------------------------


def test_an_active_domain_is_never_suspended():
    server = Fed()
    server.sent()
    assert not server.power()


@pytest.mark.parametrize(
    "make_due",
    [
        lambda server: server.update(b"x"),
        lambda server: server.execute(b"a"),
        lambda server: setattr(server.feed, "sync_wanted", 2),
    ],
)
@pytest.mark.parametrize("limit", [{"refresh_updates_max": 3}, {"refresh_bytes_max": 100}])
def test_a_lazy_domain_sleeps_until_enough_updates_an_operation_or_a_sync_are_due(limit, make_due):
    server = Fed(**limit)
    server.update(bytes(49), bytes(50))
    for _ in range(2):
        assert not server.sent(is_lazy=True)
    assert (server.power(), server.feed.power) == ([PowerAction.SUSPEND], Power.SUSPENDING)
    server.feed.power = Power.SUSPENDED
    assert not server.sent(is_lazy=True) + server.power()
    make_due(server)
    for _ in range(2):
        assert not server.sent(is_lazy=True)
    assert (server.power(), server.feed.power) == ([PowerAction.RESUME], Power.RESUMING)
    server.feed.power = Power.RUNNING
    assert server.sent(is_lazy=True)[-1] == server.journal.end.sequence
    assert not server.power()


def test_a_lazy_domain_finishes_its_refresh_and_leaves_later_updates_for_the_next():
    server = Fed()
    server.execute(b"a")
    assert server.sent(is_lazy=True) == [1]
    server.update(b"x")
    assert not server.sent(is_lazy=True) + server.power()
    server.answer(1)
    assert (server.sent(is_lazy=True), server.power()) == ([], [PowerAction.SUSPEND])


def test_a_lazy_domain_is_resumed_for_a_sync_alone():
    server = Fed()
    server.feed.power, server.feed.sync_wanted = Power.SUSPENDED, 0
    server.sent(is_lazy=True)
    assert server.power() == [PowerAction.RESUME]


# -- stopping ------------------------------------------------------------------------------------------------------


def test_a_domain_owes_the_rest_of_a_snapshot_that_it_is_sending():
    server = Fed()
    server.feed.is_streaming = True
    assert server.feed.is_owing


def test_a_domain_that_has_stopped_owes_nothing():
    server = syncing_server()
    server.feed.is_streaming = True
    assert server.feed.is_owing
    server.feed.on_gone()
    assert not server.feed.is_owing
    assert not server.feed.is_linked


@pytest.mark.parametrize("is_streaming", [False, True])
def test_no_operation_is_blamed_if_the_domain_stops_while_idle_or_during_a_snapshot(is_streaming):
    server = Fed()
    server.execute(b"a", b"b")
    server.sent(2 if is_streaming else 0)
    server.feed.is_streaming = is_streaming
    server.reboot()
    assert (server.feed.deaths, server.sent()) == (0, [1, 2])


def test_after_a_stop_the_unanswered_operations_are_sent_one_at_a_time():
    server = Fed()
    server.execute(*[b"a"] * 7)
    server.sent(5)
    server.answer(1, 2, 3)
    server.reboot(1)
    for expected in ([1, 2, 3], [4], [5], [6, 7]):
        assert (server.sent(), server.sent()) == (expected, [])
        server.answer(*expected)


def test_an_operation_is_held_back_after_it_has_stopped_the_domain_twice():
    server = Fed()
    server.execute(b"a", b"b", b"c")
    server.sent()
    server.answer(1)
    server.reboot()
    assert (server.feed.deadly, server.feed.deaths, server.sent()) == (2, 1, [2])
    server.reboot(1)
    assert (server.feed.is_held, server.sent()) == (True, [1])
    server.answer(1)
    assert (server.feed.deaths, server.sent()) == (2, [])
    server.feed.is_held = False
    assert server.sent() == [2]
    server.answer(2)
    assert (server.feed.deaths, server.sent()) == (0, [3])


def test_stops_at_different_operations_do_not_add_up():
    server = Fed()
    server.execute(b"a", b"b")
    server.sent()
    server.reboot(2)
    server.sent()
    server.reboot()
    assert (server.feed.deadly, server.feed.deaths, server.sent()) == (2, 1, [2])


@pytest.mark.parametrize("excess_ms", [0, 1])
def test_a_domain_has_hung_if_it_was_silent_beyond_the_execution_limit(excess_ms):
    server = Fed()
    server.execute(b"a")
    server.sent()
    server.feed.silent_ms = SETTINGS.execution_limit_ms + excess_ms
    server.reboot()
    assert (server.feed.has_hung, server.feed.silent_ms) == (bool(excess_ms), 0)


# -- barred operations ---------------------------------------------------------------------------------------------


def test_a_domain_waits_before_a_barred_operation_until_that_is_skipped():
    server = Fed()
    server.execute(b"a", b"b", b"c", b"d")
    server.journal.barred |= {3, 4}
    assert (server.sent(1), server.sent()) == ([1], [2])
    server.answer(1)
    assert (server.sent(), server.feed.is_held) == ([], False)
    server.answer(2)
    assert (server.sent(3), server.feed.is_held, server.feed.deadly, server.feed.deaths) == ([], True, 3, 2)
    server.journal.skipped.add(3)
    server.feed.is_held = False
    assert server.frames() == [ApplyUpdates(2, 3, ())]


def test_a_barred_operation_does_not_stop_a_domain_that_is_past_it_or_has_its_update():
    server = Fed()
    server.execute(b"a")
    server.update(b"x")
    server.execute(b"b")
    server.journal.barred |= {1, 2, 9}
    server.feed.on_linked(hello(2))
    assert server.sent() == [2, 3]


def test_a_strict_domain_never_has_anything_to_undo():
    assert Fed().feed.drop_tentative()
