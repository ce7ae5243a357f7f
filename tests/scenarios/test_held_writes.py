"""Reads pass a write that waits for a slow read (R8, F7)."""

from dataclasses import replace

import pytest

from exec_wrapper.protocol.wire import ReadDone
from replica_manager.client.voting_core import Decided, Send
from replica_manager.core.admission import gate
from tests.replica_manager.byzantine import reading_cell as byzantine
from tests.scenarios.reading_cell import ACTIVE_0, ACTIVE_1, Client, ReadingCell, with_lanes
from tests.simulation.fake_domain import SLOWLY


def begin_slow_read(cell):
    """Return a function that ends the read on some servers."""
    domains = [cell.domains[ACTIVE_0], cell.domains[ACTIVE_1]]
    for domain in domains:
        domain.omits = (ReadDone,)
    assert Client(cell).send(b"get a") is None
    answers = [ReadDone(domain.reads[-1].token, True, b"old") for domain in domains]
    for domain in domains:
        domain.omits = ()

    def finish(servers=(0, 1)):
        for server in servers:
            cell.cores[server].on_domain_frames(domains[server].name, [answers[server]], cell.now_ms)
        cell.settle()

    return finish


@pytest.mark.parametrize(("lanes", "seen"), [(2, b"old"), (1, None)])
@pytest.mark.parametrize("write", [b"set a new", b"append a new"], ids=["plain", "declined as a read"])
def test_r8_reads_pass_a_write_that_waits_for_a_slow_read(lanes, seen, write):
    cell = with_lanes(ReadingCell(), lanes)
    finish = begin_slow_read(cell)
    assert cell.writer.send(write) is None
    cell.pass_time(2_000, tick_ms=100)
    assert cell.reader.send(b"get a") == seen
    assert cell.cores[0].is_running(cell.writer.id), "a proxy would have another server order it"
    finish()
    assert cell.writer.result.endswith(b"new")
    assert cell.reader.send(b"get a").endswith(b"new")


def test_r8_later_reads_do_not_prolong_the_hold():
    cell = with_lanes(ReadingCell(), 4)
    finish = begin_slow_read(cell)
    cell.writer.send(b"set a new")
    begin_slow_read(cell)
    sequence = cell.sequence
    finish()
    assert cell.sequence == sequence + 1


def test_r8_a_silent_domain_does_not_hold_writes_for_long():
    cell = with_lanes(ReadingCell(), 2)
    begin_slow_read(cell)([0])
    cell.writer.send(b"set a new")
    cell.pass_time(4 * cell.cores[0].settings.faults.stall_start_ms, tick_ms=50)
    assert cell.writer.result.endswith(b"new")


def test_r8_a_detached_read_holds_no_write():
    cell = with_lanes(ReadingCell(), 2)
    cell.reader.queue(b"get a" + SLOWLY)
    assert cell.writer.send(b"set a new").endswith(b"new")
    assert cell.reader.result is None


def test_r8_a_client_that_supersedes_its_requests_cannot_fill_the_memory():
    cell = with_lanes(ReadingCell(), 2)
    begin_slow_read(cell)
    sequence = cell.sequence
    for _ in range(gate.HELD_MAX + 1):
        assert cell.sequence == sequence
        cell.writer.send(b"set a new")
    assert cell.sequence > sequence + gate.HELD_MAX


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_f7_a_write_waits_only_for_the_reads_before_it(mode):
    cell = byzantine.ReadingCell(mode)
    client = cell.client
    client._settings = replace(client._settings, has_lanes=True)
    cell.read()

    def submit(token, payload):
        client.submit(token, payload, cell.now_ms)
        return client.take_output(cell.now_ms)

    def deliver(actions):
        for server, message in [one for one in actions if isinstance(one, Send)]:
            cell[server].core.on_client("alice", message, cell.now_ms)
        cell.settle()
        cell._deliver()
        return client.take_output(cell.now_ms)

    for old, new in ((b"old", b"new"), (b"new", b"newer")):
        slow = submit(1, b"get a")
        assert submit(2, b"set a " + new) == []
        assert cell.read() == (old, True)
        later = submit(3, b"get a")
        assert [one.token for one in deliver(deliver(slow)) if isinstance(one, Decided)] == [2]
        assert [one.reply for one in deliver(later) if isinstance(one, Decided)] == [new]
