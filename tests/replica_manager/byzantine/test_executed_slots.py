"""Rules X1 and X3 on one server: which slots count as executed, and which results it vouches for."""

from hashlib import sha256

import pytest
from msgspec.msgpack import decode, encode

from agreement.pbft.messages import Checkpoint
from exec_wrapper.protocol.wire import Applied, Execute, Executed
from replica_manager.byzantine import execution
from replica_manager.byzantine.client_messages import Result
from replica_manager.byzantine.execution import Execution, Outcomes
from replica_manager.byzantine.messages import Body
from replica_manager.byzantine.passive import NOTHING_FOLDED, body_digest
from replica_manager.byzantine.replies import LOST, NO_REPLY, Replies, result_of
from replica_manager.protocol.requests import Outcome
from tests.replica_manager.byzantine.one_server import Fed, hello, marks_of


def result(reply):
    return Result(Outcome.ANSWERED, sha256(reply).digest(), reply)


class Executing(Fed):
    """A server whose domain replies with the payload. That is also the update, unless it begins with `get`."""

    def start(self):
        super().start()
        self.replies = Replies(self.context)
        self.listeners.append(self.replies.on_delivered)
        self.execution = Execution(self.context, self.replies, Outcomes(self.context))

    def serve(self, limit=None):
        for frame in self.frames(limit):
            if isinstance(frame, Execute):
                update = b"" if frame.payload.startswith(b"get") else frame.payload
                self.feed.take(Executed(frame.sequence, frame.payload, update))
            else:
                self.feed.take(Applied(frame.up_to))

    def advance(self):
        """Return the slot that agreement then counts as executed."""
        self.execution.advance(self.feed)
        self.settle()
        self.replies.flush()
        return self.agreement.executed_slot

    def work(self, limit=None):
        self.serve(limit)
        return self.advance()

    def vouched(self):
        return [update for _, update in self.take("sends")]

    def checkpoints(self):
        return {one.slot: one.outcome for one in self.votes if isinstance(one, Checkpoint)}


def with_slots(count, **options):
    server = Executing(**options)
    for _ in range(count):
        server.execute(b"a")
    return server


def test_results_leave_as_they_come_and_the_slot_counts_with_the_last_one():
    server = Executing()
    server.execute(b"earlier")
    server.work()
    server.take("replies")
    requests = [server.request(b"a", b"b", session=one, replier=1) for one in range(2)]
    entry = server.decide(*requests)
    progress = []
    for limit in (2, 3, 4, 5):
        slot = server.work(limit)
        progress.append((slot, [(one.request, one.first, one.results) for _, one in server.take("replies")]))
    assert progress == [
        (1, [(requests[0].digest, 0, (result(b"a"),))]),
        (1, [(requests[0].digest, 1, (result(b"b"),))]),
        (1, [(requests[1].digest, 0, (result(b"a"),))]),
        (2, [(requests[1].digest, 1, (result(b"b"),))]),
    ]
    assert entry.marks == marks_of(b"a", b"b", b"a", b"b")


def test_the_results_of_the_first_slot_after_the_base_may_come_one_by_one():
    server = Executing()
    entry = server.execute(b"a", b"b")
    assert (server.work(1), server.work(2), entry.marks) == (0, 1, marks_of(b"a", b"b"))


def test_each_request_of_a_slot_gets_its_own_results():
    server = Executing()
    first, second = server.request(b"a", b"b"), server.request(b"c", b"d", client="bob")
    server.decide(first, second)
    server.journal.skipped.add(4)
    server.work()
    assert server.replies.results_of(first.summary) == [result(b"a"), result(b"b")]
    assert server.replies.results_of(second.summary) == [result(b"c"), Result(Outcome.SKIPPED, NO_REPLY, b"")]


def test_every_checkpoint_that_is_passed_gets_a_vote_with_its_outcome():
    server = with_slots(9)
    assert server.work() == 9
    assert {slot: len(outcome) for slot, outcome in server.checkpoints().items()} == {4: 32, 8: 32}


@pytest.mark.parametrize("has_later_answer", [False, True])
def test_an_operation_that_took_effect_without_an_answer_has_a_lost_result_that_nobody_vouches_for(has_later_answer):
    server = with_slots(2)
    server.work()
    request = server.request(b"a", b"b", b"c")
    entry = server.decide(request, passive=(3,))
    server.execute(b"d")
    server.reboot(5)
    if not has_later_answer:
        server.reboot(6)
        server.advance()
    assert server.work() == 4
    last = result(b"c") if has_later_answer else LOST
    assert server.replies.results_of(request.summary) == [LOST, LOST, last]
    assert [result_of(entry.marks, one).digest for one in range(3)] == [NO_REPLY, NO_REPLY, last.digest]
    assert (server.vouched(), server.checkpoints()) == ([], {4: b""})


def test_answers_that_a_rebooted_domain_repeats_are_dropped():
    server = with_slots(2)
    server.work()
    server.take("replies")
    server.reboot(1)
    assert server.work() == 2
    assert (server.take("replies"), server.feed.answers) == ([], {})


# -- the claim to have the state -----------------------------------------------------------------------------------


@pytest.mark.parametrize(("cursor", "claimed"), [(5, 4), (4, 0)])
def test_the_claim_outlasts_a_reboot_unless_the_domain_comes_back_from_before_the_log(cursor, claimed):
    server = with_slots(4)
    server.work()
    server.feed.durable = 4
    server.journal.drop_through(4)
    server.feed.on_gone()
    assert server.advance() == 4
    server.feed.on_linked(hello(cursor))
    assert server.advance() == claimed


def test_the_claim_is_withdrawn_when_the_log_passes_a_stopped_domain_or_the_domain_is_empty():
    passed, empty = with_slots(4), with_slots(4)
    assert passed.work(3) == empty.work(3) == 3
    passed.feed.on_gone()
    passed.journal.drop_through(4)
    empty.feed.is_filled = False
    assert passed.advance() == empty.advance() == 0


def test_no_slot_counts_while_the_log_has_passed_the_disk_of_the_domain():
    server = with_slots(8)
    server.work(5)
    server.journal.drop_through(4)
    server.feed.durable = 3
    assert (server.work(), server.execution.needs_sync(server.feed), list(server.checkpoints())) == (0, True, [4])
    server.feed.durable = 4
    assert (server.work(), server.execution.needs_sync(server.feed)) == (8, False)


def test_after_a_restart_the_disk_is_known_to_reach_the_base_of_the_log():
    server = with_slots(5)
    server.agreement.history.cut(4, 0, 0)
    server.settle()
    server.start()
    server.reboot(5)
    assert server.work() == 5


def test_a_server_that_the_log_has_passed_continues_at_the_base_with_a_comparable_outcome():
    passed, other = with_slots(8), with_slots(8)
    passed.work(1)
    passed.journal.drop_through(4)
    passed.feed.on_filled(4)
    passed.feed.durable, passed.feed.sync_wanted = 4, None
    assert passed.work() == other.work() == 8
    assert passed.checkpoints()[8] == other.checkpoints()[8]


# -- vouching ------------------------------------------------------------------------------------------------------


def vouch(server, *operations):
    """Execute a slot whose body it is this server's turn to send, and return its update."""
    server.decide(server.request(*operations), passive=(2, 3))
    server.work()
    update, same = server.vouched()
    assert update is same
    return update


def test_an_update_has_every_result_and_only_the_updates_that_change_something():
    server = Executing()
    for first in (1, 4):
        update = vouch(server, b"a", b"get", b"b")
        assert decode(update.body, type=Body) == Body(marks_of(b"a", b"get", b"b"), ((first, b"a"), (first + 2, b"b")))
        assert update.digest == body_digest(update.head, update.body)
    assert server.execution.update_count == 4


def test_an_update_waits_for_the_log_and_is_not_sent_again_after_a_restart():
    server = Executing()
    server.is_disk_slow = True
    server.decide(server.request(b"a"), passive=(3,))
    server.work()
    assert not server.vouched()
    server.is_disk_slow = False
    server.settle()
    assert len(server.vouched()) == 1
    server.start()
    assert (server.work(), server.vouched()) == (1, [])


def test_updates_beyond_the_size_of_a_body_are_folded_into_the_digest_as_in_release_0_2_0(monkeypatch):
    monkeypatch.setattr(execution, "BODY_BYTES_MAX", 4)
    server = Executing()
    assert vouch(server, b"aa", b"bb").body
    operations = (b"aa", b"bbb", b"cccc")
    update, folded = vouch(server, *operations), sha256(NOTHING_FOLDED + encode([(3, b"aa"), (4, b"bbb")])).digest()
    rest = encode(Body(marks_of(*operations), ((5, b"cccc"),)))
    assert (update.body, update.digest) == (b"", body_digest(server.journal[2].delivery.head, rest, folded))


# -- adopting ------------------------------------------------------------------------------------------------------


def test_verified_updates_count_before_the_domain_has_them_and_give_the_outcome_of_an_active_server():
    active, passive = Executing(), Executing()
    for number in range(1, 5):
        request = active.request(b"a", b"get")
        active.decide(request, passive=(1,))
        passive.adopt(request, updates={2 * number - 1: b"a"})
    assert passive.advance() == active.work() == passive.execution.update_count == 4
    assert passive.checkpoints() == active.checkpoints()


def test_each_request_of_an_adopted_slot_gets_its_own_digests():
    server = Executing()
    server.update(b"earlier")
    requests = [server.request(b"a", b"b"), server.request(b"c", client="bob")]
    server.adopt(*requests, updates={})
    server.advance()
    for request in requests:
        server.replies.ask(request.summary, None)
    server.replies.flush()
    digests = [[one.digest for one in reply.results] for _, reply in server.take("replies")]
    assert digests == [[sha256(one).digest() for one in request.operations] for request in requests]


def test_adopted_slots_stop_counting_while_the_domain_lacks_more_than_may_be_buffered():
    server = Executing(buffer_bytes_max=20)
    for size in (100, 10, 10, 1, 1, 1):
        server.update(bytes(size))
    assert [server.advance(), server.work(1), server.work(2)] == [1, 4, 6]


def test_adopted_slots_do_not_count_beyond_a_domain_that_is_stuck():
    server = Executing()
    for _ in range(4):
        server.update(b"x")
    server.serve(1)
    server.feed.is_held = True
    assert server.advance() == 2


def test_strict_execution_neither_speculates_nor_wakes_a_passive_domain():
    server = with_slots(1)
    assert not server.execution.speculate(server.feed, is_paused=False)
    assert not server.execution.is_alert
