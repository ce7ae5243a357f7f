"""Which requests, certificates and handovers a verifier believes (P1, P2, K1, K6)."""

from typing import Any

import pytest
from msgspec.structs import replace

from agreement.pbft import certificates
from agreement.pbft.certificates import Signatures, joint_request, statement
from agreement.pbft.epochs import Epochs
from agreement.pbft.membership import OPERATOR
from agreement.pbft.messages import JOINT_KIND, Command, Kind, Reconfigure, Request, SignedHandover
from tests.agreement.pbft.fake_signer import FakeSigner, handover_of, key_of, membership_of, unsigned
from tests.agreement.pbft.solo import Solo

FIRST = membership_of()


def everyone() -> Signatures:
    return Signatures(FakeSigner(*FIRST.client_keys.values()))


def jointly(signers: dict[int, int], kind: int = JOINT_KIND, **fields: Any) -> Request:
    """Return a request in the operator's name. `signers` maps each claimed signer to the real one."""
    request = replace(Request(OPERATOR, 2, 1, 0, (b"job",)), **fields)
    data = statement(FIRST, kind, 0, 0, request.digest)
    return joint_request(request, {claimed: everyone().sign(key_of(real), data) for claimed, real in signers.items()})


@pytest.mark.parametrize(
    ("signers", "fields", "is_valid"),
    [
        ({0: 0, 1: 1}, {}, True),
        ({0: 0, 1: 1, 3: 3}, {"session": 3}, True),
        ({0: 0}, {}, False),
        ({0: 0, 1: 0}, {}, False),
        ({0: 0, 9: 0}, {}, False),
        ({0: 0, 1: 1}, {"session": 1}, False),
        ({0: 0, 1: 1}, {"client": "alice"}, False),
        ({0: 0, 1: 1}, {"command": Command(b"")}, False),
    ],
)
def test_f_plus_1_servers_may_sign_operations_in_the_last_two_sessions_of_the_operator(
    signers: dict[int, int], fields: dict[str, Any], is_valid: bool
) -> None:
    assert (everyone().objection_to(FIRST, jointly(signers, **fields)) == "") == is_valid


def test_a_joint_request_is_signed_as_kind_7_so_that_no_vote_can_stand_in_for_it() -> None:
    assert [kind for kind in (*Kind, 7) if not everyone().objection_to(FIRST, jointly({0: 0, 1: 1}, kind))] == [7]


@pytest.mark.parametrize("signature", [b"", b"\xc1", b"\x01"])
def test_a_malformed_joint_signature_is_invalid(signature: bytes) -> None:
    assert "signature" in everyone().objection_to(FIRST, replace(jointly({}), signature=signature))


@pytest.mark.parametrize(
    ("client", "may_submit"),
    [("alice", [True, False, False]), ("s1", [False, True, False]), (OPERATOR, [True, True, True])],
)
def test_clients_submit_operations_servers_commands_and_only_the_operator_a_reconfiguration(
    client: str, may_submit: list[bool]
) -> None:
    signatures = everyone()
    requests = [Request(client, 0, 1, 0, (b"x",), command) for command in (None, Command(b""), Reconfigure(FIRST))]
    assert [not signatures.objection_to(FIRST, signatures.signed_request(FIRST, one)) for one in requests] == may_submit


def test_a_signature_is_verified_again_only_after_two_generations_of_newer_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(certificates, "VERIFIED_MAX", 2)
    signatures, key, verified = Signatures(signer := FakeSigner(key_of(0))), key_of(0), []
    signature = signatures.sign(key, b"first")
    for number in range(4):
        signatures.sign(key, bytes(number))
        assert signatures.verify(key, b"first", signature)
        verified.append(signer.verified)
    assert verified == [0, 0, 0, 1]


def test_a_signature_of_another_process_is_verified_only_once_even_with_many_others_in_between() -> None:
    signatures = Signatures(signer := FakeSigner())
    requests = [everyone().signed_request(FIRST, Request("alice", 0, number, 0, ())) for number in range(50)]
    assert not any(signatures.objection_to(FIRST, request) for request in requests * 2)
    assert signer.verified == len(requests)


def test_a_certificate_needs_a_quorum_of_distinct_valid_signatures() -> None:
    solo = Solo()
    valid = solo.certificate(Kind.COMMIT, 1)
    first, second, third = valid.signatures
    flawed = [
        (first, second),
        (first, second, third, third),
        (first, second, (3, b"bad")),
        (*valid.signatures, (9, b"")),
    ]
    assert solo.context.is_certified(Kind.COMMIT, valid)
    assert not any(solo.context.is_certified(Kind.COMMIT, replace(valid, signatures=one)) for one in flawed)


def test_only_a_signed_handover_to_the_next_epoch_is_believed() -> None:
    epochs, second = Epochs(FIRST, everyone()), FIRST.successor()
    handover = handover_of(FIRST, second, everyone().signer, slot=7)
    assert not epochs.is_next(unsigned(handover))
    assert not epochs.is_next(handover_of(second, second.successor(), everyone().signer))
    assert epochs.accept(handover)
    assert (epochs.first, epochs.membership) == (FIRST, second)


def test_an_epoch_begins_after_the_slot_of_the_newest_handover() -> None:
    epochs = Epochs(FIRST, everyone())
    first_slots = [epochs.first_slot]
    for slot in (7, 9):
        assert epochs.accept(handover_of(epochs.membership, epochs.membership.successor(), everyone().signer, slot))
        first_slots.append(epochs.first_slot)
    assert first_slots == [1, 8, 10]


@pytest.mark.parametrize("flaw", ["order with a command", "order of a client", "other state", "two servers fewer"])
def test_a_flawed_handover_is_refused_even_from_a_trusted_source(flaw: str) -> None:
    signatures = everyone()
    successor = FIRST.successor(servers=FIRST.servers[: 2 if flaw == "two servers fewer" else 4])
    handover = handover_of(FIRST, successor, signatures.signer)
    assert isinstance(handover, SignedHandover)
    changes: dict[str, dict[str, Any]] = {
        "order with a command": {"order": replace(handover.order, command=Command(b""))},
        "order of a client": {"order": replace(handover.order, client="alice")},
        "other state": {"state": replace(handover.state, sequence=1)},
    }
    assert not Epochs(FIRST, signatures).restore(replace(handover, **changes.get(flaw, {})))
