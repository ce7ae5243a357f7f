"""A message that depends on writes waits for these writes only, and keeps its order."""

import pytest

from agreement.identifiers import Identity
from agreement.output import NOTHING, Outbox
from agreement.paxos.messages import Announce, Message
from agreement.storage import Put
from tests.agreement.local_cell import S0, S1

ONE, TWO, THREE = Announce(1, 1), Announce(1, 2), Announce(1, 3)


@pytest.fixture
def outbox() -> Outbox:
    """Return the outbox of server 0."""
    return Outbox(Identity(S0, 1))


def sends(outbox: Outbox) -> list[Message]:
    """Return the messages that may be sent now."""
    return [message for _, message in outbox.take().sends]


def test_without_a_write_under_way_nothing_waits(outbox: Outbox) -> None:
    """An idle disk costs no time."""
    outbox.send_when_durable(S1, ONE)
    assert sends(outbox) == [ONE]
    assert outbox.take() is NOTHING


def test_a_message_waits_for_what_was_written_before_it(outbox: Outbox) -> None:
    """This includes writes that the caller has not taken yet."""
    outbox.write(Put(b"1", b""))
    outbox.send_when_durable(S1, ONE)
    outbox.send(S1, TWO)
    output = outbox.take()
    assert ([message for _, message in output.sends], output.token) == ([TWO], 1)
    outbox.send_when_durable(S1, THREE)
    assert sends(outbox) == []
    outbox.persisted(1)
    assert sends(outbox) == [ONE, THREE]


def test_confirming_a_token_confirms_all_lower_ones(outbox: Outbox) -> None:
    """The next sync makes all batches durable that have arrived during the previous one."""
    for message in (ONE, TWO, THREE):
        outbox.write(Put(b"1", b""))
        outbox.send_when_durable(S1, message)
        assert outbox.take().sends == ()
    outbox.persisted(2)
    assert sends(outbox) == [ONE, TWO]
    outbox.persisted(1)
    assert sends(outbox) == []
    outbox.persisted(3)
    assert sends(outbox) == [THREE]


def test_a_message_to_the_member_itself_is_not_output(outbox: Outbox) -> None:
    """Its own vote counts once it is durable, like any other."""
    outbox.write(Put(b"1", b""))
    outbox.send_when_durable(S0, ONE)
    outbox.take()
    assert not outbox.local
    outbox.persisted(1)
    assert list(outbox.local) == [ONE]
    assert outbox.take() is NOTHING


def test_confirming_an_unissued_token_is_an_error(outbox: Outbox) -> None:
    """A write cannot be durable before the caller has taken it."""
    with pytest.raises(AssertionError, match="never issued"):
        outbox.persisted(1)
