"""After a restart, a domain's cursor is only a claim: it releases no quarantined request by itself.

Source: docs/internals/rules.md, L4 and L13.
"""

import pytest

from replica_manager.core.cell.effects import CellRestarted
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.protocol.member_state import MemberState
from tests.replica_manager.core.membership.member_bench import A0, A1, P0, RUN_ID, MemberBench


def end_restart(bench: MemberBench, *cursors: int, settled: int, agreed: int = 0) -> None:
    back = tuple(zip((A0, P0, A1), cursors, strict=False))
    bench.restart.on_restarted(CellRestarted(back, ((A0, RUN_ID),), settled, agreed), bench.output)


def deadly_request(bench: MemberBench, crashes: int = 2, *, is_held: bool = True) -> RequestRecord:
    record = bench.request()
    record.deadly_at, record.dead_on, record.crashes_tolerated = 1, frozenset(range(crashes)), 1
    record.is_held = is_held
    return record


@pytest.mark.parametrize(
    ("cursors", "agreed", "durable", "was_settled", "is_released"),
    [
        pytest.param((2, 1, 1), 0, 0, False, False, id="one claim"),
        pytest.param((1, 2, 2), 0, 0, False, True, id="more claims than faults"),
        pytest.param((2, 1, 1), 1, 0, False, True, id="stable everywhere"),
        pytest.param((2, 1, 1), 1, 0, True, False, id="stable only because of an earlier restart"),
        pytest.param((2, 1, 1), 1, 1, True, True, id="on every disk"),
    ],
)
def test_a_quarantined_request_is_released_only_if_a_correct_domain_has_survived_it(
    cursors: tuple[int, ...], agreed: int, durable: int, was_settled: bool, is_released: bool
) -> None:
    bench = MemberBench(MemberState.RESTARTING)
    record = deadly_request(bench)
    record.is_settled, bench.cell.durable_all = was_settled, durable
    end_restart(bench, *cursors, settled=1, agreed=agreed)
    assert record.is_held is not is_released
    assert [event.kind for event in bench.output.events] == ([] if is_released else ["request_held"])


@pytest.mark.parametrize(("crashes", "is_held"), [(1, False), (2, True)])
def test_a_settled_request_that_crashed_more_domains_than_tolerated_is_quarantined(crashes: int, is_held: bool) -> None:
    bench = MemberBench(MemberState.RESTARTING)
    record = deadly_request(bench, crashes, is_held=False)
    end_restart(bench, 2, 1, 1, settled=1)
    assert (record.is_held, bool(record.deadly_at)) == (is_held, is_held)


def test_a_request_that_is_still_voted_on_is_not_quarantined_by_the_restart() -> None:
    bench = MemberBench(MemberState.RESTARTING, version=1)
    record = deadly_request(bench, is_held=False)
    end_restart(bench, 2, 1, 1, settled=0)
    assert (record.is_held, record.deadly_at, bench.output.events) == (False, 1, [])


@pytest.mark.parametrize(("cursors", "settled", "survived"), [((1, 3), 0, 2), ((1, 1), 3, 3), ((1, 99), 0, 5)])
def test_no_claim_counts_beyond_the_end_of_the_log(cursors: tuple[int, ...], settled: int, survived: int) -> None:
    bench = MemberBench(MemberState.RESTARTING, version=1)
    bench.cell.sequence = 5
    end_restart(bench, *cursors, settled=settled)
    assert bench.requests.survived_through == survived


def test_a_restart_withdraws_the_consent_to_a_skip() -> None:
    bench = MemberBench(MemberState.RESTARTING)
    record = bench.request()
    bench.requests.freeze(record)
    end_restart(bench, 1, settled=0)
    assert not record.is_frozen


def test_a_domain_that_is_back_counts_as_active_since_the_end_of_the_restart() -> None:
    bench = MemberBench(MemberState.RESTARTING)
    bench.restart.maybe_answer(1, bench.output)
    bench.cell.sequence = 9
    end_restart(bench, 1, settled=0)
    assert bench.feeds[A0].active_since == 9


def test_a_server_without_domains_recognises_its_restart_by_the_token() -> None:
    bench, effect = MemberBench(MemberState.RESTARTING), CellRestarted(((A1, 1),), ((A1, 1),), 0, 0)
    bench.cell.restart_token = 1
    assert not bench.restart.on_restarted(effect, bench.output), "it has not answered any"
    assert not bench.restart.on_restarted(effect, bench.output)
    bench.restart.maybe_answer(1, bench.output)
    assert bench.restart.on_restarted(effect, bench.output)


def test_no_disk_can_be_ahead_of_the_first_begin_since_the_last_completed_restart() -> None:
    bench = MemberBench(MemberState.RESTARTING)
    bench.restart.maybe_answer(1, bench.output)
    feed = bench.feeds[A0]

    def believable() -> int:
        return max(feed.cursor for feed.cursor in range(1, 20) if not bench.restart.is_beyond_the_log(feed))

    bench.cell.sequence = 3
    assert believable() == 4
    for bench.cell.sequence in (5, 7):
        bench.restart.on_begun()
        assert believable() == 5
    bench.cell.restarted_at, bench.cell.sequence = 8, 12
    bench.restart.on_begun()
    assert believable() == 12
