"""Scrubs and checkpoints have damaged replicas replaced, without a guess and without holding up clients.

Source: docs/internals/rules.md, D4 and L6.
"""

import random
from queue import Queue

import pytest

from exec_wrapper.protocol.sql.requests import READ_PREFIX
from replica_manager.admin.scrubs import reporting_waits
from replica_manager.core.cell.copies import copies, has_enough_copies
from replica_manager.core.cell.entries import VersionRaised
from replica_manager.core.recovery.proactive_recovery import RecoverySettings
from replica_manager.core.recovery.scrub import ACTIVE_LEFT_OUT, SQL_LEFT_OUT
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role
from replica_manager.protocol.scrubs import Comparison, Ending
from replica_manager.protocol.status import Status
from replica_manager.protocol.version import NEWEST_VERSION
from tests.replica_manager.core.lockstep_cell import LockstepCell, RecordingSink
from tests.scenarios.best_effort_cell import BestEffortCell
from tests.scenarios.domains import ACTIVE_0, ACTIVE_1, FRESH_0, PASSIVE_0, PASSIVE_1, kill, role, serves, stored
from tests.simulation.cell.nondeterminism import RewindingDomain
from tests.simulation.fake_domain import ROWS_PER_PART, FakeDisk

ALL = [ACTIVE_0, PASSIVE_0, ACTIVE_1, PASSIVE_1]
KEY = b"key-007"


class RewindingCell(BestEffortCell):
    def _begin(self, cores) -> None:
        super()._begin(cores)
        self.fresh_domain = lambda name: RewindingDomain(name, ROWS_PER_PART, FakeDisk(), random.Random(0))
        self.domains, self.muted = {name: self.fresh_domain(name) for name in self.domains}, set()


def new_cell(
    f: int = 1,
    *,
    is_blocking: bool = False,
    is_repairing: bool = True,
    kind: type[LockstepCell] = LockstepCell,
) -> LockstepCell:
    cell = kind(f, is_repairing=is_repairing)
    for core in cell.cores:
        core.parts.rest.is_blocking = is_blocking
        for name, feed in core.feeds.items():
            feed.is_blocking = cell.domains[name].is_blocking = is_blocking
    cell.order_entry(VersionRaised(NEWEST_VERSION, 0))
    return stored(cell=cell)


def scrub(cell: LockstepCell, pause_ms: int = 0) -> Comparison | None:
    cell.cores[0].scrub.compare(pause_ms)
    cell.settle()
    cell.pass_time(3000)
    return cell.cores[0].scrub.comparison


def checkpoint(cell: LockstepCell) -> None:
    cell.cores[1].order_checkpoint(7)
    cell.pass_time(3000)


def values(cell: LockstepCell) -> list[bytes]:
    return [cell.domains[one.domain].rows[KEY] for one in copies(cell.cores[0].cell)]


def donors(cell: LockstepCell) -> set[object]:
    return {data["domain"] for data in cell.told("state_given")}


@pytest.mark.parametrize("victim", [ACTIVE_0, PASSIVE_1])
@pytest.mark.parametrize("f", [1, 2])
def test_d4_a_scrub_has_a_replica_that_differs_replaced(victim: DomainId, f: int) -> None:
    cell = new_cell(f)
    cell.domains[victim].rows[KEY] = b"rotten"
    assert scrub(cell) == Comparison(Ending.COMPARED)
    assert serves(cell)
    cell.pass_time(2000)
    assert [data["domain"] for data in cell.told("replica_damaged")] == [victim]
    assert values(cell) == [b"value"] * 2 * (f + 1)


def test_d4_a_checkpoint_has_a_replica_that_differs_replaced() -> None:
    cell = new_cell()
    cell.domains[PASSIVE_0].rows[KEY] = b"rotten"
    checkpoint(cell)
    assert (role(cell, PASSIVE_0), values(cell)) == (Role.RETIRED, [b"value"] * 4)


def test_d4_a_scrub_blocks_the_active_replicas_only_briefly_or_to_end_a_tie() -> None:
    cell = new_cell(is_blocking=True)
    assert scrub(cell) == Comparison(Ending.COMPARED, ACTIVE_LEFT_OUT)
    assert donors(cell) == {PASSIVE_0, PASSIVE_1}
    assert scrub(cell, pause_ms=250) == Comparison(Ending.COMPARED)
    assert donors(cell) == set(ALL)
    cell.domains[PASSIVE_0].rows[KEY] = b"rotten"
    scrub(cell)
    assert (role(cell, PASSIVE_0), role(cell, PASSIVE_1)) == (Role.RETIRED, Role.PASSIVE)


def test_d4_a_scrub_blocks_the_active_replicas_of_an_sql_database_only_to_end_a_tie() -> None:
    cell = new_cell(is_blocking=True)
    cell.cores[0].feeds[ACTIVE_0].read_prefixes = (READ_PREFIX,)
    assert scrub(cell, pause_ms=250) == Comparison(Ending.COMPARED, SQL_LEFT_OUT)
    assert donors(cell) == {PASSIVE_0, PASSIVE_1}
    cell.domains[PASSIVE_0].rows[KEY] = b"rotten"
    scrub(cell)
    assert role(cell, PASSIVE_0) is Role.RETIRED


def test_an_active_replica_sends_a_concurrent_snapshot_at_one_part_in_each_tick() -> None:
    cell = new_cell()
    cell.cores[0].scrub.compare(0)
    cell.settle()
    before = cell.cores[0].feeds[ACTIVE_0].state_part_count
    cell.pass_time(100)
    assert cell.cores[0].feeds[ACTIVE_0].state_part_count == before + 2
    assert serves(cell)


@pytest.mark.parametrize("second", [b"rotten", b"worse"])
def test_d4_a_tie_replaces_nobody_and_no_recovery_decides_it(second: bytes) -> None:
    cell = new_cell()
    cell.domains[PASSIVE_0].rows[KEY], cell.domains[PASSIVE_1].rows[KEY] = b"rotten", second
    scrub(cell)
    assert all(core.scrub.split.startswith("s0.g1 = s1.g1, s0.g2") for core in cell.cores)
    assert len(cell.told("replicas_split")) == 2
    cell.cores[0].order_recovery("lightweight", 0)
    cell.pass_time(1000)
    assert sorted(one.domain for one in copies(cell.cores[0].cell) if not one.suspicion) == ALL
    cell.domains[PASSIVE_0].rows[KEY] = cell.domains[PASSIVE_1].rows[KEY] = b"value"
    checkpoint(cell)
    assert not any(core.scrub.split for core in cell.cores)


def test_d4_replicas_that_all_report_damage_stay_until_they_are_replaced() -> None:
    cell = new_cell()
    cell.is_boot_slow = True
    for domain in ALL:
        cell.cores[int(domain[1])].scrub.on_damage(domain, "its journal")
    cell.settle()
    checkpoint(cell)
    assert (donors(cell), cell.cores[0].cell.state_point) == (set(), None)
    assert sorted(cell.cores[0].scrub.damaged()) == ALL
    assert serves(cell)
    cell.finish_boots()
    for _ in range(4):
        cell.pass_time(1500)
        assert serves(cell)
    assert {role(cell, domain) for domain in ALL} == {Role.RETIRED}
    assert values(cell) == [b"value"] * 4


def test_d4_a_damaged_replica_is_no_reason_to_delete_another_disk() -> None:
    cell = new_cell(is_repairing=False)
    cell.cores[0].order_retirement(PASSIVE_0, "it is in the way")
    cell.settle()
    assert cell.cores[0].deletion_objection(PASSIVE_0, is_forced=False) == ""
    cell.cores[1].scrub.on_damage(PASSIVE_1, "a table")
    cell.settle()
    assert "2 other domains hold the state" in cell.cores[0].deletion_objection(PASSIVE_0, is_forced=False)
    assert not has_enough_copies(cell.cores[0].cell)


@pytest.mark.parametrize("rival", ["export", "checkpoint", "fault"])
def test_d4_a_scrub_gives_way(rival: str) -> None:
    cell = new_cell(is_blocking=True, is_repairing=False)
    core = cell.cores[0]
    cell.pause(PASSIVE_0, PASSIVE_1)
    assert scrub(cell) is None
    if rival == "fault":
        kill(cell, ACTIVE_1)
    else:
        (core.order_export if rival == "export" else core.order_checkpoint)(7)
    cell.pass_time(100)
    assert core.scrub.comparison is not None
    assert core.scrub.comparison.ending is Ending.INTERRUPTED
    cell.proceed(PASSIVE_0, PASSIVE_1)
    assert serves(cell)
    assert (core.cell.state_point, len(cell.exported)) == (None, rival == "export")


def test_the_time_before_a_restart_counts_towards_the_first_recovery_only() -> None:
    cell = new_cell()
    cell.cores[0].parts.recovery.reconfigure(RecoverySettings(interval_ms=86_400_000))
    cell.cores[0].backdate_recovery(86_399_000)
    cell.pass_time(900)
    assert not cell.told("recovery_began")
    cell.pass_time(5000)
    assert [core.scrub.recovery_count for core in cell.cores] == [1, 1]


def test_l6_a_repair_asks_again_as_soon_as_its_activated_donor_is_free() -> None:
    cell, sink = new_cell(is_blocking=True), RecordingSink()
    client = cell.open_client(0, sink)
    cell.pause(PASSIVE_1, ACTIVE_1)
    kill(cell, PASSIVE_0)
    cell.pass_time(200)
    cell.submit(0, sink, client, 1, b"set slow request")
    cell.pass_time(1500)
    assert [data["domain"] for data in cell.told("state_cancelled")] == [PASSIVE_1]
    assert not cell.told("repair_retried")
    cell.proceed(PASSIVE_1, ACTIVE_1)
    cell.pass_time(200)
    assert role(cell, FRESH_0) is Role.PASSIVE


@pytest.mark.parametrize("dissenter", [ACTIVE_0, ACTIVE_1])
def test_l6_a_repair_does_not_outwait_the_dispute_that_took_its_donor(dissenter: DomainId) -> None:
    cell, sink = new_cell(is_blocking=True, kind=RewindingCell), RecordingSink()
    client = cell.open_client(0, sink)
    cell.pause(PASSIVE_1)
    kill(cell, PASSIVE_0)
    cell.pass_time(200)
    rows = cell.domains[dissenter].rows
    right, rows[KEY] = rows[KEY], b"other"
    cell.submit(0, sink, client, 1, b"get " + KEY)
    rows[KEY] = right
    cell.pass_time(1500)
    assert [data["domain"] for data in cell.told("state_cancelled")] == [PASSIVE_1]
    cell.proceed(PASSIVE_1)
    cell.pass_time(1000)
    assert cell.told("request_disputed")
    assert FRESH_0 in [data["domain"] for data in cell.told("repaired")]


def test_a_waiting_checkpoint_says_what_it_waits_for() -> None:
    kinds, lines = iter(["repair", "repair"]), Queue[str]()

    def statuses() -> dict[int, Status]:
        return {0: Status.of(), 1: Status.of(snapshot_for=next(kinds, "checkpoint"))}

    with reporting_waits(statuses, lines.put, poll_s=0.001):
        assert lines.get(timeout=60).startswith("waiting for the current repair")
        assert lines.get(timeout=60) == "comparing the states"


def test_l6_an_export_asks_again_as_soon_as_its_activated_donor_is_free() -> None:
    cell = new_cell(is_blocking=True, is_repairing=False)
    cell.pause(PASSIVE_0, PASSIVE_1)
    cell.cores[0].order_export(7)
    cell.settle()
    kill(cell, ACTIVE_1)
    cell.proceed(PASSIVE_0, PASSIVE_1)
    cell.pass_time(200)
    assert (len(cell.told("state_cancelled")), len(cell.exported)) == (1, 1)
