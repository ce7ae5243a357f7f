"""When a cell with too few domains restarts by itself, and when a server without domains may leave instead.

Source: docs/internals/rules.md, L3 and D2.
"""

import pytest

from replica_manager.core.cell.entries import CellEntry, Paused, RebootWanted
from replica_manager.core.membership.cell_restart import (
    BACKOFF_MS_MAX,
    BACKOFF_MS_MIN,
    COMMON_CAUSE_MS,
    HEALTHY_MS,
    LEAVE_MS,
    REBOOT_AGAIN_MS,
    backoff_ms,
)
from replica_manager.core.named_events import NamedEvent
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.membership.member_bench import A0, A1, A2, NOW_MS, P0, P1, STALL_MAX_MS, MemberBench

DIGEST = bytes(32)


def tick(bench: MemberBench, now_ms: int) -> list[CellEntry]:
    bench.reboot.on_timer(now_ms, bench.output)
    return bench.proposed()


def wants_a_restart(bench: MemberBench, now_ms: int = NOW_MS) -> bool:
    """Whether the cell is short of domains at `now_ms`, so that a restart is proposed after the first backoff."""
    return bool(tick(bench, now_ms) + tick(bench, now_ms + BACKOFF_MS_MIN))


# -- restarting ----------------------------------------------------------------------------------------------------


def test_a_restart_is_proposed_after_a_backoff_and_repeated_until_it_is_delivered() -> None:
    bench = MemberBench()
    bench.crash(A0, P0, A1)
    bench.cell.sequence = 9
    due_ms = BACKOFF_MS_MIN
    assert tick(bench, 0) == tick(bench, due_ms - 1) == []
    assert tick(bench, due_ms) == [RebootWanted(9, 0)]
    assert tick(bench, due_ms + 1) == tick(bench, due_ms + REBOOT_AGAIN_MS - 1) == []
    assert tick(bench, due_ms + REBOOT_AGAIN_MS) == [RebootWanted(9, 0)]


def test_the_backoff_doubles_up_to_its_maximum() -> None:
    assert [backoff_ms(attempt) / backoff_ms(0) for attempt in range(4)] == [1, 2, 4, 8]
    assert backoff_ms(20) == backoff_ms(10**12) == BACKOFF_MS_MAX


def test_a_restart_that_did_not_help_delays_the_next_one() -> None:
    bench = MemberBench()
    bench.crash(A0, P0, A1)
    bench.cell.revival.attempt, bench.reboot.has_helped = 2, False
    assert tick(bench, NOW_MS) == tick(bench, NOW_MS + backoff_ms(3) - 1) == []
    assert tick(bench, NOW_MS + backoff_ms(3)) == [RebootWanted(0, 3)]


def test_the_backoff_begins_again_after_a_time_with_enough_domains() -> None:
    bench = MemberBench()
    bench.crash(A0)
    for bench.lacks_donors, now_ms in ((True, NOW_MS), (False, NOW_MS + 1), (True, NOW_MS + BACKOFF_MS_MIN)):
        assert tick(bench, now_ms) == []
    assert tick(bench, NOW_MS + 2 * BACKOFF_MS_MIN) == [RebootWanted(0, 0)]


def test_a_restart_has_helped_once_there_were_enough_domains_for_long_without_a_break() -> None:
    bench = MemberBench()
    bench.crash(A0)
    bench.reboot.has_helped = False
    for bench.lacks_donors, now_ms in ((False, 0), (True, 1), (False, NOW_MS), (False, NOW_MS + HEALTHY_MS - 1)):
        tick(bench, now_ms)
        assert bench.reboot.failed_count == 1
    tick(bench, NOW_MS + HEALTHY_MS)
    assert bench.reboot.failed_count == 0


@pytest.mark.parametrize(
    ("crashed", "convicted", "is_wanted"),
    [
        ((A0, P0), (), False),
        ((A0, A1), (), False),
        ((A1, P1, A0), (), True),
        ((A0,), (P0, A1), True),
        ((), (A0, P0, A1), False),
    ],
)
def test_the_cell_restarts_only_with_too_few_domains_and_a_disk_to_boot(
    crashed: tuple[DomainId, ...], convicted: tuple[DomainId, ...], is_wanted: bool
) -> None:
    bench = MemberBench()
    bench.crash(*crashed)
    bench.convict(*convicted)
    assert wants_a_restart(bench) is is_wanted


def test_a_domain_that_was_proven_faulty_after_its_crash_is_no_reason_to_restart() -> None:
    bench = MemberBench()
    bench.crash(A0)
    bench.convict(A0, P0, A1)
    assert not wants_a_restart(bench)


def test_the_domains_of_a_peer_that_waits_for_a_restart_do_not_count_as_running() -> None:
    bench = MemberBench()
    bench.crash(A0)
    bench.restart.note_peer(1, MemberState.RETURNING)
    assert wants_a_restart(bench)


def with_a_departure_that_helps() -> MemberBench:
    """`T` is 3 and server 1 has two domains, which are enough once server 0 has left."""
    bench = MemberBench(f=2)
    bench.remove(2)
    bench.crash(A0, P0)
    return bench


def test_the_cell_does_not_restart_if_a_departure_is_enough() -> None:
    assert not wants_a_restart(with_a_departure_that_helps())


@pytest.mark.parametrize(
    ("crashed", "votes", "is_held", "stalled_ms", "is_wanted"),
    [
        ((P0, P1), 1, False, STALL_MAX_MS, True),
        ((P0, P1), 1, False, STALL_MAX_MS - 1, False),
        ((P0, P1), 0, False, STALL_MAX_MS, False),
        ((P0, P1), 1, True, STALL_MAX_MS, False),
        ((P0,), 1, False, STALL_MAX_MS, False),
    ],
)
def test_a_vote_that_has_stalled_for_long_with_no_replica_left_to_activate_is_a_shortage(
    crashed: tuple[DomainId, ...], votes: int, is_held: bool, stalled_ms: int, is_wanted: bool
) -> None:
    bench = MemberBench()
    bench.crash(*crashed)
    bench.request()  # settled by an earlier restart, without a result
    bench.buffer.restart_at(1)
    record = bench.request()
    record.votes, record.is_held = dict.fromkeys([A0][:votes], DIGEST), is_held
    record.first_vote_ms = NOW_MS - stalled_ms
    assert wants_a_restart(bench) is is_wanted


def test_a_stable_request_that_waits_for_its_value_is_no_stall() -> None:
    bench = MemberBench()
    bench.crash(P0, P1)
    record = bench.request()
    record.votes, record.stable_digest = {A0: DIGEST, A1: DIGEST}, DIGEST
    assert not wants_a_restart(bench)


# -- pausing -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("stable", "skipped", "answered_through"), [((), (), 2), ((3,), (), 3), ((3, 5), (), 5), ((4, 5), (5,), 4)]
)
def test_a_server_pauses_once_and_names_the_highest_request_that_it_may_have_answered(
    stable: tuple[int, ...], skipped: tuple[int, ...], answered_through: int
) -> None:
    bench = MemberBench()
    for record in [bench.request() for _ in range(6)]:
        record.stable_digest = DIGEST if record.sequence in (1, *stable) else None
        record.is_skipped = record.sequence in skipped
    bench.buffer.restart_at(2)
    bench.cell.revival.wanted_at = 7
    assert tick(bench, NOW_MS) == [Paused(7, answered_through)]
    assert tick(bench, NOW_MS + 1) == []
    assert bench.reboot.paused_ms == NOW_MS


def test_the_operator_is_told_which_domains_a_restart_boots() -> None:
    bench = MemberBench()
    bench.crash(A0, A1)
    bench.cell.revival.wanted_at, bench.cell.revival.attempt = 7, 2
    bench.reboot.on_timer(NOW_MS, bench.output)
    assert bench.output.events == [NamedEvent("cell_reboots", {"domains": [A0, A1], "attempt": 3})]


# -- leaving -------------------------------------------------------------------------------------------------------


def without_domains(f: int = 1) -> MemberBench:
    """Both domains of server 0 crashed at `NOW_MS`, and all its peers serve."""
    bench = MemberBench(f=f)
    bench.crash(A0, P0)
    for server in range(1, f + 1):
        bench.restart.note_peer(server, MemberState.SERVING)
    assert not bench.reboot.may_leave(NOW_MS)
    return bench


def test_a_server_without_domains_first_tries_to_replace_them() -> None:
    bench = without_domains()
    tick(bench, NOW_MS + 1)
    assert not bench.reboot.may_leave(NOW_MS + LEAVE_MS - 1)
    assert bench.reboot.may_leave(NOW_MS + LEAVE_MS)


def test_a_server_that_had_a_domain_in_between_gets_the_whole_time_again() -> None:
    bench = without_domains()
    bench.give_role(P0, Role.PASSIVE)
    tick(bench, NOW_MS + 1)
    bench.crash(P0)
    assert not bench.reboot.may_leave(NOW_MS + LEAVE_MS)
    assert bench.reboot.may_leave(NOW_MS + 2 * LEAVE_MS)


@pytest.mark.parametrize("obstacle", ["repair", "restart", "deadly request", "silent peer", None])
def test_a_server_keeps_its_disks_while_the_cell_may_need_them(obstacle: str | None) -> None:
    bench = without_domains()
    bench.is_repairing = obstacle == "repair"
    bench.cell.revival.wanted_at = int(obstacle == "restart")
    bench.request().deadly_at = int(obstacle == "deadly request")
    if obstacle == "silent peer":
        bench.restart.forget_peer(1)
    assert bench.reboot.may_leave(NOW_MS + LEAVE_MS) is (obstacle is None)


@pytest.mark.parametrize(("f", "also_crashed"), [(1, P1), (2, A2), (3, A2)])
def test_a_server_leaves_only_if_the_rest_still_tolerates_its_share_of_faults(f: int, also_crashed: DomainId) -> None:
    bench = without_domains(f)
    assert bench.reboot.may_leave(NOW_MS + LEAVE_MS)
    bench.crash(also_crashed)
    assert not bench.reboot.may_leave(NOW_MS + LEAVE_MS)


def test_a_server_whose_departure_helps_waits_only_for_crashes_with_the_same_cause() -> None:
    reboot = with_a_departure_that_helps().reboot
    assert not reboot.may_leave(NOW_MS)
    assert not reboot.may_leave(NOW_MS + COMMON_CAUSE_MS - 1)
    assert reboot.may_leave(NOW_MS + COMMON_CAUSE_MS)


def test_a_server_whose_departure_helps_leaves_at_once_if_it_has_no_disk_to_boot() -> None:
    bench = MemberBench(f=3)
    bench.remove(3)
    bench.convict(A0, P0)
    bench.crash(A1)
    assert bench.reboot.may_leave(NOW_MS)


def test_a_server_leaves_at_once_in_a_version_that_boots_no_crashed_domain() -> None:
    bench = MemberBench(version=2)
    bench.crash(A0, P0)
    assert bench.reboot.may_leave(NOW_MS)
