"""Domains that stop or hang, and operations that stop every domain."""

import itertools

import pytest

from exec_wrapper.protocol.wire import Execute, Failed, Sync
from replica_manager.byzantine.messages import StateOffer, Stuck
from replica_manager.protocol.requests import Outcome
from tests.replica_manager.byzantine.lockstep import TICK_MS, Cell, Domain
from tests.simulation.fake_domain import DomainDied
from tests.simulation.fake_storage import FakeStableStorage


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


def test_a_skip_waits_for_a_server_that_is_down():
    cell = Cell()
    cell[3].is_up = False
    request = cell.submit(b"die")
    cell.run(3000)
    assert not cell.results(request)
    cell[3].start()
    cell.run_until(lambda: len(cell.results(request)) == 4)


def test_a_server_that_comes_late_follows_the_skip_of_the_operator():
    cell = Cell()
    cell[3].is_up = False
    request = cell.submit(b"die")
    cell.run(500)
    assert [cell[number].core.resolve(1, skip=True, accepts_loss=True) for number in range(3)] == [""] * 3
    cell.run_until(lambda: cell.is_answered(request))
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
    assert [cell[number].core.resolve(1, skip=True, accepts_loss=True) for number in (0, 1)] == ["", ""]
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
    assert [server.core.resolve(1, skip=True, accepts_loss=True) for server in cell.servers] == [""] * 4
    assert cell.results(cell.call(b"get a"))[0].reply == b""


@pytest.mark.parametrize("is_one_down", [False, True])
def test_a_server_without_state_counts_towards_a_skip(is_one_down):
    cell = Cell()
    cell[1].is_up = not is_one_down
    cell[3].disks.clear()
    cell[3].kill_domain("s3.g1")
    request = cell.submit(b"die", b"set a 1")
    cell.run(500)
    if is_one_down:
        assert [cell[number].core.resolve(1, skip=True, accepts_loss=True) for number in (0, 2)] == ["", ""]
    cell.run_until(lambda: cell.is_answered(request, 1) and cell[3].seen("domain_replaced"))
    assert cell.states(0, 2, 3) == [{b"a": b"1"}] * 3


# -- no answer is taken back ---------------------------------------------------------------------------------------

WRITE = b"set a 1"
CLAIM, PROMISE, SKIP = Stuck(1, is_unanswered=True), Stuck(1, True, True), Stuck(1, is_skipped=True)


def run_with_liar(cell, duration_ms, *lies):
    """Server 3 sends these messages instead of its own claims."""
    for _ in range(0, duration_ms, TICK_MS):
        for server, lie in itertools.product(range(3), lies):
            cell[server].core.receive(3, lie, cell.now_ms)
        cell.run(TICK_MS)


def without_claims_of_3(sender, _receiver, message):
    return None if sender == 3 and isinstance(message, Stuck) else message


def skippers(cell):
    return [server.id for server in cell.servers if server.seen("request_skipped")]


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
@pytest.mark.parametrize("fate", ["runs", "is down", "restarts", "loses its disk", "dies of the replay", "is wiped"])
def test_an_answer_of_one_correct_server_is_never_taken_back(mode, fate):
    """Servers 0 and 3 answer, and the domains of the others die. Then something happens to server 0."""
    cell = Cell(mode, domain_type=dying_on(WRITE, 1, 2))
    cell.network = lambda sender, _, message: None if isinstance(message, StateOffer) else message
    cell.call(WRITE)
    if fate != "runs":
        cell[0].cut_power()
    if fate in ("loses its disk", "is wiped"):
        cell[0].disks.clear()
    if fate == "is wiped":
        cell[0].storage = FakeStableStorage()
        cell[0].signer.can_sign = lambda _: False
    if fate in ("dies of the replay", "is wiped"):
        cell.domain_type = dying_on(WRITE, 0, 1, 2)
    if fate not in ("runs", "is down"):
        cell[0].start()
    run_with_liar(cell, 2000, CLAIM, PROMISE, SKIP)
    assert not skippers(cell)

    cell.domain_type, cell.network = Domain, lambda _sender, _receiver, message: message
    if fate == "is down":
        cell[0].start()
    for number in (1, 2):
        cell[number].kill_domain(cell[number].domain.name)
    cell.run_until(lambda: all(cell[number].core.status().executed_sequence for number in (1, 2)))
    assert cell.states(1, 2) == [{b"a": b"1"}] * 2


def test_a_claim_that_arrives_after_a_successful_retry_skips_nothing():
    cell = Cell(domain_type=dying_on(WRITE, 0, 1, 2))
    cell.network = lambda _sender, _receiver, message: None if isinstance(message, Stuck | StateOffer) else message
    request = cell.submit(WRITE)
    cell.domain_type = dying_on(WRITE, 1, 2)
    cell.run_until(lambda: cell.is_answered(request))
    cell.network = lambda sender, _, message: None if sender == 3 else message
    for _ in range(60):
        for server in (1, 2):
            cell[server].core.receive(0, CLAIM, cell.now_ms)
        run_with_liar(cell, TICK_MS, CLAIM, PROMISE)
    assert not skippers(cell)
    assert "has promised never to execute" in cell[1].core.resolve(1, skip=False)

    cell.network = lambda _sender, _receiver, message: message
    cell.run_until(lambda: all(cell[number].seen("domain_replaced") for number in (1, 2)))
    assert cell.states() == [{b"a": b"1"}] * 4


@pytest.mark.parametrize("accepts_loss", [False, True])
def test_a_retry_that_is_answered_before_the_order_to_skip_is_undone_only_if_that_is_accepted(accepts_loss):
    cell = Cell(domain_type=dying_on(WRITE, 0, 1, 2), skips_automatically=False)
    cell.network = lambda sender, to, message: (
        None if isinstance(message, StateOffer) else without_claims_of_3(sender, to, message)
    )
    request = cell.submit(WRITE)
    run_with_liar(cell, 500, CLAIM)
    cell.domain_type = dying_on(WRITE, 1, 2)
    cell[0].kill_domain(cell[0].domain.name)
    cell.run_until(lambda: cell.is_answered(request))
    for number in range(3):
        cell[number].core.resolve(1, skip=True, accepts_loss=accepts_loss)
    run_with_liar(cell, 2000, CLAIM, PROMISE)
    assert skippers(cell) == [1, 2] * accepts_loss


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
@pytest.mark.parametrize("has_state", [False, True])
def test_an_order_to_skip_lets_every_server_promise(mode, has_state):
    cell = Cell(mode, skips_automatically=False)
    if not has_state:
        cell[3].disks.clear()
        cell[3].kill_domain("s3.g1")
    request = cell.submit(b"die")
    cell.run(3000)
    assert not cell.results(request)
    assert [server.core.resolve(1, skip=True) for server in cell.servers] == [""] * 4
    cell.run_until(lambda: cell.is_answered(request))


def test_a_promise_outlasts_a_restart():
    cell = Cell(domain_type=dying_on(WRITE, 0, 1, 2))
    cell.network = without_claims_of_3
    request = cell.submit(WRITE)
    run_with_liar(cell, 500, CLAIM)
    cell.domain_type = Domain
    for number in range(3):
        cell[number].cut_power()
        cell[number].start()
    cell.run(3000)
    assert set(cell.results(request)) == {3}
    run_with_liar(cell, 500, PROMISE)
    assert skippers(cell) == [0, 1, 2]


def test_a_domain_that_stops_after_writing_the_effect_prevents_the_skip():
    class DyingLate(dying_on(WRITE, 0, 1, 2, 3)):
        def receive(self, frame):
            if self.name == "s0.g1" and isinstance(frame, Execute) and len(cell[0].boots) == 2:
                Domain.receive(self, frame)
                Domain.receive(self, Sync())
                cell[0]._boot = boots.append
            return super().receive(frame)

    cell, boots = Cell(domain_type=DyingLate), []
    cell.submit(WRITE)
    cell.run(1000)
    del cell[0]._boot
    cell[0]._boot(boots[-1])
    cell.run(1000)
    assert (cell[0].domain.rows, skippers(cell)) == ({b"a": b"1"}, [])


def test_a_hanging_operation_is_skipped_although_one_server_tries_it_later():
    cell = Cell(execution_limit_ms=10_000)
    cell[3].is_up = False
    request = cell.submit(b"hang")
    cell.run(5000)
    cell[3].start()
    cell.run_until(lambda: cell.is_answered(request), 23_000)


def test_a_server_follows_the_messages_of_release_0_2_0():
    """That release never promises. It skips once a quorum is stuck, and says so only in answer to a claim."""
    cell = Cell()
    cell[3].is_up = False

    def answer_as_released(sender, receiver, message):
        if receiver == 3 and isinstance(message, Stuck) and not message.is_skipped:
            cell[sender].core.receive(3, SKIP, cell.now_ms)
        return message

    cell.network = answer_as_released
    cell.call(b"die")
