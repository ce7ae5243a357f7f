"""How a server gets its own entries to the leader: in order, within its limits, and again if they may be lost."""

import pytest

from agreement.changes import ServerLeft, WitnessReplaced
from agreement.errors import EntryTooLarge, NotAMember, ProposalQueueFull
from agreement.identifiers import Ballot
from agreement.paxos.messages import Forward, encode_message
from agreement.paxos.origin import ENTRY_OVERHEAD_BYTES
from tests.agreement.scripted import S0, S1, ScriptedServer, batch, ending, entry, follower


def forwarded(server: ScriptedServer) -> list[list[int]]:
    """Return the entry numbers in each `Forward`."""
    return [[one.number for one in forward.entries] for forward in server.sent(Forward)]


def test_entries_are_numbered_and_forwarded_once_and_in_order() -> None:
    server = follower()
    assert server.core.propose(b"x", server.now_ms) == 1
    server.pump()
    server.propose(b"x", b"x", b"x")
    assert server.sent(Forward, S0)[0] == Forward(1, 1, (entry(1, S1),))
    assert forwarded(server) == [[1], [2, 3, 4]]


def test_entries_wait_for_a_leader() -> None:
    server = ScriptedServer(S1)
    server.propose(b"x")
    server.advance(100)
    server.heartbeat()
    assert server.sent_ms(Forward) == [100]


def test_a_candidate_forwards_nothing_to_its_former_leader() -> None:
    server = ScriptedServer(S1)
    server.heartbeat()
    server.advance(600)
    server.propose(b"x")
    assert not server.sent(Forward)


def test_no_entry_is_forwarded_before_the_restart_is_durable() -> None:
    server = follower()
    server.is_disk_hung = True
    server.restart()
    server.heartbeat()
    server.propose(b"x")
    server.advance(100)
    server.sync()
    server.advance(250)
    assert server.sent_ms(Forward) == [100, 350]


@pytest.mark.parametrize(
    ("sizes", "pieces"),
    [
        ([400, 400, 400, 400, 400], [[1, 2], [3, 4], [5]]),
        ([2_000, 10, 2_000], [[1], [2], [3]]),
        ([500, 500], [[1], [2]]),
        ([500, 500 - ENTRY_OVERHEAD_BYTES] * 2, [[1, 2], [3, 4]]),
    ],
)
def test_a_long_queue_is_forwarded_in_parts(sizes: list[int], pieces: list[list[int]]) -> None:
    server = follower(part_bytes_max=1_000)
    server.propose(*(bytes(size) for size in sizes))
    assert forwarded(server) == pieces


def test_the_size_of_a_part_includes_the_encoding_of_its_entries() -> None:
    server = follower(part_bytes_max=1_000)
    server.propose(*[b""] * 300)
    assert max(len(encode_message(forward)) for forward in server.sent(Forward)) <= 1_000


def test_resends_back_off_to_four_seconds() -> None:
    server = follower()
    server.advance(100)
    server.clear()
    server.propose(b"x")
    server.advance(12_000)
    assert server.sent_ms(Forward) == [0, 250, 750, 1_750, 3_750, 7_750, 11_750]


def test_neither_later_entries_nor_deliveries_of_other_origins_delay_a_resend() -> None:
    server = follower()
    server.propose(b"x")
    server.advance(200)
    server.propose(b"x")
    server.learn(batch(1))
    server.advance(50)
    assert (server.sent_ms(Forward), forwarded(server)) == ([0, 200, 250], [[1], [2], [1, 2]])


def test_a_delivery_restarts_the_timeout_and_only_the_rest_is_resent() -> None:
    server = follower()
    server.propose(b"x", b"x", b"x")
    server.advance(900)
    server.clear()
    server.learn(batch(1, origin=S1))
    server.propose(b"x")
    server.advance(250)
    assert (server.sent_ms(Forward), forwarded(server)) == ([0, 250], [[4], [2, 3, 4]])
    assert server.core.undelivered_count == 3


def test_an_origin_whose_entries_are_all_delivered_is_idle_until_the_next_one() -> None:
    server = follower()
    server.propose(b"x", b"x")
    server.learn(batch(1, 2, origin=S1))
    server.advance(1_000)
    server.propose(b"x")
    assert (server.sent_ms(Forward), forwarded(server)) == ([0, 1_000], [[1, 2], [3]])


@pytest.mark.parametrize("is_new_configuration", [False, True])
def test_a_new_ballot_or_configuration_gets_all_entries_at_once_and_without_backoff(is_new_configuration: bool) -> None:
    server = follower()
    server.propose(b"x", b"x")
    server.advance(900)
    server.clear()
    if is_new_configuration:
        server.learn(ending(WitnessReplaced(0, 2)))
    server.heartbeat(Ballot(1 if is_new_configuration else 2, S0))
    server.advance(250)
    assert (server.sent_ms(Forward), forwarded(server)) == ([0, 250], [[1, 2], [1, 2]])


def test_entries_that_are_delivered_together_with_a_change_are_not_forwarded_again() -> None:
    server = follower()
    server.propose(b"x", b"x")
    server.learn(batch(1, origin=S1), ending(WitnessReplaced(0, 2)))
    server.heartbeat()
    assert forwarded(server) == [[1, 2], [2]]


def test_an_entry_may_have_exactly_the_largest_size() -> None:
    server = follower(entry_bytes_max=10)
    server.propose(bytes(10))
    with pytest.raises(EntryTooLarge):
        server.propose(bytes(11))


@pytest.mark.parametrize("limit", [{"own_entries_max": 2}, {"own_bytes_max": 2}])
def test_a_full_queue_takes_as_much_again_as_was_delivered(limit: dict[str, int]) -> None:
    server = follower(2, True, **limit)
    server.propose(b"x", b"x")
    with pytest.raises(ProposalQueueFull):
        server.propose(b"x")
    server.learn(batch(1, origin=S1))
    server.propose(b"x")
    with pytest.raises(ProposalQueueFull):
        server.propose(b"x")
    assert forwarded(server) == [[1, 2], [3]]


def test_a_removed_server_drops_its_entries_and_takes_no_more() -> None:
    server = follower()
    server.propose(b"x")
    server.learn(ending(ServerLeft(1, fenced=False)))
    assert server.core.undelivered_count == 0
    with pytest.raises(NotAMember):
        server.propose(b"x")


def test_an_entry_that_is_delivered_while_there_is_no_leader_leaves_no_timer() -> None:
    server = follower()
    server.propose(b"x")
    server.learn(ending(WitnessReplaced(0, 2)))
    server.advance(100)
    election_ms = server.core.next_timer_ms()
    server.learn(batch(1, origin=S1))
    server.advance(100)
    assert (server.core.undelivered_count, server.core.next_timer_ms()) == (0, election_ms)
