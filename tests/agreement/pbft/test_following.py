"""The roles of a cell, and what a `Follow` does to the agreement state: `docs/internals/rules.md`, Y2, Y7 and Y9."""

import itertools
from hashlib import sha256
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from agreement.pbft import following
from agreement.pbft.certificates import Signatures
from agreement.pbft.epochs import Epochs
from agreement.pbft.following import CopiedUpdate, pieces_of
from agreement.pbft.membership import FOLLOWER, OPERATOR, Copied, Membership, Pairing, Role, Source
from agreement.pbft.messages import AgreementState, Batch, Command, Follow, Reconfigure, Request
from agreement.pbft.state import Delivery, Ledger
from tests.agreement.pbft.fake_signer import RULES, FakeSigner, handover_of, key_of, membership_of

SOURCE = Source(b"h" * 32, Copied(100, 7, b"before"), key_of(FOLLOWER))
STANDBY = membership_of().with_pairing(Pairing(Role.STANDBY, SOURCE))
FOLLOW, UPDATE = Follow(SOURCE.history, 100, 103, b"before", b"after"), CopiedUpdate(102, 9, b"update")
_numbers = itertools.count(1)


def requests_of(follow: Follow, *updates: CopiedUpdate, standby: Membership = STANDBY) -> list[Request]:
    return [Request(FOLLOWER, 0, next(_numbers), 0, (data,), one) for one, data in pieces_of(standby, follow, updates)]


def deliver(ledger: Ledger, *requests: Request) -> Delivery:
    batch = Batch(1, b"", (), requests)
    return ledger.deliver(batch.head, batch, None)


def test_a_range_advances_the_certified_state_and_is_renumbered() -> None:
    ledger = Ledger(AgreementState(STANDBY))
    delivery = deliver(ledger, *requests_of(FOLLOW, UPDATE))
    assert (delivery.sequence, delivery.updates) == (3, ((2, 9, b"update"),))
    stored = msgspec.msgpack.decode(msgspec.msgpack.encode(ledger.snapshot()), type=AgreementState)
    assert Ledger(stored).copied == Copied(103, 9, b"after")
    assert msgspec.json.decode(msgspec.json.encode(STANDBY), type=Membership).cell_id == STANDBY.cell_id


@pytest.mark.parametrize(
    ("changes", "updates", "refusal"),
    [
        ({"after": 99}, [UPDATE], following.REPEATED),
        ({"after": 101}, [UPDATE], following.GAP),
        ({"history": bytes(32)}, [UPDATE], following.OTHER_HISTORY),
        ({"chain_after": b"fork"}, [UPDATE], following.OTHER_HISTORY),
        ({"through": 99}, [], following.MALFORMED),
        ({"through": 101}, [UPDATE], following.MALFORMED),
        ({}, [UPDATE, UPDATE], following.MALFORMED),
        ({}, [UPDATE._replace(sequence=100)], following.MALFORMED),
        ({}, [UPDATE._replace(data=b"")], following.MALFORMED),
        ({}, [UPDATE._replace(time_us=-1)], following.MALFORMED),
    ],
)
def test_y2_a_range_that_does_not_fit_has_no_effect(changes: Any, updates: Any, refusal: str) -> None:
    ledger = Ledger(AgreementState(STANDBY))
    delivery = deliver(ledger, *requests_of(replace(FOLLOW, **changes), *updates))
    assert (delivery.accepted[0].refusal, delivery.updates, delivery.sequence) == (refusal, (), 0)
    assert ledger.copied == SOURCE.start


def test_y2_the_pieces_of_two_ranges_are_not_mixed() -> None:
    ledger = Ledger(AgreementState(STANDBY))
    (first, _), (_, second) = (requests_of(FOLLOW, UPDATE._replace(data=one * 5000)) for one in (b"a", b"b"))
    deliver(ledger, first)
    assert deliver(ledger, second).accepted[0].refusal == following.PIECE_MISSING
    disguised = replace(second, session=1, command=replace(second.command, digest=first.command.digest))
    assert deliver(ledger, disguised).accepted[0].refusal == following.MALFORMED


def test_the_largest_update_fits_the_default_rules_and_smaller_rules_name_their_keys() -> None:
    standby = replace(STANDBY, rules=replace(RULES, checkpoint_slots=100, request_bytes_max=1 << 20))
    ledger, update = Ledger(AgreementState(standby)), UPDATE._replace(data=bytes(16 << 20))
    *earlier, last = (deliver(ledger, one).updates for one in requests_of(FOLLOW, update, standby=standby))
    assert earlier == [()] * 16
    assert sha256(last[0].data).digest() == sha256(update.data).digest()
    with pytest.raises(ValueError, match=r"takes 8192 at once.*request_bytes_max"):
        pieces_of(STANDBY, FOLLOW, [update])


@pytest.mark.parametrize("client", ["alice", "s0", OPERATOR, FOLLOWER])
def test_y1_only_the_follower_may_give_updates_and_it_may_do_nothing_else(client: str) -> None:
    signatures = Signatures(FakeSigner(key_of(client)))

    def is_valid(command: Any) -> bool:
        request = signatures.signed_request(STANDBY, Request(client, 0, 1, 0, (), command))
        return not signatures.objection_to(STANDBY, request)

    assert is_valid(FOLLOW) == (client == FOLLOWER)
    assert client != FOLLOWER or not any(map(is_valid, [None, Command(b""), Reconfigure(STANDBY.successor())]))


def test_y2_no_leader_can_make_a_server_of_a_standby_passive() -> None:
    standby = replace(STANDBY, rules=replace(RULES, has_passive_servers=True))
    assert not standby.allows_passive((3,), 0)
    assert standby.successor(pairing=Pairing(Role.SERVING, SOURCE)).allows_passive((3,), 0)


def test_y7_the_cut_falls_within_the_batch_of_the_promotion() -> None:
    ledger = Ledger(AgreementState(STANDBY))
    promotion = Request(OPERATOR, 0, 1, 0, (), Reconfigure(STANDBY.successor(pairing=Pairing(Role.SERVING, SOURCE))))
    (early,), (late,) = requests_of(FOLLOW, UPDATE), requests_of(Follow(SOURCE.history, 103, 104, b"after"))
    delivery = deliver(ledger, early, promotion, replace(late, session=1))
    assert [one.refusal for one in delivery.accepted] == ["", "", following.NOT_A_STANDBY]
    assert (len(delivery.updates), ledger.copied.position, ledger.membership.retired) == (1, 103, (SOURCE.follower,))


def test_y7_no_cell_returns_to_a_role_or_changes_its_primary() -> None:
    def allows(old: Pairing, new: Pairing) -> bool:
        membership = membership_of().with_pairing(old)
        return not membership.objection_to(membership.successor(pairing=new))

    changes = {two for two in itertools.permutations(Role, 2) if allows(*(Pairing(one, SOURCE) for one in two))}
    assert changes == {(Role.STANDBY, Role.SERVING), (Role.SERVING, Role.ENDED)}
    for source in (None, replace(SOURCE, history=bytes(32)), replace(SOURCE, start=Copied(5))):
        assert not allows(STANDBY.pairing, Pairing(Role.SERVING, source))
    assert not allows(Pairing(), Pairing(source=SOURCE))
    assert not allows(STANDBY.pairing, replace(STANDBY.pairing, awaits=bytes(32)))
    assert not allows(Pairing(awaits=b"a" * 32), Pairing(awaits=b"b" * 32))


def test_y9_only_a_handover_that_the_operator_and_a_quorum_have_signed_ends_the_waiting() -> None:
    plain = membership_of()
    waiting = plain.successor(pairing=Pairing(awaits=STANDBY.cell_id)).successor(f=1)
    detached, epochs = waiting.successor(pairing=Pairing()), Epochs(waiting, Signatures(FakeSigner()))
    for signers in ([0, 1, 2, 3], [0, 1, OPERATOR], [0, 1, 2, OPERATOR]):
        assert epochs.membership.pairing.awaits == STANDBY.cell_id
        epochs.accept(handover_of(waiting, detached, FakeSigner(*map(key_of, signers))))
    assert epochs.membership == plain.successor().successor().successor()
