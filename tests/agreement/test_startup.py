"""The three ways to start a member. In each, the storage must match the identity."""

import random

import pytest

from agreement.errors import AmnesiaError
from agreement.identifiers import Identity, MemberId, first_number
from agreement.paxos.node import Node
from agreement.paxos.records import PREFIX, PREFIX_END, read_storage
from agreement.paxos.settings import AgreementSettings
from agreement.paxos.startup import Start
from agreement.paxos.witness import Witness
from tests.agreement.local_cell import S0, S1, W0, LocalCell

MEMBERS = [Identity(S0, 1), Identity(S1, 1), Identity(W0, 1)]
SETTINGS = AgreementSettings()


def bootstrapped(identity: Identity) -> tuple[tuple[bytes, bytes], ...]:
    """Return the storage of a member just after its bootstrap."""
    core: Node | Witness
    if identity.member.is_server:
        core = Node.bootstrap(identity, SETTINGS, MEMBERS, random.Random(0), 0)
    else:
        core = Witness.bootstrap(identity, SETTINGS, MEMBERS, 0)
    return tuple((write[0], write[1]) for write in core.take_output().writes)


def start_with_nothing(identity: Identity, start: Start) -> Node | Witness:
    """Start a member whose storage is empty."""
    if identity.member.is_server:
        return Node(identity, SETTINGS, MEMBERS, (), random.Random(0), 0, start=start)
    return Witness(identity, SETTINGS, MEMBERS, (), 0, start=start)


@pytest.mark.parametrize("member", [S0, W0])
def test_the_first_write_is_the_identity_record(member: MemberId) -> None:
    """If the storage is found empty later, it is known to have lost its content."""
    content = bootstrapped(Identity(member, 1))
    assert read_storage(content).identity == Identity(member, 1)


@pytest.mark.parametrize("member", [S0, W0])
def test_an_empty_storage_cannot_be_recovered(member: MemberId) -> None:
    """The member would vote under its old identity without its old votes."""
    with pytest.raises(AmnesiaError, match="belongs to no member"):
        start_with_nothing(Identity(member, 1), Start.RECOVERED)


def test_the_storage_of_another_member_or_incarnation_cannot_be_recovered() -> None:
    """Two processes would vote as the same acceptor."""
    for identity in (Identity(S1, 1), Identity(S0, 2)):
        with pytest.raises(AmnesiaError, match="belongs to s0#1"):
            Node.recovered(identity, SETTINGS, MEMBERS, bootstrapped(Identity(S0, 1)), random.Random(0), 0)


def test_a_bootstrap_needs_an_empty_storage_and_the_first_incarnation() -> None:
    """Otherwise the caller has mistaken a restart for a bootstrap."""
    with pytest.raises(AmnesiaError, match="cannot bootstrap: its storage is not empty"):
        Node(
            Identity(S0, 1),
            SETTINGS,
            MEMBERS,
            bootstrapped(Identity(S0, 1)),
            random.Random(0),
            0,
            start=Start.BOOTSTRAP,
        )
    with pytest.raises(AmnesiaError, match="another incarnation"):
        Node.bootstrap(Identity(S0, 2), SETTINGS, MEMBERS, random.Random(0), 0)


@pytest.mark.parametrize("member", [S0, W0])
def test_a_member_without_state_needs_a_new_incarnation(member: MemberId) -> None:
    """The old incarnation has made promises that the member no longer knows."""
    with pytest.raises(AmnesiaError, match="never used"):
        start_with_nothing(Identity(member, 1), Start.WITHOUT_STATE)


def test_a_member_without_state_erases_its_storage() -> None:
    """This is its first write, so that a later restart finds nothing of the damaged state."""
    cell = LocalCell()
    cell.elect()
    cell.crash(S1)
    node = Node.without_state(Identity(S1, 2), SETTINGS, MEMBERS, random.Random(0), 0)
    storage = cell.storages[S1]
    storage.write(node.take_output().writes)
    stored = read_storage(storage.scan(PREFIX, PREFIX_END))
    assert (stored.identity, stored.configurations) == (Identity(S1, 2), {})


def test_each_restart_begins_a_new_series_of_entry_numbers() -> None:
    """Numbers that may still be in transit are never used for other entries."""
    cell = LocalCell()
    cell.elect()
    assert cell.propose(S1, b"before") == first_number(0)
    cell.run()
    for restart_count in (1, 2):
        cell.crash(S1)
        cell.restart(S1)
        assert cell.propose(S1, b"after %d" % restart_count) == first_number(restart_count)
        cell.advance(2_000)
    assert cell.payloads(S0) == [b"before", b"after 1", b"after 2"]
