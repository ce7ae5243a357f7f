"""Slow reads that run beside writes.

Source: docs/internals/rules.md, R6 and R7.
"""

import pytest

from exec_wrapper.protocol.wire import DETACHED_READS_MAX, ReadDetached
from replica_manager.core.faults.watch import READ_OVERDUE, WatchSettings
from replica_manager.core.reads import execution, origin
from replica_manager.protocol.peer_messages import Reads, ReadVotes
from replica_manager.protocol.requests import Outcome
from tests.scenarios.reading_cell import ACTIVE_0, ACTIVE_1, PASSIVE_0, SHORT_LIMITS, Client, ReadingCell
from tests.simulation.cell.reads import is_idle
from tests.simulation.fake_domain import SLOWLY

SLOW = b"get a" + SLOWLY


def reading(**settings):
    cell = ReadingCell(**settings)
    assert cell.reader.send(SLOW) is None
    return cell


def finish(cell, *domains):
    for name in domains or [name for core in cell.cores for name in core.feeds]:
        answers, cell.domains[name].detached = cell.domains[name].detached, []
        cell.cores[int(name[1])].on_domain_frames(name, answers, cell.now_ms)
    cell.settle()


def write_for(cell, seconds):
    for _ in range(seconds):
        assert cell.writer.send(b"set a new").endswith(b":new")
        cell.pass_time(1_000, tick_ms=100)


@pytest.mark.parametrize("order", [(ACTIVE_0, ACTIVE_1), (ACTIVE_1, ACTIVE_0)])
def test_r6_a_detached_read_runs_once_beside_writes_although_one_replica_takes_twice_as_long(order):
    cell = reading(faults=SHORT_LIMITS["faults"], watch=WatchSettings(1_000, 1_000, 60_000))
    limit_ms = cell.cores[0].parts.faults.clock.limit_ms
    cell.cores[0].order_checkpoint(1)
    for domain in order:
        write_for(cell, 4)
        finish(cell, domain)
    assert (cell.reader.result, cell.counts, cell.suspected) == (b"old", (1, 0), set())
    assert [len(cell.domains[domain].reads) for domain in order] == [1, 1]
    assert cell.cores[0].parts.faults.clock.limit_ms == limit_ms
    assert all(map(is_idle, cell.cores))


def test_r6_a_quick_read_of_the_same_batch_does_not_wait_and_nothing_counts_as_stalled():
    cell = ReadingCell()
    cell.reader.queue(SLOW)
    assert cell.writer.send(b"get a") == b"old"
    core = cell.cores[0]
    assert (core.running(), core.awaited_by_clients(), core.is_running(cell.reader.id)) == (None, None, True)


def test_r6_no_write_is_blamed_for_a_crash_beside_a_detached_read_and_reads_pause():
    cell = reading(resolves_held=True)
    cell.pause(ACTIVE_0, ACTIVE_1)
    cell.writer.send(b"set a new")
    for core, domain in zip(cell.cores, (ACTIVE_0, ACTIVE_1), strict=True):
        assert core.feeds[domain].executing
        core.on_domain_gone(domain, "killed")
    cell.pass_time(execution.CRASH_PAUSE_MS - 500, tick_ms=100)
    assert [data["executing"] for data in cell.told("domain_gone")] == [0, 0]
    assert (cell.reader.result, cell.writer.result[-3:], cell.is_reading()) == (Outcome.SKIPPED, b"new", False)
    cell.pass_time(600)
    assert cell.is_reading()


def test_r6_a_domain_that_withholds_a_detached_read_is_stopped_although_it_answers_all_writes():
    cell = reading(**SHORT_LIMITS)
    finish(cell, ACTIVE_1)
    write_for(cell, 4)
    assert (cell.reader.result, cell.counts) == (b"new", (0, 1))
    assert [(data["domain"], data["reason"]) for data in cell.told("domain_gone")] == [(ACTIVE_0, READ_OVERDUE)]


def test_r6_a_domain_must_not_detach_a_read_twice():
    cell = reading()
    cell.cores[1].on_domain_frames(ACTIVE_1, [ReadDetached(1)], cell.now_ms)
    cell.settle()
    assert [data["domain"] for data in cell.told("domain_misbehaved")] == [ACTIVE_1]


def test_r6_a_domain_must_not_detach_too_many_reads():
    cell = ReadingCell()
    for count in (DETACHED_READS_MAX, 1):
        assert not cell.told("domain_misbehaved")
        cell.cores[1].on_peer_message(0, Reads(0, cell.random(), cell.sequence, 0, [SLOW] * count), cell.now_ms)
        cell.settle()
    assert cell.told("domain_misbehaved")


def test_r7_a_detached_read_continues_when_another_domain_changes_its_role():
    cell = reading()
    finish(cell, ACTIVE_1)
    cell.cores[0].order_activation(PASSIVE_0)
    cell.settle()
    finish(cell, ACTIVE_0)
    assert (cell.reader.result, cell.counts) == (b"old", (1, 0))


def test_r7_the_vote_of_a_domain_that_was_replaced_since_does_not_count():
    cell = reading()
    write_for(cell, 2)
    finish(cell, ACTIVE_1)
    cell.cores[1].on_domain_gone(ACTIVE_1, "killed")
    cell.settle()
    finish(cell, ACTIVE_0)
    assert cell.reader.result is None
    write_for(cell, 1)
    finish(cell)
    assert (cell.reader.result, cell.counts) == (b"new", (1, 0))


@pytest.mark.parametrize("kind", ["lightweight", "resilient"])
def test_r7_a_detached_read_is_tried_again_after_a_recovery(kind):
    cell = reading()
    cell.cores[0].order_recovery(kind, 1)
    write_for(cell, 3)
    assert ACTIVE_0 not in cell.cores[0].feeds
    finish(cell)
    assert (cell.reader.result, cell.counts) == (b"new", (1, 0))
    assert all(map(is_idle, cell.cores))


@pytest.mark.parametrize("refusers", [(1,), (0, 1)])
def test_r7_a_detached_read_is_ordered_if_the_refusals_last(refusers):
    cell = ReadingCell()
    cell.delay(Reads)
    cell.reader.send(SLOW)
    for server in refusers:
        cell.cores[server].hold_reads("test")
    cell.release()
    assert cell.reader.result is None
    cell.pass_time(origin.RETRY_MS_MAX + 100, tick_ms=100)
    assert (cell.reader.result, cell.counts) == (b"old", (0, 1))


def test_r2_an_old_client_id_reads_while_the_table_has_room():
    cell = ReadingCell(client_table_entries_max=8)
    for _ in range(10):
        cell.writer.send(b"set b new")
    assert (cell.reader.send(b"get a"), cell.counts) == (b"old", (1, 0))


def test_long_reads_are_limited_singly_by_batch_and_in_total(monkeypatch):
    monkeypatch.setattr(origin, "OPEN_BYTES_MAX", 10 * origin.PAYLOAD_BYTES_MAX)
    cell = ReadingCell(request_bytes_max=100_000)
    assert cell.reader.send(b"get a ".ljust(origin.PAYLOAD_BYTES_MAX + 1)) == b"old"
    cell.delay(ReadVotes, Reads)
    for client in [Client(cell) for _ in range(11)]:
        client.queue(b"get a ".ljust(origin.PAYLOAD_BYTES_MAX))
    cell.settle()
    assert [len(reads.payloads) for _, _, reads in cell.delayed] == [8, 2]


def test_long_reads_that_wait_for_a_domain_are_limited():
    cell, payloads = ReadingCell(), [b"get a ".ljust(64 * 1024)] * 16
    cell.pause(ACTIVE_1)
    for _ in range(50):
        cell.cores[1].on_peer_message(0, Reads(0, cell.random(), cell.sequence, 0, payloads), cell.now_ms)
        cell.settle()
    feed = cell.cores[1].feeds[ACTIVE_1]
    assert (len(feed.reading) / 16, len(feed.reads)) == (8, 32)
