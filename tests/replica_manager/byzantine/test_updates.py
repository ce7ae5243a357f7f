"""Rule X3 on one server: who sends the body of an update, and which updates a passive server keeps and believes."""

from hashlib import sha256

import pytest
from msgspec.msgpack import encode
from msgspec.structs import replace

from agreement.pbft.messages import Batch, Command, Request
from replica_manager.byzantine import passive
from replica_manager.byzantine.messages import Body, Update
from replica_manager.byzantine.passive import SUMMARY_BYTES, Passive, body_digest, is_body_sender, send_update
from tests.replica_manager.byzantine.lockstep import START_US
from tests.replica_manager.byzantine.one_server import OneServer, marks_of


def update_of(slot, *, size=1, passive=(3,), command=None):
    requests = [Request("alice", 0, slot, 0, (b"a",)), Request("s0", 0, slot, 0, (), command)]
    head, body = (
        Batch(START_US, b"", passive, tuple(requests)).head,
        encode(Body(marks_of(b""), ((slot, bytes(size)),))),
    )
    return Update(slot, body_digest(head, body), head, body)


def size_of(update):
    return len(update.body) + SUMMARY_BYTES * len(update.head.requests)


def bare(update):
    return Update(update.slot, update.digest)


class Following(OneServer):
    """The passive server 3."""

    def __init__(self):
        super().__init__(3)
        self.passive = Passive(self.context)

    def hear(self, *updates, sender=1):
        """Take updates, and return the delivered slot."""
        for update in updates:
            self.passive.on_update(sender, update)
        self.passive.deliver()
        self.settle()
        return self.agreement.delivered_slot

    def confirm(self, *updates):
        return self.hear(*map(bare, updates), sender=0)


@pytest.mark.parametrize(
    ("weights", "passive", "senders"),
    [((1, 1, 1, 1), (3,), [2, 1, 2]), ((1, 1, 0, 1, 1), (1,), [4, 3, 4]), ((3, 1, 1), (1, 2), [0, 0, 0])],
)
def test_the_active_backups_with_a_weight_take_turns_to_send_the_body_or_else_the_leader_does(
    weights, passive, senders
):
    servers = [OneServer(own, weights) for own in range(len(weights))]
    turns = [[one.own for one in servers if is_body_sender(one.context, one.decide(passive=passive))] for _ in senders]
    assert turns == [[sender] for sender in senders]


@pytest.mark.parametrize(("own", "size", "has_body"), [(2, 1, 1), (2, 10, 1), (2, 0, 0), (2, 11, 0), (1, 1, 0)])
def test_a_body_is_sent_with_its_head_and_only_in_turn_and_within_the_limit(monkeypatch, own, size, has_body):
    monkeypatch.setattr(passive, "BODY_BYTES_MAX", 10)
    server = OneServer(own)
    entry = server.decide(passive=(3,))
    send_update(server.context, entry, b"digest", bytes(size))
    full = Update(1, b"digest", entry.delivery.head, bytes(size))
    assert server.take("sends") == [(3, full if has_body else bare(full))]


def test_the_digest_is_the_one_that_release_0_2_0_computes():
    update = update_of(1)
    assert update.digest == sha256(update.head.digest + bytes(32) + update.body).digest()


def test_a_body_is_believed_once_a_second_server_has_sent_its_digest():
    server, update = Following(), update_of(1, size=100_000)
    assert server.hear(update, update) == server.hear(bare(update_of(1)), sender=2) == 0
    assert server.confirm(update) == 1
    assert server.journal[1].delivery.body == update.body


def test_digests_alone_deliver_nothing_and_only_the_first_update_of_a_peer_counts():
    server, update = Following(), update_of(1)
    assert server.confirm(update) == server.hear(bare(update)) == server.hear(update) == 0
    assert server.hear(update, sender=2) == 1


def test_a_server_that_was_active_in_a_slot_does_not_take_its_updates():
    server, update = Following(), update_of(1, passive=(2,))
    assert server.hear(update) == server.confirm(update) == 0


def test_a_body_that_does_not_match_its_digest_is_blamed_and_not_counted():
    server, update = Following(), update_of(1)
    assert server.hear(replace(update, body=update_of(1, size=2).body)) == server.confirm(update) == 0
    assert server.take("offenders") == [1]


def test_updates_are_kept_for_three_checkpoint_intervals_and_delivered_in_order():
    server, (first, second, *later) = Following(), [update_of(slot) for slot in range(1, 15)]
    server.hear(first)
    server.confirm(first)
    assert server.hear(*later) == server.confirm(*later) == server.hear(second) == 1
    assert server.confirm(second) == 13


def test_all_updates_can_be_forgotten():
    server, update = Following(), update_of(1)
    server.hear(update)
    server.passive.clear()
    assert server.confirm(update) == 0


@pytest.mark.parametrize("excess", [0, 1])
@pytest.mark.parametrize("command", [None, Command(bytes(1000))])
def test_beyond_its_allowance_a_peer_only_vouches(monkeypatch, command, excess):
    first, second = update_of(1), update_of(2, command=command)
    allowance = 7 + size_of(first) + size_of(second) + (len(encode([command])) if command else 0)
    monkeypatch.setattr(passive, "UNVERIFIED_BYTES_MAX", allowance)
    server = Following()
    server.hear(Update(9, bytes(32), None, bytes(7 + excess)), first, update_of(1), second)
    assert server.confirm(first, second) == 2 - excess
    assert server.hear(second, sender=2) == 2


def test_only_undelivered_slots_use_up_the_allowance(monkeypatch):
    monkeypatch.setattr(passive, "UNVERIFIED_BYTES_MAX", size_of(update_of(1)))
    server = Following()
    for slot in (1, 2, 3):
        server.passive.on_update(0, bare(update_of(slot)))
        assert server.hear(update_of(slot - 1), update_of(slot)) == slot
    server.hear(update_of(4, size=2))
    assert server.confirm(update_of(4, size=2)) == 3


def test_a_head_uses_up_the_allowance_too(monkeypatch):
    server, update = Following(), update_of(1)
    monkeypatch.setattr(passive, "UNVERIFIED_BYTES_MAX", len(update.body))
    assert server.hear(update) == server.confirm(update) == 0
