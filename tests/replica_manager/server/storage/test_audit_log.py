"""A server continues its audit log across restarts, power cuts and full disks, and records each of them."""

import asyncio
import os
import resource
import threading
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from replica_manager.records.audit.chain import BORN, check_head
from replica_manager.records.audit.file import AuditFile
from replica_manager.server.storage.audit_log import WAITING_MAX, AuditLog
from tests.replica_manager.records.audit.logs import FILLED, LEFT, RETIRED, STARTING, ServerLog, cell_at
from tests.tiers import sample

pytestmark = pytest.mark.slow


@pytest.fixture
def log(tmp_path: Path) -> ServerLog:
    """The log of server 0."""
    return ServerLog(tmp_path)


def problems(log: ServerLog) -> list[str]:
    """Return the problems that verifying this one log finds."""
    found = log.chain
    told = [found.first_break, check_head(found, log.head), *found.losses]
    return [words for words in told if words]


def test_a_restart_continues_the_chain_and_records_nothing_twice(log: ServerLog) -> None:
    """A restarted server replays its agreement log, and so sees its past changes a second time."""
    log.run(RETIRED, STARTING)
    log.run(RETIRED, STARTING, FILLED, standing="returning")
    assert log.kinds == [
        *("log_opened", "roles_read", "role_changed", "role_changed", "log_closed"),
        *("log_opened", "role_changed", "log_closed"),
    ]
    assert [record.number for record in log.chain.records] == list(range(1, 9))
    assert problems(log) == []


def test_a_new_cell_counts_positions_anew(log: ServerLog) -> None:
    """`cell up --fresh` keeps the audit logs, so an equal change at an equal position is a new one."""
    log.run(RETIRED)
    log.run(RETIRED)
    assert log.kinds.count("role_changed") == 2


def test_a_killed_process_loses_nothing_that_it_wrote(log: ServerLog) -> None:
    """The log has no record of a clean shutdown."""
    log.kill(RETIRED, STARTING)
    log.run(FILLED, standing="returning")
    assert log.kinds == ["log_opened", "roles_read", *["role_changed"] * 2, "log_opened", "role_changed", "log_closed"]
    assert problems(log) == []


@pytest.mark.parametrize("torn", [b"0123", b"\0" * 4096, b"ab\ncd\n", b"\xff\xfe"])
def test_a_torn_line_is_kept_and_recorded(log: ServerLog, torn: bytes) -> None:
    """The chain continues from the last complete record, and the replay records the lost change again."""
    log.kill(RETIRED)
    with log.path.open("ab") as file:
        file.write(torn)
    log.run(RETIRED, STARTING, standing="returning")
    found = log.chain
    assert log.kinds[3:] == ["line_torn", "log_opened", "role_changed", "log_closed"]
    assert problems(log) == []
    assert len(found.notes) == 1
    assert found.notes[0].startswith("record 4 reports ")
    assert found.notes[0].endswith(" before it")
    assert torn in log.path.read_bytes()


class FillingUp(AuditFile):
    """Write to a disk that fills up after some bytes, is freed, and fills up again after as many."""

    room = 0

    def append(self, content: bytes) -> None:
        taken = content[: self.room]
        self.room -= len(taken)
        super().append(taken)
        if len(taken) < len(content):
            raise OSError("no space left on the simulated disk")


@pytest.mark.parametrize("first", sample([0, 1, 100, 250, 251, 252, 253, 254, 400], every=4))
def test_wherever_a_full_disk_cuts_a_record_the_chain_goes_on(log: ServerLog, first: int) -> None:
    """That holds even if the record about the cut is cut too, at any byte including its line end."""
    for second in range(300):
        directory = log.path.parent / f"{second}"
        directory.mkdir()
        own = ServerLog(directory)
        file = FillingUp(own.path, own.head_path)
        file.room = 10_000
        changes = AuditLog(0, own._tick, file, lambda kind, data, own=own: own.failures.append(f"{kind}: {data}"))
        changes.open("serving", cell_at(), is_loss=False)
        for room, change in ((first, RETIRED), (second, STARTING), (10_000, FILLED)):
            file.room = room
            changes.note(*change)
        changes.close()
        assert problems(own) == []
        assert [record.kind for record in own.chain.records].count("role_changed") == 3


def test_a_last_record_that_was_cut_in_two_is_recorded_again(log: ServerLog) -> None:
    """The record was not durable yet, so the replay of the agreement log writes it again."""
    log.kill(RETIRED)
    log.start("returning").note(*STARTING)  # not synced
    log.path.write_bytes(log.path.read_bytes()[:-30])
    log.run(RETIRED, STARTING, standing="returning")
    assert [record.data["domain"] for record in log.chain.records if record.kind == "role_changed"] == [
        "s0.g1",
        "s0.g3",
    ]
    assert problems(log) == []


def test_a_line_that_lacks_only_its_end_is_whole(log: ServerLog) -> None:
    """The cut fell between the last byte and the line end."""
    log.kill(RETIRED)
    log.path.write_bytes(log.path.read_bytes()[:-1])
    log.run(standing="returning")
    assert log.kinds == ["log_opened", "roles_read", "role_changed", "log_opened", "log_closed"]
    assert problems(log) == []


def test_durable_records_missing_at_startup_are_reported_permanently(log: ServerLog) -> None:
    """The head is written after the file, so this is no power cut. A restart must not hide the truncation."""
    log.run(RETIRED, STARTING)
    log.edit(lambda lines: lines[:3])
    log.run(RETIRED, STARTING, standing="returning")
    assert log.kinds[3:] == ["records_lost", "log_opened", "role_changed", "log_closed"]
    assert problems(log) == ["record 4 reports that records up to 5 were lost"]


def test_a_replaced_log_is_reported_permanently(log: ServerLog, tmp_path: Path) -> None:
    """The replacement is a valid chain. A restart must not hide it by writing a new head."""
    log.run(RETIRED)
    forged = ServerLog(tmp_path / "forged")
    forged.run(STARTING, FILLED)
    log.path.write_bytes(forged.path.read_bytes())
    log.run(standing="returning")
    assert problems(log) == ["record 6 reports that records up to 4 were lost"]


def test_after_a_cut_the_head_follows_the_file_again(log: ServerLog) -> None:
    """Otherwise nothing would be synced until the log had its former length, and a second truncation would not show."""
    log.run(RETIRED, STARTING, FILLED, LEFT)
    log.edit(lambda lines: lines[:1])
    log.run(standing="returning")
    assert log.head == (4, log.chain.end.stated)
    log.edit(lambda lines: lines[:2])
    assert "missing at the end" in check_head(log.chain, log.head)


def test_a_head_missing_at_startup_is_reported_permanently(log: ServerLog) -> None:
    """Without the head, a truncated log cannot be detected."""
    log.run(RETIRED)
    log.head_path.unlink()
    log.run(standing="returning")
    assert problems(log) == ["record 5 reports that the head file was missing when the server started"]


def test_a_snapshot_is_recorded_with_its_range_and_the_resulting_roles(log: ServerLog) -> None:
    """A learner does not see every change. A second snapshot at an already known position adds no record."""
    log.run(RETIRED)
    it = log.start("learning")
    it.skip_to(cell_at(500))
    it.skip_to(cell_at(400))
    it.note("role_changed", {"domain": "s1.g4", "role": "passive", "reason": "repaired", "sequence": 510})
    it.close()
    _, record = (record for record in log.chain.records if record.kind == "roles_read")
    assert (record.data["since"], record.data["through"], record.data["live_servers"]) == (9, 500, [0, 1])
    assert record.data["roles"]["s0.g1"] == ["active", "start of the cell"]


def test_a_log_that_begins_later_than_the_cell_says_from_where(log: ServerLog) -> None:
    """After a deleted log or an upgrade, the changes below the checkpoint are not replayed."""
    log.run(standing="returning", cell=cell_at(300))
    assert [(record.data["since"], record.data["through"]) for record in log.chain.records[1:2]] == [(0, 300)]


def test_the_end_of_a_restart_has_the_position_of_its_roles(log: ServerLog) -> None:
    """The event has no position of its own, and arrives together with the role changes."""
    back = ("role_changed", {"domain": "s0.g1", "role": "active", "reason": "back after a restart", "sequence": 80})
    ended = ("cell_restarted", {"settled_through": 70, "cursors": {"s0.g1": 71}})
    log.run(back, ended)
    log.run(back, ended, standing="returning")
    assert [(record.kind, record.position) for record in log.chain.records if record.position] == [
        ("role_changed", 80),
        ("cell_restarted", 80),
    ]


def test_only_the_first_lie_of_a_domain_is_evidence(log: ServerLog) -> None:
    """A domain may lie in every vote until it is proven faulty, and the log must not grow with each lie."""
    lies = [("vote_contradicts", {"domain": "s0.g1", "sequence": number, "reason": "differs"}) for number in (4, 5)]
    other = ("vote_contradicts", {"domain": "s1.g1", "sequence": 5, "reason": "differs"})
    log.run(*lies, other, ("refreshed", {"updates": 3}))
    log.run(lies[1], standing="returning")
    told = [record.data for record in log.chain.records if record.kind == "vote_contradicts"]
    assert [(data["domain"], data["sequence"]) for data in told] == [("s0.g1", 4), ("s1.g1", 5)]


def test_the_first_lie_is_evidence_again_after_a_new_bootstrap(log: ServerLog) -> None:
    """`cell up --fresh` keeps the audit log but reuses domain names, so the name now means another domain."""
    lie = ("vote_contradicts", {"domain": "s0.g1", "sequence": 4, "reason": "differs"})
    for standing in (BORN, "returning", BORN):
        log.run(lie, standing=standing)
    told = [record.kind for record in log.chain.records if record.kind in ("log_opened", "vote_contradicts")]
    assert told == ["log_opened", "vote_contradicts", "log_opened", "log_opened", "vote_contradicts"]


@pytest.fixture
def small_disk() -> Iterator[None]:
    """No file of this process may grow beyond 4 KiB: writes end in the middle of a line, and then are refused."""
    former = resource.getrlimit(resource.RLIMIT_FSIZE)
    yield
    resource.setrlimit(resource.RLIMIT_FSIZE, former)


@pytest.mark.usefixtures("small_disk")
def test_a_full_disk_loses_nothing_if_it_has_room_again_soon(log: ServerLog) -> None:
    """The failure is reported once, and the waiting records keep their original times."""
    it = log.start()
    resource.setrlimit(resource.RLIMIT_FSIZE, (log.path.stat().st_size + 300, resource.RLIM_INFINITY))
    for number in range(20):
        it.note("domain_suspected", {"domain": "s0.g1", "reason": f"reason {number}", "sequence": number + 1})
    assert len(log.failures) == 1
    assert log.failures[0].startswith("audit_failed")
    resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    asyncio.run(it.tend())
    it.close()
    assert [record.position for record in log.chain.records if record.position] == list(range(1, 21))
    assert problems(log) == []
    assert len(log.chain.notes) == 1  # the line that was cut by the limit


@pytest.mark.usefixtures("small_disk")
def test_a_disk_that_refuses_for_long_loses_changes_and_the_log_says_which(log: ServerLog) -> None:
    """Memory is limited, so the oldest waiting records are dropped."""
    it = log.start()
    resource.setrlimit(resource.RLIMIT_FSIZE, (log.path.stat().st_size, resource.RLIM_INFINITY))
    for number in range(WAITING_MAX + 5):
        it.note("domain_suspected", {"domain": "s0.g1", "reason": "late", "sequence": number + 1})
    resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    it.close()
    (dropped,) = (record.data for record in log.chain.records if record.kind == "changes_dropped")
    assert dropped == {"count": 6, "since": 0, "through": 6}
    assert any("6 changes could not be written to disk" in words for words in problems(log))


def test_a_change_costs_one_write_and_no_sync(log: ServerLog) -> None:
    it = log.start()
    with (
        patch("os.write", wraps=os.write) as write,
        patch("os.fsync") as fsync,
        patch("os.fdatasync") as fdatasync,
    ):
        for number in range(50):
            it.note("role_changed", {"domain": "s0.g1", "role": "active", "reason": "offered", "sequence": number})
    it.close()
    assert (write.call_count, fsync.call_count, fdatasync.call_count) == (50, 0, 0)


def test_a_slow_sync_does_not_block_the_event_loop(log: ServerLog, monkeypatch: pytest.MonkeyPatch) -> None:
    """The head is written after the file, and is never ahead of it."""
    order: list[str] = []
    sync, has_begun, may_end = os.fdatasync, threading.Event(), threading.Event()

    def slow(descriptor: int) -> None:
        has_begun.set()
        may_end.wait(60)
        sync(descriptor)
        order.append("synced")

    monkeypatch.setattr(os, "fdatasync", slow)

    async def scenario(it: AuditLog) -> None:
        tending = asyncio.create_task(it.tend())
        assert await asyncio.to_thread(has_begun.wait, 60)
        order.append("the loop went on")
        it.note(*LEFT)
        may_end.set()
        await tending

    it = log.start()
    it.note(*RETIRED)
    asyncio.run(scenario(it))
    assert order == ["the loop went on", "synced"]
    head = log.head
    assert head is not None
    assert head.number == 3
    it.close()


def test_a_log_that_is_never_synced_claims_nothing_about_the_disk(log: ServerLog) -> None:
    """`durability = "none"`."""
    it = AuditLog(0, lambda: 1, AuditFile(log.path, log.head_path), lambda *_: None, is_synced=False)
    it.open("serving", cell_at(), is_loss=False)
    asyncio.run(it.tend())
    it.close()
    assert log.head == (0, bytes(32))
    assert problems(log) == []


def test_filled_after_many_changes_the_newest_are_still_known(log: ServerLog) -> None:
    """A change that is too old to compare counts as known, so nothing is recorded twice."""
    many = [
        ("domain_suspected", {"domain": "s0.g1", "reason": "late", "sequence": number}) for number in range(1, 6000)
    ]
    log.run(*many)
    log.run(many[0], many[-1], FILLED, standing="returning")
    assert log.kinds.count("domain_suspected") == len(many)


@pytest.mark.parametrize("how", ["rename and create", "rename", "truncate", "delete both"])
def test_after_a_rotation_the_records_go_to_the_file_at_the_path(log: ServerLog, how: str) -> None:
    running = log.start()
    running.sync()
    if how == "truncate":
        os.truncate(log.path, 0)
    else:
        log.path.rename(log.path.with_suffix(".1"))
    if how == "rename and create":
        log.path.touch()
    if how == "delete both":
        log.head_path.unlink()
    assert running.note_command("command", {"method": "recover"})
    running.close()
    assert log.kinds == ["records_lost", "command", "log_closed"]
    assert problems(log) == ["record 1 reports that records up to 2 were lost"]
    assert [failure.partition(":")[0] for failure in log.failures] == ["audit_failed"]


def test_a_log_that_is_replaced_by_a_whole_copy_continues(log: ServerLog) -> None:
    running = log.start()
    log.path.write_bytes(log.path.rename(log.path.with_suffix(".1")).read_bytes())
    running.close()
    assert (log.kinds, problems(log), log.failures) == (["log_opened", "roles_read", "log_closed"], [], [])
