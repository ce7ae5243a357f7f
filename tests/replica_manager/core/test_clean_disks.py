"""The rules of clean disks, on one server's core parts. Source: docs/internals/rules/clean-disks.md."""

from unittest.mock import Mock

import pytest

from exec_wrapper.protocol.wire import StateSet
from replica_manager.core.cell.copies import sound_count
from replica_manager.core.cell.effects import RecoveryBegan, RepairRefused, RequestResolved
from replica_manager.core.cell.entries import Cloned, DomainReady, RecoveryPoint
from replica_manager.core.cell.recoveries import LIGHTWEIGHT, RESILIENT
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import CHECKPOINT, EXPORT, REBUILD
from replica_manager.core.cell.transitions.clones import apply_cloned
from replica_manager.core.cell.transitions.faults import conclude_skips
from replica_manager.core.cell.transitions.state_points import apply_point, apply_ready
from replica_manager.core.clean_disk_records import CleanDisk, CleanDiskSettings, Update
from replica_manager.core.clean_disks.upkeep import CleanDisks
from replica_manager.core.execution.feed import FeedSettings
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.membership.lag_monitor import LagMonitor, LagSettings
from replica_manager.core.output import CoreOutput
from replica_manager.core.recovery.fresh_domain import FreshNeed
from replica_manager.core.recovery.repair import Booting
from replica_manager.core.transfer.export import Export
from replica_manager.core.transfer.settings import RepairSettings
from replica_manager.protocol.reasons import DISK_EMPTY, TOO_FEW_LEFT
from replica_manager.protocol.roles import Role

DAY_MS = 86_400_000
FIRST, SECOND = (CleanDisk(directory, "", 5, 11, 11, 0, 1000) for directory in (0, 1))


class Server:
    """Server 0, whose stable prefix is 10."""

    def __init__(self, *disks: CleanDisk) -> None:
        self.cell, self.events, feeds, buffer = CellState(1, 10), [], {}, UpdateBuffer(10)
        self.cell.version = 7
        repair = RepairSettings(True, 1000, FeedSettings(10, 1000, 100, 1000, False), settle_ms=0)
        self.need, export = (
            FreshNeed(0, repair, self.cell, feeds, buffer),
            Export(0, repair, self.cell, buffer, REBUILD),
        )
        emit = lambda kind, **_: self.events.append(kind)  # noqa: E731
        self.disks = CleanDisks(0, CleanDiskSettings(100), self.cell, buffer, self.need, export, emit)
        self.disks.restore(disks)
        self.booting = Booting(0, repair, self.cell, feeds, self.need, self.disks.choose)

    def tick(self, now_ms: int = 1) -> CoreOutput:
        output = CoreOutput()
        self.booting.maybe_begin(now_ms, output)
        self.disks.on_timer(now_ms, output)
        return output

    def retire(self, domain: str) -> None:
        self.cell.table.change(self.cell.domains[domain], Role.RETIRED, "stopped", 1)

    def add_clone(self, domain: str, origin: str) -> None:
        apply_cloned(self.cell, 2, Cloned(domain, origin, 0, 1, "", 1))
        apply_ready(self.cell, 3, DomainReady(domain, 11, 2))


def test_a_fresh_domain_avoids_the_origin_and_the_directory_of_the_one_that_stays() -> None:
    server = Server(FIRST, SECOND)
    server.retire("s0.g2")
    server.cell.table.origins["s0.g1"] = FIRST.origin
    assert server.disks.choose() == SECOND
    server.disks.stock.directories["s0.g1"] = 1
    assert server.disks.choose() is None
    assert Server(FIRST._replace(image="old"), SECOND._replace(cursor=12, limit=12)).disks.choose() is None


def test_lasting_twins_are_one_copy_and_one_of_them_is_replaced() -> None:
    server = Server()
    server.cell.table.origins["s0.g1"] = server.cell.table.origins["s1.g1"] = FIRST.origin
    server.add_clone("s0.g3", FIRST.origin)
    assert (sound_count(server.cell), server.need.is_there) == (4, False)
    server.retire("s0.g2")
    assert (sound_count(server.cell), server.need.is_there, server.need.active_twin()) == (3, True, None)
    server.cell.table.change(server.cell.domains["s0.g3"], Role.ACTIVE, "promoted", 4)
    server.need.keeps_server = True
    assert server.need.active_twin() == "s0.g3"
    assert CellState.decode(server.cell.encode()).table.origins == server.cell.table.origins


def test_twins_are_one_voter_and_one_donor() -> None:
    server = Server()
    cell, server.cell.table.origins["s0.g1"] = server.cell, FIRST.origin
    server.add_clone("s0.g3", FIRST.origin)
    votes = {"s0.g3": b"x", "s0.g1": b"x", "s1.g1": b"y"}
    assert cell.counted(votes) == {"s0.g1": b"x", "s1.g1": b"y"}
    assert cell.silent(Role.PASSIVE, ["s0.g1"]) == ["s0.g2", "s1.g2"]
    apply_point(cell, 4, 0, RecoveryPoint(CHECKPOINT, 3, 1))
    assert cell.state_point.donors == ("s0.g2", "s0.g3", "s1.g1", "s1.g2")
    cell.table.mark_proven_faulty(cell.domains["s0.g1"], "convicted", 5)
    assert cell.counted(votes) == {"s0.g3": b"x", "s1.g1": b"y"}


def test_twins_make_one_claim_in_a_restart() -> None:
    table = Server().cell.table
    table.origins["s0.g1"] = table.origins["s0.g2"] = FIRST.origin
    assert table.claims([("s0.g1", 9), ("s0.g2", 8), ("s1.g1", 5), ("s1.g2", 5)]) == [9, 5, 5]


def test_a_skip_is_refused_if_it_would_leave_only_twins() -> None:
    cell = Server().cell
    cell.table.origins["s0.g1"] = cell.table.origins["s0.g2"] = FIRST.origin
    cell.poison.begin_skipping(7, token=3)
    cell.poison.consent(0, 7, is_open=True, has_fresh_domain=True)
    cell.poison.consent(1, 7, is_open=True, has_fresh_domain=False, executed=["s1.g1", "s1.g2"])
    assert conclude_skips(cell, 9) == (RequestResolved(7, "skip", 3, TOO_FEW_LEFT),)


def test_no_lagging_server_is_evicted_if_only_twins_would_remain() -> None:
    cell = Server().cell
    monitor = LagMonitor(0, LagSettings(), cell, Mock())
    assert not monitor._objection(1)
    cell.table.origins["s0.g1"] = cell.table.origins["s0.g2"] = FIRST.origin
    assert monitor._objection(1) == "only 1 of the 2 domains needed for a vote would remain"


def test_a_doubtful_skip_ends_the_first_rebuild() -> None:
    server = Server()
    server.disks.note_size(1000)
    server.tick()
    assert server.disks.is_rebuilding
    server.cell.sequence, server.cell.revival.doubtful_through = 10, 8
    server.disks.on_resolved(RequestResolved(8, "skip", 1, ""))
    server.disks._export = Mock(is_under_way=True)
    server.tick(2)
    assert not server.disks.is_rebuilding


def test_a_replayed_skip_discards_no_later_disk() -> None:
    server = Server(FIRST, SECOND)
    server.cell.sequence, server.cell.revival.doubtful_through = 4, 3
    server.disks.on_resolved(RequestResolved(2, "skip", 1, ""))
    assert server.disks.disks == [FIRST, SECOND]


def test_a_clone_from_before_a_restart_or_for_a_resilient_recovery_is_refused() -> None:
    cell = Server().cell
    cell.restarted_at = 5
    number = cell.recoveries.begin(RESILIENT, 0, (0, 1), 6).number
    for entry in (Cloned("s0.g3", "0@1", 0, 4, "", 1), Cloned("s0.g3", "0@1", number, 6, "", 1)):
        assert apply_cloned(cell, 7, entry) == (RepairRefused(("s0.g3",)),)
    assert not cell.table.origins


def test_the_snapshot_of_a_rebuild_gives_way_to_a_backup() -> None:
    cell = Server().cell
    for sequence, kind in enumerate((REBUILD, EXPORT, REBUILD), 1):
        apply_point(cell, sequence, 0, RecoveryPoint(kind, 0, sequence))
    assert (cell.state_point.kind, cell.state_point.point) == (EXPORT, 2)


def test_an_interrupted_update_is_finished_before_the_disk_is_copied() -> None:
    server = Server(FIRST._replace(cursor=7, limit=9))
    server.retire("s0.g2")
    output = server.tick()
    assert (output.boots, output.clean_disks) == ([], [Update(FIRST._replace(cursor=7))])
    assert not server.tick().boots
    server.disks.on_done()
    assert (len(server.tick().boots), server.disks.cloned) == (1, FIRST)


def test_a_repair_loads_a_snapshot_if_the_updater_hangs() -> None:
    server = Server(FIRST._replace(cursor=7, limit=9))
    server.retire("s0.g2")
    assert [len(server.tick(now_ms).boots) for now_ms in (0, 119_999, 120_000)] == [0, 0, 1]
    assert server.disks.cloned is None


@pytest.mark.parametrize(
    ("happening", "left"),
    [
        (lambda disks: disks.on_joined(has_resumed=True), [FIRST, SECOND]),
        (lambda disks: disks.on_joined(has_resumed=False), []),
        (lambda disks: disks.on_resolved(RequestResolved(9, "skip", 1, "")), [FIRST, SECOND]),
        (lambda disks: disks.on_resolved(RequestResolved(8, "skip", 1, "")), []),
        (lambda disks: disks.on_resolved(RequestResolved(4, "skip", 1, "")), []),
        (lambda disks: disks.on_recovery_began(RecoveryBegan(1, LIGHTWEIGHT, 1)), [FIRST, SECOND]),
        (lambda disks: disks.on_recovery_began(RecoveryBegan(1, RESILIENT, 1)), []),
        (lambda disks: disks.on_suspected("s0.g1", "damaged: disk: a page"), [SECOND]),
        (lambda disks: disks.on_suspected("s1.g1", "damaged: disk: a page"), [FIRST, SECOND]),
        (lambda disks: disks.on_retired("s0.g1", "convicted: its state at 9 differs"), [SECOND]),
        (lambda disks: disks.on_retired("s0.g1", "convicted: its vote on 9 differs"), [FIRST, SECOND]),
    ],
)
def test_what_discards_a_disk(happening, left: list[CleanDisk]) -> None:
    server = Server(FIRST, SECOND)
    server.cell.sequence, server.cell.revival.doubtful_through = 10, 8
    server.cell.table.origins["s0.g1"] = server.cell.table.origins["s1.g1"] = FIRST.origin
    happening(server.disks)
    assert server.disks.disks == left


@pytest.mark.parametrize(("cost_ms", "due_ms"), [(1000, DAY_MS), (DAY_MS // 10, 10 * DAY_MS)])
def test_a_disk_is_rebuilt_by_age_as_often_as_its_cost_allows(cost_ms: int, due_ms: int) -> None:
    server = Server(FIRST, SECOND._replace(cost_ms=cost_ms))
    assert not server.tick(due_ms - 1).proposals
    assert len(server.tick(due_ms).proposals) == 1
    server.tick(2 * due_ms + 1)
    server.tick(2 * due_ms + 2)
    assert server.events == ["rebuild_began", "rebuild_overdue", "rebuild_overdue"]


def test_a_failed_directory_does_not_keep_the_other_from_its_disk() -> None:
    server = Server()
    server.disks.note_size(1000)
    server.tick()
    server.disks._export = Mock(filling=Mock(point=11, is_set=True))
    server.disks.on_frame(StateSet(11), 1000, CoreOutput())
    server.tick()
    server.disks.on_failed("it is full")
    server.tick()
    server.disks.on_done()
    assert ([disk.directory for disk in server.disks.disks], server.disks.is_rebuilding) == ([1], False)
    assert server.events == ["rebuild_began", "rebuild_failed", "clean_disk_built"]


def test_a_rebuild_that_began_before_the_image_was_settled_is_not_in_vain() -> None:
    server = Server()
    server.disks.note_size(1000)
    server.tick()
    server.cell.roll_outs.settled[0] = "first"
    server.disks._export = Mock(filling=Mock(point=11, is_set=True))
    server.disks.on_frame(StateSet(11), 1000, CoreOutput())
    for _ in range(2):
        server.tick()
        server.disks.on_done()
    assert ([disk.image for disk in server.disks.disks], server.disks.due()) == (["first", "first"], {})


def test_a_guess_that_was_too_large_does_not_hide_a_later_snapshot() -> None:
    server = Server()
    server.disks.note_size(1000)
    server.tick()
    server.disks._export = Mock(filling=Mock(point=11, is_set=True))
    server.disks.on_frame(StateSet(11), 99, CoreOutput())
    assert not server.disks.is_wanted
    server.disks.note_size(100)
    assert server.disks.is_wanted


@pytest.mark.parametrize("reason", [DISK_EMPTY, "it has crashed"])
def test_a_server_does_without_disks_on_which_the_service_keeps_nothing(reason: str) -> None:
    server = Server(FIRST._replace(cursor=7, limit=7), SECOND)
    server.tick()
    server.disks.on_failed(reason)
    assert (server.disks.disks, server.disks.is_wanted) == ([SECOND], True)
    server.retire("s0.g2")
    server.tick()
    server.disks.on_gone(server.need.fresh.name, reason)
    assert server.disks.is_wanted == (reason != DISK_EMPTY)
    server.cell.roll_outs.settled[0] = "another"
    assert server.disks.is_wanted
