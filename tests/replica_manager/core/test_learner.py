"""A server that comes back without its memory reads the order from the begin, and its own former lives in it."""

from agreement.changes import Entry, ServerJoined, ServerLeft
from replica_manager.core.cell.entries import Stopped, Suspected, encode_entry
from replica_manager.core.cell.state import encode_joiners
from replica_manager.core.manager import ManagerCore
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import Position, StatusMessage
from tests.replica_manager.core.lockstep_cell import core_settings, new_core

OWN, PEER = 1, 0
EARLIER_RUN, THIS_RUN = 77, 78


def learner() -> ManagerCore:
    """Return server 1, which knows nothing."""
    return new_core(core_settings(OWN, 1), 0, MemberState.LEARNING, incarnation=lambda: THIS_RUN)


def join(incarnation: int, generation: int) -> ServerJoined:
    """Return the entry with which server 1 joined, or joins."""
    joiners = encode_joiners(DomainId(f"s1.g{generation}"), DomainId(f"s1.g{generation + 1}"))
    return ServerJoined(OWN, incarnation, joiners)


def test_a_join_of_a_former_life_makes_nobody_serve() -> None:
    """It would open its ports, and wait for ever for a cell that has gone on without it."""
    core = learner()
    core.deliver(1, ServerLeft(OWN, False))
    core.deliver(2, join(EARLIER_RUN, 3))
    core.deliver(3, ServerLeft(OWN, False))
    assert core.member_state is MemberState.LEARNING
    assert OWN in core.parts.membership.learners
    core.deliver(4, join(THIS_RUN, 5))
    assert core.member_state is MemberState.SERVING
    assert OWN not in core.parts.membership.learners


def test_what_nobody_has_ordered_for_a_learner_it_orders_itself_once_it_serves() -> None:
    """A domain may end between the request to join with it and the answer; only its own server tells of that."""
    core = learner()
    core.deliver(1, ServerLeft(OWN, False))
    ended = encode_entry(Stopped("s1.g6", "it crashed", 1))
    output = CoreOutput()
    output.proposals.append(ended)
    core.parts.membership.relay(output)
    assert (output.proposals, output.sends) == ([], []), "nobody is there to ask"
    core.deliver(2, join(THIS_RUN, 5))
    assert core.take_output().proposals.count(ended) == 1
    core.on_timer(100_000)
    assert ended not in core.take_output().proposals


def test_who_was_there_from_the_start_and_reads_that_another_one_left_goes_on_learning() -> None:
    core = new_core(core_settings(OWN, 2), 0, MemberState.LEARNING, incarnation=lambda: THIS_RUN)
    core.deliver(1, ServerLeft(2, False))
    assert core.member_state is MemberState.LEARNING


def presences(output: CoreOutput) -> list[tuple[int, str]]:
    """Return what a core tells others about itself."""
    return [(server, message.standing) for server, message in output.sends if isinstance(message, StatusMessage)]


def test_who_serves_answers_one_that_asks_again() -> None:
    """What was said when the link came up may be lost, and a server that returned would wait for it for ever."""
    core = new_core(core_settings(PEER, 1), 0)
    core.on_peer_message(OWN, StatusMessage(MemberState.RETURNING.value, 0), 0)
    assert presences(core.take_output()) == [(OWN, "serving")]
    core.on_peer_message(OWN, StatusMessage(MemberState.SERVING.value, 1), 0)
    assert presences(core.take_output()) == []


def test_only_peers_that_say_so_take_entries_of_a_learner() -> None:
    """In the order as far as it is read, this server itself may be the only one that lives."""
    core = learner()
    core.deliver(1, ServerLeft(PEER, False))
    assert core.parts.restart.serving() == []
    core.on_peer_message(PEER, StatusMessage(MemberState.SERVING.value, 1), 0)
    assert core.parts.restart.serving() == [PEER]


def test_a_learner_begins_once_it_has_read_what_its_peer_had_read_even_if_nobody_sends_requests() -> None:
    """Its former lives have used names up to there.  What a peer says once, when a link is new, has to suffice."""
    core = learner()
    core.deliver(1, ServerLeft(OWN, False))
    core.on_peer_message(PEER, Position(2, 2), 0)
    core.on_peer_message(PEER, StatusMessage(MemberState.SERVING.value, 2), 0)
    core.on_timer(1000)
    assert core.take_output().boots == []
    core.deliver(2, Entry(PEER, 1, 1, encode_entry(Suspected("s0.g2", "it is slow", 1))))
    core.on_timer(2000)
    assert core.take_output().boots == [("s1.g3", "")]


def test_a_peer_that_does_not_serve_tells_nothing_of_former_lives() -> None:
    """A learner may itself be behind what this server's former lives have done."""
    core = learner()
    core.deliver(1, ServerLeft(OWN, False))
    core.on_peer_message(PEER, StatusMessage(MemberState.LEARNING.value, 1), 0)
    core.on_timer(1000)
    assert core.take_output().boots == []
