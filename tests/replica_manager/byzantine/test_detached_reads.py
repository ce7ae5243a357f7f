"""Slow reads that run beside writes, with real cores at both ends (rule F6)."""

from typing import Any

import pytest

from exec_wrapper.protocol.wire import ReadDetached
from replica_manager.byzantine import reads as server_reads
from replica_manager.byzantine.client_messages import LONG_READ_BYTES_MAX, ReadContinues, ReadResults, ReadsRefused
from replica_manager.byzantine.settings import Application
from replica_manager.client.voting_core import Decided, Send
from replica_manager.client.voting_reads import RETRIES_MAX
from tests.replica_manager.byzantine import best_effort_cell
from tests.replica_manager.byzantine.reading_cell import ReadingCell
from tests.simulation.fake_domain import SLOWLY

SLOW = b"get a" + SLOWLY


class Rewinding(best_effort_cell.Domain):
    read_prefixes = (b"get ",)


class SlowCell(ReadingCell):
    """A best-effort cell in which alice has begun a slow read."""

    def __init__(self, mode: str = "rebft", **settings: Any) -> None:
        settings.setdefault("execution_limit_ms", 60_000)
        super().__init__(mode, application=Application(is_best_effort=True), domain_type=Rewinding, **settings)
        self.decided: list[bytes] = []
        self.client.submit(9, SLOW, self.now_ms)
        self.exchange()

    def exchange(self) -> None:
        for _ in range(2):
            self._deliver()
            self.client.on_timer(self.now_ms)
            for action in self.client.take_output(self.now_ms):
                if isinstance(action, Send):
                    self[action.server].core.on_client("alice", action.message, self.now_ms)
                elif isinstance(action, Decided):
                    self.decided.append(action.reply)
            self.settle()

    def write_for(self, seconds: int) -> None:
        for _ in range(2 * seconds):
            self.call(b"set a new", client="bob")
            self.run(500)
            self.exchange()

    def finish(self, *servers: int) -> None:
        for server in map(self.__getitem__, servers):
            answers, server.domain.detached = server.domain.detached, []
            server.core.on_domain_frames(server.domain.name, answers, self.now_ms)
        self.settle()
        self.exchange()


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_a_detached_read_runs_once_beside_writes_although_one_replica_takes_twice_as_long(mode: str) -> None:
    cell = SlowCell(mode)
    cell.write_for(1)
    assert (cell[0].core.running(), cell[0].core.status().reads_detached, cell.read()) == (None, 1, (b"new", True))
    cell.finish(0, 1)
    cell.write_for(1)
    cell.finish(2, 3)
    assert (cell.decided, cell.client.reads.ordered_count, cell[0].core.status().reads_detached) == ([b"old"], 0, 0)


def test_a_detached_read_is_tried_again_when_a_quorum_offers_again() -> None:
    cell = SlowCell()
    cell.client.reads.on_lost(1)
    cell.exchange()
    cell.write_for(2)
    cell.finish(0, 1, 2)
    assert (cell.decided, cell.client.reads.ordered_count) == ([b"new"], 0)


def test_no_write_is_blamed_for_a_crash_beside_a_detached_read_and_the_offers_pause() -> None:
    cell = SlowCell("pbft")
    cell[3].domain.is_hanging = True
    cell.call(b"set a new", client="bob")
    cell[3].kill_domain(cell[3].domain.name)
    assert cell[3].core._domains.serving.deadly == 0
    cell.write_for(1)
    assert (cell[3].domain.rows[b"a"], cell.ask(3)) == (b"new", ["refused"])


def test_a_domain_that_withholds_a_detached_read_is_stopped_although_it_answers_all_writes() -> None:
    cell = SlowCell("pbft", execution_limit_ms=1500)
    cell.finish(0, 1, 2)
    cell.write_for(2)
    assert [server.id for server in cell.servers if server.seen("domain_gone")] == [3]


def test_a_domain_must_not_detach_a_read_twice() -> None:
    cell = SlowCell()
    cell[0].core.on_domain_frames(cell[0].domain.name, [ReadDetached(1)], cell.now_ms)
    cell.settle()
    assert cell[0].seen("domain_misbehaved")


@pytest.mark.parametrize(("detachers", "step", "attempts"), [(2, 1, 1 + RETRIES_MAX), (2, 0, 1), (1, 1, 1)])
def test_differing_replies_are_tried_again_only_if_detached_and_from_different_positions(
    detachers: int, step: int, attempts: int
) -> None:
    client = ReadingCell("rebft").client
    client.submit(0, SLOW, 0)
    for _ in range(attempts):
        assert client.reads.ordered_count == 0
        for server, reads in client.take_output(0):
            client.receive(server, ReadContinues(reads.random, 0 if server < detachers else 99), 0)
            client.receive(server, ReadResults(reads.random, 1 + step * server, 1, ((0, b"%d" % server),)), 0)
    assert client.reads.ordered_count == 1


@pytest.mark.parametrize(("mode", "ordered_count"), [("pbft", 0), ("rebft", 2)])
def test_after_a_lie_a_detached_read_is_tried_again_only_without_the_liar(mode: str, ordered_count: int) -> None:
    client = ReadingCell(mode).client
    for token in range(2):
        client.submit(token, SLOW, 0)
    for server, reads in client.take_output(0):
        vote = b"lie" if server == reads.replier else b"old"
        for index in range(2):
            client.receive(server, ReadContinues(reads.random, index), 0)
        client.receive(server, ReadResults(reads.random, 1, 1, ((0, vote), (1, vote))), 0)
    assert client.reads.ordered_count == ordered_count


def test_a_detached_read_is_ordered_if_no_quorum_offers_again() -> None:
    client = SlowCell().client
    client.receive(1, ReadsRefused(next(iter(client.reads._batches))), 0)
    assert (client.take_output(0), client.next_timer_ms) == ([], 3000)
    client.take_output(3000)
    assert client.reads.ordered_count == 1


def test_quick_reads_are_not_gathered_because_of_detached_ones() -> None:
    cell = SlowCell()
    for token in range(8):
        cell.client.submit(token, SLOW, cell.now_ms)
        cell.exchange()
    assert len(cell[0].domain.detached) == 9


def test_long_reads_go_in_limited_batches() -> None:
    client, payload = ReadingCell("rebft").client, b"get a ".ljust(LONG_READ_BYTES_MAX)
    assert not client.reads.maybe_open(0, payload + b" ", 0)
    assert all(client.reads.maybe_open(token, payload, 0) for token in range(10))
    assert [len(reads.payloads) for server, reads in client.take_output(0) if server == 0] == [8, 2]


@pytest.mark.parametrize("limit", ["OPEN_BYTES_MAX", "QUEUED_BYTES_MAX"])
def test_a_server_limits_the_size_of_the_open_reads(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_reads, limit, len(SLOW + b"get a"))
    cell = SlowCell()
    assert [cell.ask(0, payloads=(b"get a",) * count) for count in (1, 2, 1)] == [[[b"old"]], ["refused"], [[b"old"]]]
