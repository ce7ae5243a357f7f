"""Passive servers: verified updates, the suspended domain, the switch and the return."""

import pytest
from msgspec.structs import replace

from exec_wrapper.protocol.wire import ApplyUpdates
from replica_manager.byzantine import execution, passive
from replica_manager.byzantine.client_messages import Recall
from replica_manager.byzantine.messages import Update
from tests.replica_manager.byzantine.lockstep import Cell


def test_a_passive_domain_executes_nothing_and_is_resumed_only_for_a_refresh():
    cell = Cell("rebft")
    cell.write(4)
    domain = cell[3].domain
    assert domain.is_suspended
    assert not domain.rows
    assert cell[3].core.status().executed_slot == cell[3].core.status().stable_slot == 4
    cell.write(1)
    assert domain.is_suspended
    assert (domain.executed, domain.applied) == ([], [1, 2, 3, 4, 5])
    assert cell.has_equal_states()


def test_the_backups_take_turns_to_send_the_body():
    cell = Cell("rebft")
    cell.write(4)
    updates = [(sender, message) for sender, _, message in cell.sent if isinstance(message, Update)]
    assert len(updates) == 12
    assert [sender for sender, update in updates if update.body] == [2, 1, 2, 1]


def test_updates_travel_together_after_a_delay_or_at_a_checkpoint():
    cell = Cell("rebft", update_delay_ms=1000)
    cell.write(6)
    assert cell[3].core.status().executed_slot == 4
    cell.run(50)
    assert cell[3].core.status().executed_slot == 6
    assert not cell[3].domain.executed


def test_a_passive_server_answers_a_repetition_with_digests_and_another_server_is_the_replier():
    cell = Cell("rebft")
    request = cell.call(b"set a 1", b"get a", replier=3)
    assert {server: result.reply for server, result in cell.results(request, 1).items()} == {0: b"1", 1: None, 2: None}
    cell[3].core.on_client("alice", Recall(request.summary, (1,)), cell.now_ms)
    cell.settle()
    assert cell.results(request, 1)[3] == cell.results(request, 1)[1]


@pytest.mark.parametrize("is_consistent", [False, True])
def test_a_wrong_body_is_not_applied_and_the_server_executes_for_itself(is_consistent):
    def falsify(sender, _receiver, message):
        if not isinstance(message, Update) or not message.body or sender != 2:
            return message
        body = message.body.replace(b"a right", b"a wrong")
        return replace(
            message, body=body, digest=passive.body_digest(message.head, body) if is_consistent else message.digest
        )

    cell = Cell("rebft")
    cell.network = falsify
    cell.call(b"set a right")
    cell.run_until(lambda: cell[3].domain.executed == [1])
    assert bool(cell[3].seen("server_misbehaved")) != is_consistent
    cell.network = lambda _sender, _receiver, message: message
    cell.write(5)
    assert cell[3].domain.executed == [1]
    assert cell.has_equal_states()


def test_results_that_exceed_a_body_are_still_compared(monkeypatch):
    monkeypatch.setattr(execution, "BODY_BYTES_MAX", 100)
    cell = Cell("rebft")
    cell[2].domain.luck = cell[0].domain.luck = b"x" * 200
    cell[1].domain.luck = b"y" * 200
    cell.call(b"random a", b"set b 1")
    updates = [message for _, _, message in cell.sent if isinstance(message, Update)]
    assert not any(update.body for update in updates)
    assert len({update.digest for update in updates}) == 2
    cell.run_until(lambda: cell[3].domain.executed)


def test_unverified_updates_are_bounded(monkeypatch):
    monkeypatch.setattr(passive, "UNVERIFIED_BYTES_MAX", 3000)
    cell = Cell("rebft")
    for slot in range(100):
        cell.send(2, 3, Update(slot, bytes(32), None, bytes(1000)))
    kept = [update for updates in cell[3].core._passive._updates.values() for update in updates.values()]
    assert (len(kept), sum(len(update.body) for update in kept)) == (12, 3000)


def test_a_refresh_is_split_into_frames_of_bounded_size():
    cell = Cell("rebft", refresh_updates_max=1000, refresh_bytes_max=300)
    frames, receive = [], cell[3].domain.receive
    cell[3].domain.receive = lambda frame: frames.append(frame) or receive(frame)
    cell.call(*[b"set k%d %b" % (number, b"x" * 100) for number in range(5)], b"get k0")
    assert [(frame.up_to, len(frame.updates)) for frame in frames if isinstance(frame, ApplyUpdates)] == [
        (2, 2),
        (4, 2),
        (6, 1),
    ]


def test_a_passive_server_without_a_working_domain_signs_no_checkpoint():
    cell = Cell("rebft", buffer_bytes_max=30, execution_limit_ms=100_000)
    cell[3].domain.is_hanging = True
    cell.write(12)
    assert cell[3].core.status().executed_slot < 8
    assert cell[3].core.status().delivered_slot == 12


def test_the_passive_server_takes_over_from_a_silent_one_and_becomes_passive_again_later():
    cell = Cell("rebft")
    cell.write(3)
    cell[1].is_up = False
    request = cell.call(b"set a 1")
    cell.write(1)
    assert 3 in cell.results(request)
    assert not cell[3].domain.is_suspended
    assert cell.has_equal_states(0, 2, 3)
    cell[1].start()
    cell.run(500)
    cell.write(12)
    assert [event["passive"] for event in cell[0].seen("passive_set_changed")] == [[3], [], [1]]
    assert cell[1].domain.is_suspended
