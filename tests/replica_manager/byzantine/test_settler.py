"""When a server votes on unsettled operations, abstains, and submits a settlement."""

import msgspec
import pytest
from msgspec.structs import replace

from replica_manager.byzantine.best_effort import Answer, Settler
from replica_manager.byzantine.settlement import ResultVote, Settle, update_bytes_max
from tests.agreement.pbft.fake_signer import key_of
from tests.replica_manager.byzantine.settling import SettlingBench, answer
from tests.replica_manager.byzantine.workbench import ELECTION_MS, EXECUTION_LIMIT_MS, STALL_MS

ROUND_MS = 5 * STALL_MS
"""One turn for each of four servers, and one more."""
LEADER = 0


class Server(SettlingBench):
    def start(self):
        super().start()
        self.sent, self.submitted = [], []
        self.settler = Settler(self.agreement, EXECUTION_LIMIT_MS, self.sent.append, self._submit)

    def _submit(self, data, attachments):
        votes = msgspec.msgpack.decode(attachments[0], type=list[tuple[int, ResultVote]])
        self.submitted.append((msgspec.msgpack.decode(data, type=Settle), sorted(dict(votes)), attachments[1:]))

    def hear(self, peer, *results, first=1):
        self.settler.receive(peer, self.vote(peer, first, *results))

    def step(self, *results, after_ms=0, first=1, unable_count=0):
        self.sent.clear()
        self.submitted.clear()
        self.wait(after_ms)
        self.settler.step(first, [answer(one) if isinstance(one, str) else one for one in results], unable_count)
        return self

    def check_submits_after(self, duration_ms, *results):
        assert not self.step(*results, after_ms=duration_ms - 1).submitted
        assert self.step(*results, after_ms=1).submitted


@pytest.fixture
def server():
    return Server()


@pytest.fixture
def leader():
    return Server(LEADER)


# -- voting ------------------------------------------------------------------------------------------------------


def test_a_server_votes_once_per_round_and_repeats_that_vote(server):
    assert server.step().sent == []
    vote = server.vote(1, 1, "xr", "yr")
    assert server.step("xr", "yr").sent == [vote]
    assert server.step("xr", "yr", "zr", after_ms=STALL_MS - 1).sent == []
    assert server.step("xr", "yr", "zr", after_ms=1).sent == [vote]
    assert server.step("zr", first=3).sent == [server.vote(1, 3, "zr")]


def test_there_is_no_vote_without_an_unsettled_operation_or_a_usable_key(server):
    assert server.step("xr", first=0).sent == []
    server.signer.bar(key_of(1))
    assert server.step("xr").sent == []


def test_a_vote_is_cut_to_the_length_that_peers_accept():
    server = Server(request_bytes_max=4096)
    assert server.step("xr", "yr").sent == [server.vote(1, 1, "xr")]
    server.hear(0, "xr", "yr")
    assert not server.step("xr").step("xr", after_ms=ROUND_MS).submitted
    server.hear(0, "xr")
    assert server.step("xr").step("xr", after_ms=ROUND_MS).submitted


def test_a_server_abstains_at_once_from_an_operation_that_kills_its_domain(server):
    assert server.step("xr", "-", "yr").sent == [server.vote(1, 1, "xr", "-")]


def test_a_server_abstains_at_once_from_an_update_that_no_settlement_can_carry(server):
    largest, too_large = (Answer.of(bytes(update_bytes_max(server.membership) + more), b"") for more in (0, 1))
    assert server.step(largest, too_large, "yr").sent == [server.vote(1, 1, largest, "-")]


def test_a_server_that_cannot_execute_abstains_after_the_execution_limit(server):
    server.step(unable_count=2)
    assert server.step(unable_count=2, after_ms=EXECUTION_LIMIT_MS - 1).sent == []
    assert server.step(after_ms=1).sent == []
    assert server.step(unable_count=2).sent == [server.vote(1, 1, "-", "-")]


@pytest.mark.parametrize(
    ("results", "is_needed"), [(("xr",), False), (("xr", "xr"), False), (("xr", "xs"), True), (("-", "-"), True)]
)
def test_a_server_that_cannot_execute_abstains_earlier_if_the_others_keep_disagreeing(server, results, is_needed):
    for peer, result in zip((0, 2), results, strict=False):
        server.hear(peer, result)
    server.step(unable_count=1)
    assert server.step(unable_count=1, after_ms=ROUND_MS - 1).sent == []
    assert server.step(unable_count=1, after_ms=1).sent == [server.vote(1, 1, "-")] * is_needed


def test_only_a_result_replaces_an_abstention(server):
    server.step("-")
    assert server.step("-").sent == []
    assert server.step("xr").sent == [server.vote(1, 1, "xr")]


def test_a_round_is_overdue_after_every_server_has_had_its_turn(server):
    server.wait(ROUND_MS)
    assert not server.settler.is_overdue
    server.step().wait(ROUND_MS - 1)
    assert not server.settler.is_overdue
    server.wait(1)
    assert server.settler.is_overdue


@pytest.mark.parametrize(
    ("firsts", "reported"), [({}, 0), ({0: 5, 2: 6}, 0), ({0: 5, 2: 9, 3: 5}, 5), ({0: 5, 7: 5}, 0), ({0: 5, 1: 5}, 0)]
)
def test_the_oldest_unsettled_operation_is_believed_from_two_peers(server, firsts, reported):
    for peer, first in firsts.items():
        server.hear(peer, "xr", first=first)
    assert server.settler.reported_first() == reported


# -- submitting --------------------------------------------------------------------------------------------------


def test_the_leader_submits_all_decided_operations_at_once_and_each_update_once(leader):
    leader.hear(2, "xr", "_r", "xr", "yr")
    assert leader.step("xr", "_r", "xr", "yr", "zr").submitted == [(Settle(1, 4), [0, 2], (b"x", b"y"))]


@pytest.mark.parametrize(("own", "turn"), [(1, 1), (2, 2), (3, 3)])
def test_the_other_servers_submit_in_turn_once_two_have_voted(own, turn):
    server = Server(own)
    server.step("xr").wait(ROUND_MS)
    server.hear(0, "xr")
    server.step("xr")
    server.check_submits_after(turn * STALL_MS, "xr")


def test_the_server_whose_settlement_counted_last_submits_at_once(server):
    server.settler.last_submitter = "s1"
    server.hear(0, "xr")
    assert server.step("xr").submitted


def test_a_settlement_is_submitted_again_after_growing_pauses(leader):
    leader.hear(2, "xr")
    leader.step("xr")
    for factor in (2, 4, 8):
        leader.check_submits_after(factor * ELECTION_MS, "xr")
    leader.hear(2, "yr", first=2)
    assert leader.step("yr", first=2).submitted


@pytest.mark.parametrize(("peer", "change"), [(2, {"first": 2}), (2, {"epoch": 1}), (7, {})])
def test_a_vote_of_another_round_or_of_a_stranger_is_left_out(leader, peer, change):
    leader.settler.receive(peer, replace(leader.vote(peer, 1, "xr"), **change))
    leader.hear(3, "xr")
    assert leader.step("xr").submitted == [(Settle(1, 1), [0, 3], (b"x",))]


def test_a_vote_with_a_bad_signature_is_dropped_and_its_sender_blamed(leader):
    leader.settler.receive(2, leader.vote(3, 1, "xr"))
    leader.hear(3, "xr")
    assert not leader.step("xr").submitted
    assert [event.server for event in leader.agreement.outbox.take().events] == [2]
    assert leader.step("xr").submitted == [(Settle(1, 1), [0, 3], (b"x",))]


def test_a_server_does_not_submit_an_update_that_it_lacks(leader):
    for peer in (2, 3):
        leader.hear(peer, "yr")
    assert not leader.step("xr").submitted


def test_a_server_without_results_can_submit_a_read(leader):
    for peer in (2, 3):
        leader.hear(peer, "_r")
    assert leader.step().submitted == [(Settle(1, 1), [2, 3], ())]


def test_an_operation_is_voided_only_after_the_missing_server_has_had_time_to_vote(leader):
    leader.hear(2, "yr", "_r")
    leader.hear(3, "zr", "_r")
    leader.step("xr")
    leader.check_submits_after(ROUND_MS, "xr")
    assert leader.submitted == [(Settle(1, 1), [0, 2, 3], ())]


@pytest.mark.parametrize(("missing_bytes", "count"), [(0, 4), (1, 1)])
def test_a_settlement_ends_before_the_first_update_that_does_not_fit(leader, missing_bytes, count):
    large = Answer.of(bytes(update_bytes_max(leader.membership) - 1 + missing_bytes), b"")
    results = ("xr", large, "_r", "_r", "yr")
    leader.hear(2, *results)
    assert leader.step(*results).submitted[0][0] == Settle(1, count)
