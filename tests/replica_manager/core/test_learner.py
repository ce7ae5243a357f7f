"""A server that rejoins without its state reads the log from the start, including its own earlier runs."""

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


def test_the_join_of_an_earlier_incarnation_does_not_make_a_learner_serve() -> None:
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


def test_a_new_member_proposes_the_entries_that_were_not_relayed() -> None:
    """A domain may stop between the request to join and its delivery, and only its own server reports that."""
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


def test_a_learner_that_delivers_the_departure_of_another_server_keeps_learning() -> None:
    core = new_core(core_settings(OWN, 2), 0, MemberState.LEARNING, incarnation=lambda: THIS_RUN)
    core.deliver(1, ServerLeft(2, False))
    assert core.member_state is MemberState.LEARNING


def presences(output: CoreOutput) -> list[tuple[int, str]]:
    """Return what a core tells others about itself."""
    return [(server, message.standing) for server, message in output.sends if isinstance(message, StatusMessage)]


def test_a_serving_server_answers_a_repeated_status_message() -> None:
    """The first message on a link may be lost, and the returning server would wait for ever."""
    core = new_core(core_settings(PEER, 1), 0)
    core.on_peer_message(OWN, StatusMessage(MemberState.RETURNING.value, 0), 0)
    assert presences(core.take_output()) == [(OWN, "serving")]
    core.on_peer_message(OWN, StatusMessage(MemberState.SERVING.value, 1), 0)
    assert presences(core.take_output()) == []


def test_a_learner_relays_only_to_peers_that_report_that_they_serve() -> None:
    """In the log that it has read so far, this server may be the only live one."""
    core = learner()
    core.deliver(1, ServerLeft(PEER, False))
    assert core.parts.restart.serving() == []
    core.on_peer_message(PEER, StatusMessage(MemberState.SERVING.value, 1), 0)
    assert core.parts.restart.serving() == [PEER]


def test_a_learner_begins_once_it_has_read_what_its_peer_had_read_even_if_nobody_sends_requests() -> None:
    """Its earlier runs have used names up to there. The one status message on a new link must suffice."""
    core = learner()
    core.deliver(1, ServerLeft(OWN, False))
    core.on_peer_message(PEER, Position(2, 2), 0)
    core.on_peer_message(PEER, StatusMessage(MemberState.SERVING.value, 2), 0)
    core.on_timer(1000)
    assert core.take_output().boots == []
    core.deliver(2, Entry(PEER, 1, 1, encode_entry(Suspected("s0.g2", "it is slow", 1))))
    core.on_timer(2000)
    assert core.take_output().boots == [("s1.g3", "")]


def test_a_peer_that_does_not_serve_tells_nothing_of_earlier_runs() -> None:
    """A learner may itself be behind what this server's earlier runs have done."""
    core = learner()
    core.deliver(1, ServerLeft(OWN, False))
    core.on_peer_message(PEER, StatusMessage(MemberState.LEARNING.value, 1), 0)
    core.on_timer(1000)
    assert core.take_output().boots == []
