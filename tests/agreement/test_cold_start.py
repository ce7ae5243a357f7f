"""The handshake by which the servers of a cell without witnesses resume after a restart, message by message."""

import pytest

from agreement.changes import ServerLeft
from agreement.identifiers import MemberId
from agreement.output import RejoinNeeded, ServerRestarted
from agreement.paxos.context import Role
from agreement.paxos.messages import CatchUp, ForwardChange, Prepare, Promise, Resume, Starting, Superseded
from agreement.paxos.records import BaseRecord
from tests.agreement.scripted import FIRST, S0, S1, S2, ScriptedServer, ending, follower

LEFT = ServerLeft(2, fenced=True)


def restarted(own: MemberId = S1, servers: int = 2, vouched: tuple[int, ...] = ()) -> tuple[ScriptedServer, int]:
    """Return a server that has just restarted, and the id of its process."""
    server = ScriptedServer(own, servers, has_witnesses=False)
    server.restart(vouched=vouched)
    server.advance(0)
    return server, server.sent(Starting)[0].boot


def test_a_restarted_server_only_tells_the_others_that_it_is_starting() -> None:
    server, boot = restarted(servers=3)
    server.prepare(FIRST)
    server.advance(750)
    assert server.sent_ms(Starting, S0) == server.sent_ms(Starting, S2) == [0, 250, 500, 750]
    assert set(server.sent(Starting)) == {Starting(1, 1, boot, ())}
    assert (server.core.role, server.sent(Promise), server.sent(Prepare)) == (Role.STARTING, [], [])


def test_each_new_process_of_another_server_is_acknowledged_at_once() -> None:
    server, _ = restarted()
    server.clear()
    for other_boot in (70, 70, 71):
        server.receive(S0, Starting(1, 1, other_boot, ()))
    assert [message.heard for message in server.sent(Starting)] == [((0, 70),), ((0, 71),)]
    assert server.core.role is Role.STARTING


@pytest.mark.parametrize(("own", "other", "campaign_ms"), [(S0, S1, 0), (S1, S0, 600)])
def test_a_server_resumes_when_the_other_has_heard_of_this_process(
    own: MemberId, other: MemberId, campaign_ms: int
) -> None:
    server, boot = restarted(own)
    server.advance(200)
    server.receive(other, Starting(1, 1, 70, ((own.number, boot),)))
    server.clear()
    server.advance(campaign_ms)
    assert (server.campaigns_ms(), server.sent(Starting)) == ([campaign_ms], [])


def test_a_confirmation_ends_with_the_process_that_gave_it() -> None:
    server, boot = restarted(servers=3)
    server.receive(S0, Starting(1, 1, 70, ((1, boot),)))
    server.receive(S0, Starting(1, 1, 71, ()))
    server.receive(S2, Starting(1, 1, 90, ((1, boot),)))
    assert server.core.role is Role.STARTING


def test_a_confirmation_from_another_incarnation_does_not_count() -> None:
    server, boot = restarted()
    server.receive(S0, Starting(1, 2, 70, ((1, boot),)))
    assert server.core.role is Role.STARTING


def test_confirmations_do_not_carry_over_to_the_next_configuration() -> None:
    server, boot = restarted(servers=3)
    server.receive(S0, Starting(1, 1, 70, ((1, boot),)))
    server.learn(ending(LEFT))
    server.advance(250)
    assert (server.core.role, server.sent(Starting)[-1]) == (Role.STARTING, Starting(2, 1, boot, ()))


@pytest.mark.parametrize(("left", "role"), [(0, Role.FOLLOWER), (1, Role.LEARNER)])
def test_the_handshake_ends_when_the_log_shows_that_one_of_two_servers_has_left(left: int, role: Role) -> None:
    server, _ = restarted()
    server.learn(ending(ServerLeft(left, fenced=True)))
    assert server.core.role is role


@pytest.mark.parametrize(("other_boot", "events"), [(70, []), (71, [ServerRestarted(0, 1)])])
def test_a_running_server_names_the_processes_that_take_part(other_boot: int, events: list[ServerRestarted]) -> None:
    server, boot = restarted()
    server.receive(S0, Starting(1, 1, 70, ((1, boot),)))
    server.receive(S0, Starting(1, 1, other_boot, ()))
    (resume,) = server.sent(Resume, S0)
    assert (resume.asked_by, dict(resume.boots)) == (other_boot, {0: 70, 1: boot})
    assert server.reported(ServerRestarted) == events


def test_a_server_outside_the_configuration_does_not_answer() -> None:
    server = follower(has_witnesses=False)
    server.restart(incarnation=2)
    server.receive(S0, Starting(1, 1, 70, ()))
    assert not server.sent(Resume)


def test_a_server_resumes_if_a_running_one_names_its_process_and_then_names_the_same_ones() -> None:
    server, boot = restarted()
    server.receive(S0, Resume(1, 1, boot, ((0, 70), (1, boot))))
    assert server.core.role is Role.FOLLOWER
    server.receive(S0, Starting(1, 1, 70, ()))
    assert dict(server.sent(Resume)[0].boots) == {0: 70, 1: boot}


def test_a_server_must_rejoin_if_a_running_one_does_not_name_its_process() -> None:
    server, boot = restarted()
    server.receive(S0, Resume(1, 1, boot, ((0, 70), (1, boot + 1))))
    assert (server.core.role, server.reported(RejoinNeeded)) == (Role.STARTING, [RejoinNeeded(1, 0)])


@pytest.mark.parametrize("mismatch", ["process", "configuration", "has resumed"])
def test_an_outdated_answer_does_not_make_a_server_rejoin(mismatch: str) -> None:
    server, boot = restarted()
    if mismatch == "has resumed":
        server.receive(S0, Starting(1, 1, 70, ((1, boot),)))
    server.receive(S0, Resume(2 if mismatch == "configuration" else 1, 1, boot + (mismatch == "process"), ()))
    assert not server.reported(RejoinNeeded)


def test_a_server_that_was_declared_lost_is_not_awaited_and_its_removal_is_requested() -> None:
    server, boot = restarted(servers=3, vouched=(2,))
    server.receive(S0, Starting(1, 1, 70, ((1, boot),)))
    assert (server.core.role, server.sent(ForwardChange, S0)) == (Role.FOLLOWER, [ForwardChange(1, 1, LEFT)])


def test_a_starting_server_in_an_earlier_configuration_is_told_of_the_current_one() -> None:
    server = follower(servers=3, has_witnesses=False)
    server.learn(ending(LEFT))
    server.receive(S2, Starting(1, 1, 70, ()))
    assert server.sent(Superseded, S2) == [Superseded(2, 1, server.core.configuration)]


def test_a_starting_server_in_a_later_configuration_is_asked_for_the_log_at_once() -> None:
    server, _ = restarted(servers=3)
    server.receive(S0, Starting(2, 1, 70, ()))
    server.advance(0)
    server.learn(ending(LEFT))
    server.advance(300)
    assert (server.receivers(CatchUp), server.sent_ms(CatchUp)) == ([S0], [0])


@pytest.mark.parametrize(("has_promised", "role"), [(True, Role.STARTING), (False, Role.FOLLOWER)])
def test_a_configuration_in_which_an_earlier_process_took_part_needs_a_handshake(
    has_promised: bool, role: Role
) -> None:
    server = follower(servers=3, has_witnesses=False)
    server.heartbeat(decided=0)
    server.advance(1_000)
    server.offer_snapshot(BaseRecord(server.cell.after(LEFT), 0, 1, ()))
    if has_promised:
        server.prepare(FIRST)
    server.restart()  # the snapshot is lost
    server.advance(0)
    for peer in (S0, S2):
        server.receive(peer, Starting(1, 1, 70, ((1, server.sent(Starting)[0].boot),)))
    server.learn(ending(LEFT))
    assert server.core.role is role
