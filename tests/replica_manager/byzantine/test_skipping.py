"""Domains that stop or hang, and operations that stop every domain."""

import pytest

from exec_wrapper.protocol.wire import Execute, Failed
from replica_manager.byzantine.messages import Stuck
from replica_manager.protocol.requests import Outcome
from tests.replica_manager.byzantine.lockstep import Cell, Domain
from tests.simulation.fake_domain import DomainDied


def dying_on(payload, *servers):
    """Return a type of domain that dies of one operation on these servers."""

    class Fragile(Domain):
        def receive(self, frame):
            if isinstance(frame, Execute) and frame.payload == payload and int(self.name[1]) in servers:
                raise DomainDied
            return super().receive(frame)

    return Fragile


def test_a_domain_that_stops_boots_again_from_its_disk():
    cell = Cell()
    cell.write(3)
    cell[1].core.on_domain_frames("s1.g1", [Failed("out of memory")], cell.now_ms)
    cell.write(3)
    assert [(boot.domain, boot.is_fresh) for boot in cell[1].boots] == [("s1.g1", True), ("s1.g1", False)]
    assert cell.has_equal_states()


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
@pytest.mark.parametrize("deadly", [b"die", b"hang"])
def test_only_the_operation_that_stops_all_domains_is_skipped(mode, deadly):
    cell = Cell(mode)
    request = cell.call(b"append a x", deadly, b"append a y", b"get a")
    assert {result.outcome for result in cell.results(request, 1).values()} == {Outcome.SKIPPED}
    assert cell.results(request, 3)[0].reply == b"xy"
    cell.write(12)
    cell.run(2000)
    assert cell[3].core.status().executed_sequence == 16
    assert not any(server.seen("results_contradicted") for server in cell.servers)


def test_the_cause_is_found_when_earlier_answers_are_lost_with_the_domain():
    class Buffering(Domain):
        def receive(self, frame):
            is_first_boot = len(cell[int(self.name[1])].boots) == 1
            answers = super().receive(frame)
            return [] if is_first_boot else answers

    cell = Cell(domain_type=Buffering)
    cell.call(b"set a 1", b"set b 1", b"die", b"set c 1")
    assert cell[0].seen("request_skipped") == [{"sequence": 3}]
    assert set(cell[0].domain.rows) == {b"a", b"b", b"c"}


def test_an_operation_is_skipped_although_the_window_is_full_and_stays_skipped_after_a_restart():
    cell = Cell()
    cell.submit(b"die")
    for _ in range(8):
        last = cell.submit(b"append a x")
    assert cell[0].core.status().delivered_slot == 8
    cell.run_until(lambda: cell.is_answered(last))
    cell[0].cut_power()
    cell[0].start()
    cell.run(100)
    assert cell[0].domain.rows == {b"a": b"x" * 8}
    assert len(cell[0].seen("domain_gone")) == 2


def test_a_server_that_alone_cannot_execute_an_operation_takes_the_state_of_the_others():
    cell = Cell(domain_type=dying_on(b"set a 1", 2))
    cell.call(b"set a 1")
    for _ in range(10):
        cell.send(3, 2, Stuck(1, is_skipped=True))
        cell.run(50)
    cell.run_until(lambda: cell[2].seen("domain_replaced"))
    assert cell[2].domain.rows == {b"a": b"1"}
    assert not cell[2].seen("request_skipped")


def test_a_server_that_comes_late_follows_the_skip():
    cell = Cell()
    cell[3].is_up = False
    cell.call(b"die")
    cell[3].start()
    cell.run_until(lambda: cell[3].seen("request_skipped"))
    assert not cell[3].seen("replacement_began")


def test_without_automatic_skipping_the_operator_decides():
    cell = Cell(skips_automatically=False)
    request = cell.submit(b"die")
    cell.run(3000)
    assert [server.core.status().stuck_sequence for server in cell.servers] == [1] * 4
    assert len(cell[0].seen("domain_gone")) == 3, "it is retried meanwhile"
    assert "does not stop" in cell[0].core.resolve(2, skip=True)
    assert not cell.is_answered(request)
    assert [cell[number].core.resolve(1, skip=True) for number in (0, 1)] == ["", ""]
    cell.run_until(lambda: len(cell.results(request)) == 4)


def test_an_operation_that_was_answered_is_not_skipped_when_it_is_replayed():
    cell = Cell()
    cell.call(b"set a 1")
    cell.domain_type = dying_on(b"set a 1", 0, 1, 2, 3)
    for server in cell.servers:
        server.domain.disk.lose(1)
        server.kill_domain(server.domain.name)
    cell.run(1000)
    assert all(server.seen("request_held") and not server.seen("request_skipped") for server in cell.servers)
    cell.domain_type = Domain
    assert cell.results(cell.call(b"get a"))[0].reply == b"1"


def test_after_a_restart_of_the_cell_only_the_operator_can_give_up_an_operation():
    cell = Cell()
    cell.call(b"set a 1")
    cell.domain_type = dying_on(b"set a 1", 0, 1, 2, 3)
    for server in cell.servers:
        server.cut_power()
        server.start()
    cell.run(1000)
    assert all(server.seen("request_held") and not server.seen("request_skipped") for server in cell.servers)
    assert [server.core.resolve(1, skip=True) for server in cell.servers] == [""] * 4
    assert cell.results(cell.call(b"get a"))[0].reply == b""


def test_a_server_without_state_completes_the_quorum_for_a_skip():
    cell = Cell()
    cell[1].is_up = False
    cell[3].disks.clear()
    cell[3].kill_domain("s3.g1")
    cell.call(b"die", b"set a 1")
    cell.run_until(lambda: cell[3].seen("domain_replaced"))
    assert cell.states(0, 2, 3) == [{b"a": b"1"}] * 3
