"""A domain that does not come back in a restart is retired only if the cell can continue without its disk.

Source: docs/internals/rules.md, L4.
"""

import pytest

from replica_manager.core.cell.effects import CellRestarted
from replica_manager.core.cell.entries import Ended, Stopped
from replica_manager.core.membership.cell_restart import BOOT_AGAIN_MS, BOOT_AGAIN_MS_MIN, SETTLE_MS
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import Returned
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.membership.member_bench import A0, NOW_MS, P0, RUN_ID, MemberBench

TOKEN = 50


def restarting(*lost: DomainId, f: int = 1, version: int = 3, **peers: Returned) -> MemberBench:
    """Server 0 has booted its domains, and those in `lost` failed at `NOW_MS`. Peers have reported as `s1=…`."""
    bench = MemberBench(MemberState.RESTARTING, f=f, version=version)
    bench.restart.maybe_answer(TOKEN, bench.output)
    for domain in (A0, P0):
        if domain in lost:
            bench.restart.on_lost(domain, "no memory", NOW_MS)
        else:
            bench.restart.on_linked(domain, 1, bench.output)
    for name, returned in peers.items():
        bench.restart.lost.note_peer(int(name[1:]), returned)
    bench.take()
    return bench


def tick(bench: MemberBench, now_ms: int) -> CoreOutput:
    bench.restart.see_to_lost(now_ms, bench.output)
    return bench.take()


def is_retired(bench: MemberBench) -> bool:
    return bool(tick(bench, NOW_MS + SETTLE_MS).proposals)


def test_the_report_counts_the_domains_that_are_back_and_those_that_are_lost() -> None:
    bench = restarting(P0)
    assert bench.restart.report() == Returned(1, 1)
    bench.restart.on_lost(A0, "stopped again", NOW_MS)
    assert bench.restart.report() == Returned(0, 2)
    bench.restart.on_linked(P0, 1, bench.output)
    assert bench.restart.report() == Returned(1, 1)
    bench.convict(A0)
    assert bench.restart.report() == Returned(1, 0)


def test_lost_domains_are_retired_once_when_the_latest_loss_has_settled() -> None:
    bench = restarting(A0, s1=Returned(2, 0))
    assert not tick(bench, NOW_MS).proposals
    bench.restart.on_lost(P0, "its disk is behind the log", NOW_MS + 1, is_final=True)
    assert not is_retired(bench)
    bench.restart.see_to_lost(NOW_MS + 1 + SETTLE_MS, bench.output)
    assert bench.proposed() == [Ended(A0, "no memory", 0), Stopped(P0, "its disk is behind the log", 0)]
    assert tick(bench, NOW_MS + 10 * BOOT_AGAIN_MS) == CoreOutput()


@pytest.mark.parametrize(
    ("f", "lost", "peers", "can_continue"),
    [
        (1, [A0], {}, False),
        (1, [A0], {"s1": Returned(0, 0)}, False),
        (1, [A0], {"s1": Returned(1, 0)}, True),
        (1, [A0], {"s1": Returned(0, 2)}, False),
        (1, [A0, P0], {"s1": Returned(1, 1)}, False),
        (1, [A0, P0], {"s1": Returned(2, 0)}, True),
        (2, [A0, P0], {"s1": Returned(0, 1), "s2": Returned(2, 0)}, False),
        (2, [A0, P0], {"s1": Returned(0, 2), "s2": Returned(2, 0)}, True),
        (2, [A0], {"s1": Returned(1, 1), "s2": Returned(1, 1)}, True),
    ],
)
def test_enough_domains_must_be_back_for_the_threshold_after_servers_without_any_have_left(
    f: int, lost: list[DomainId], peers: dict[str, Returned], can_continue: bool
) -> None:
    assert is_retired(restarting(*lost, f=f, **peers)) is can_continue


@pytest.mark.parametrize("is_fenced", [True, False])
def test_one_domain_is_enough_only_after_a_fenced_departure_and_the_departed_server_does_not_count(
    is_fenced: bool,
) -> None:
    bench = restarting(A0, s1=Returned(2, 0))
    bench.remove(1, is_fenced=is_fenced)
    assert is_retired(bench) is is_fenced


def test_the_report_of_a_peer_expires_when_it_disconnects_or_restarts_again() -> None:
    disconnected, restarted = (restarting(A0, s1=Returned(2, 0)) for _ in range(2))
    disconnected.restart.forget_peer(1)
    restarted.restart.note_peer(1, MemberState.RETURNING)
    assert not is_retired(disconnected)
    assert not is_retired(restarted)


def test_a_domain_that_the_cell_needs_is_booted_again_with_a_backoff_that_doubles_up_to_a_limit() -> None:
    bench, now_ms = restarting(A0), NOW_MS
    for attempt in range(8):
        wait_ms = min(BOOT_AGAIN_MS_MIN * 2**attempt, BOOT_AGAIN_MS)
        assert tick(bench, now_ms).boots_from_disk == tick(bench, now_ms + wait_ms - 1).boots_from_disk == []
        assert tick(bench, now_ms + wait_ms).boots_from_disk == [A0]
        now_ms += wait_ms + 2 * BOOT_AGAIN_MS
        assert tick(bench, now_ms).boots_from_disk == [], "it is still booting"
        assert bench.restart.report() == Returned(1, 1)
        bench.restart.on_lost(A0, "no memory", now_ms)


def test_before_version_3_every_boot_waits_for_the_longest_interval() -> None:
    bench = restarting(A0, version=2)
    assert tick(bench, NOW_MS + BOOT_AGAIN_MS - 1).boots_from_disk == []
    assert tick(bench, NOW_MS + BOOT_AGAIN_MS).boots_from_disk == [A0]


def test_a_domain_that_is_about_to_be_retired_is_not_booted_again() -> None:
    assert tick(restarting(A0, s1=Returned(1, 0)), NOW_MS + SETTLE_MS - 1) == CoreOutput()


def test_a_lost_domain_that_the_cell_has_retired_is_not_booted_again() -> None:
    bench = restarting(A0)
    bench.convict(A0)
    assert tick(bench, NOW_MS + BOOT_AGAIN_MS) == CoreOutput()


def test_a_domain_that_stopped_after_it_came_back_is_retired_when_the_restart_ends() -> None:
    bench = restarting(A0)
    bench.restart.on_restarted(CellRestarted(((A0, 1),), ((A0, RUN_ID),), 0, 0), bench.output)
    assert bench.proposed() == [Ended(A0, "no memory", 0)]


@pytest.mark.parametrize(("version", "booted"), [(2, []), (3, [P0])])
def test_a_revived_domain_is_booted_as_soon_as_its_former_process_is_destroyed(
    version: int, booted: list[DomainId]
) -> None:
    bench = restarting(version=version)
    bench.give_role(A0, Role.RETIRED)
    bench.feeds.clear()
    for expected in (booted, []):
        bench.restart.maybe_answer(TOKEN, bench.output)
        assert bench.take().boots_from_disk == expected
    assert bench.restart.report() == Returned(1 - len(booted), 0), "it has to report its cursor again"
