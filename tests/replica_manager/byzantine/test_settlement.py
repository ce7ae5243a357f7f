"""What a faulty server can and cannot achieve with a settlement."""

import itertools
from hashlib import sha256

import msgspec
import pytest
from msgspec.structs import replace

from agreement.pbft.certificates import Signatures, statement
from agreement.pbft.membership import NAME_LENGTH_MAX, SERVERS_MAX, digest_of
from agreement.pbft.messages import AgreementState, Batch, Command, Reconfigure, Request
from agreement.pbft.state import Ledger
from replica_manager.byzantine import settlement
from replica_manager.byzantine.messages import EXTRA_BYTES_MAX
from replica_manager.byzantine.settlement import (
    EMPTY,
    Backlog,
    Decision,
    Operation,
    ResultVote,
    Settle,
    Snapshot,
    Verdict,
    decide,
    update_bytes_max,
    verdicts_max,
)
from replica_manager.protocol.requests import Outcome
from tests.agreement.pbft.fake_signer import RULES, FakeSigner, key_of, membership_of

MEMBERS = membership_of((1, 1, 1, 1), 1)
SIGNATURES = Signatures(FakeSigner(*map(key_of, range(SERVERS_MAX))))
encode = msgspec.msgpack.encode


def digest(text):
    return sha256(text.encode()).digest()


def vote(server, *results, first=1, membership=MEMBERS):
    """Sign results such as `xr`: the update, and then the reply. `-` abstains."""
    verdicts = tuple(None if one == "-" else Verdict(digest(one[0]), digest(one[1])) for one in results)
    unsigned = ResultVote(membership.epoch, first, verdicts)
    return server, replace(unsigned, signature=SIGNATURES.sign(key_of(server), unsigned.statement(membership)))


def command(votes, *updates, first=1, count=2):
    return Request("s3", 1, 0, 0, (encode(votes), *updates), Command(encode(Settle(first, count))))


def deliver(*commands):
    """Deliver two operations and then the commands. Return the outcomes and updates."""
    ledger, backlog, decided = Ledger(AgreementState(MEMBERS)), Backlog(Snapshot(), SIGNATURES, lambda *_: True), []
    for number, request in enumerate((Request("alice", 0, 0, 0, (b"a", b"b")), *commands)):
        batch = Batch(1, b"", (), (replace(request, number=number),))
        decided += backlog.deliver(ledger.deliver(batch.head, batch, None)).decided
    return [(decision.outcome, update) for _, decision, update in decided]


AGREEING = [vote(0, "xr"), vote(1, "xr")]


def test_the_first_valid_settlement_wins():
    other = command([vote(2, "yr"), vote(3, "yr")], b"y")
    assert deliver(command(AGREEING, b"x"), other) == [(Outcome.ANSWERED, b"x")]
    assert deliver(command(AGREEING), other) == [(Outcome.ANSWERED, b"y")]


@pytest.mark.parametrize(
    "invalid",
    [
        pytest.param(command(AGREEING, b"y"), id="another update"),
        pytest.param(command([vote(3, "xr")], b"x"), id="one vote"),
        pytest.param(command([vote(3, "xr")] * 3, b"x"), id="one vote three times"),
        pytest.param(command([vote(3, "xr"), (1, vote(3, "xr")[1])], b"x"), id="another server's signature"),
        pytest.param(command([vote(3, "xr"), vote(4, "xr")], b"x"), id="not a member"),
        pytest.param(command([vote(3, "xr"), vote(1, "xr", first=2)], b"x"), id="a vote on another history"),
        pytest.param(command([vote(one, "xr", first=2) for one in (1, 3)], b"x", first=2), id="not the oldest"),
        pytest.param(
            command([vote(3, "xr"), vote(1, "xr", membership=replace(MEMBERS, epoch=1, origin=MEMBERS.cell_id))], b"x"),
            id="another epoch",
        ),
        pytest.param(command([vote(0, "xr"), vote(3, "yr")]), id="a split without a quorum"),
        pytest.param(replace(command([]), operations=()), id="no attachments"),
        pytest.param(replace(command([]), operations=(b"\xc1",)), id="undecodable votes"),
        pytest.param(replace(command(AGREEING, b"x"), command=Command(b"\x91")), id="undecodable command"),
    ],
)
def test_an_invalid_settlement_has_no_effect(invalid):
    assert deliver(invalid) == []


def test_a_vote_counts_only_while_its_earlier_updates_are_the_settled_ones():
    votes = [vote(0, "xr", "yr"), vote(1, "xr"), vote(2, "wr", "zr"), vote(3, "xr", "zr")]
    assert deliver(command(votes, b"x", b"z")) == [(Outcome.ANSWERED, b"x")]


def test_a_settlement_cannot_reach_beyond_the_delivered_operations():
    assert len(deliver(command([vote(one, "xr", "xr", "xr") for one in (0, 1)], b"x", count=3))) == 2


def outcomes_for(membership, votes):
    """Return what any choice of these votes and of the updates decides."""
    subsets = (dict(some) for size in range(len(votes) + 1) for some in itertools.combinations(votes, size))
    knowns = ({EMPTY}, {EMPTY, digest("x"), digest("y")})
    return {one[:3] for some in subsets for known in knowns for one in decide(membership, some, known)}


@pytest.mark.parametrize("weights", [(1, 1, 1, 1), (2, 2, 1, 1, 1)])
@pytest.mark.parametrize("lie", ["-", "xs", "yr"])
def test_a_faulty_server_cannot_change_what_all_correct_ones_agree_on(weights, lie):
    membership, correct = membership_of(weights, 1), range(1, len(weights))
    agreed = [vote(0, lie), *(vote(one, "xr") for one in correct)]
    assert outcomes_for(membership, agreed) == {(Outcome.ANSWERED, digest("x"), digest("r"))}
    equal_updates = [vote(0, lie), *(vote(one, f"x{one}") for one in correct)]
    assert outcomes_for(membership, equal_updates) == {(Outcome.DISPUTED, digest("x"), EMPTY)}


@pytest.mark.parametrize("liars", [1, 2, 4])
def test_liars_that_could_halt_a_cell_can_make_an_operation_fail_but_not_forge_its_result(liars):
    membership, found = membership_of([1] * 7, 4), set()
    for lies in itertools.combinations_with_replacement(["-", "xr", "xs", "yr"], liars):
        found |= outcomes_for(membership, list(itertools.starmap(vote, enumerate([*lies, *["xr"] * (7 - liars)]))))
    failures = {(Outcome.DISPUTED, digest("x"), EMPTY), (Outcome.VOID, EMPTY, EMPTY)} if liars > 1 else set()
    assert found == {(Outcome.ANSWERED, digest("x"), digest("r")), *failures}


def test_some_correct_server_can_settle_whatever_the_faulty_one_sends_it():
    results = ["-", "xr", "xs", "yr", "zr"]
    for correct in itertools.combinations_with_replacement(results, 3):
        votes = dict(itertools.starmap(vote, enumerate(correct)))
        views = [votes, *(votes | dict([vote(3, lie)]) for lie in results)]
        assert any(all(list(decide(MEMBERS, view, {EMPTY, digest(own[0])})) for view in views) for own in correct)


@pytest.mark.parametrize("request_bytes_max", [4096, 7 * 2**20])
def test_the_largest_settlement_fits_into_a_request(request_bytes_max):
    membership = membership_of([1] * SERVERS_MAX, 5, rules=replace(RULES, request_bytes_max=request_bytes_max))
    largest = ResultVote(2**62, 2**62, (Verdict(EMPTY, EMPTY),) * verdicts_max(membership), bytes(64))
    assert len(encode([(255, largest)] * SERVERS_MAX)) + update_bytes_max(membership) <= request_bytes_max


def test_the_largest_backlog_fits_into_a_manifest():
    largest = Operation(2**62, "c" * NAME_LENGTH_MAX, EMPTY, 255, 2**23)
    assert len(encode(Snapshot(2**62, 2**62, 2**62, (largest,) * settlement.BACKLOG_MAX))) <= EXTRA_BYTES_MAX


@pytest.mark.parametrize(
    ("request_bytes_max", "limits"),
    [(1024, (1, 352)), (4096, (1, 3424)), (65_536, (28, 57_088)), (2**23, (64, 8_369_792))],
)
def test_servers_of_all_releases_derive_the_same_limits_for_votes_and_updates(request_bytes_max, limits):
    membership = membership_of(rules=replace(RULES, request_bytes_max=request_bytes_max))
    assert (verdicts_max(membership), update_bytes_max(membership)) == limits


def test_a_read_and_a_void_operation_need_no_attached_update():
    read = ResultVote(0, 1, (Verdict(digest(""), digest("r")), None))
    votes = [(one, replace(read, signature=SIGNATURES.sign(key_of(one), read.statement(MEMBERS)))) for one in range(3)]
    assert deliver(command(votes)) == [(Outcome.ANSWERED, b""), (Outcome.VOID, b"")]


def test_a_settlement_settles_no_more_operations_than_it_names():
    votes = [vote(one, "xr", "yr") for one in (0, 1)]
    assert deliver(command(votes, b"x", b"y", count=1)) == [(Outcome.ANSWERED, b"x")]


def test_a_settlement_without_unsettled_operations_has_no_effect():
    both = command([vote(one, "xr", "yr") for one in (0, 1)], b"x", b"y")
    assert deliver(both, both) == [(Outcome.ANSWERED, b"x"), (Outcome.ANSWERED, b"y")]


def test_a_reconfiguration_with_attachments_settles_nothing():
    assert deliver(replace(command(AGREEING, b"x"), command=Reconfigure(MEMBERS))) == []


@pytest.mark.parametrize(
    ("results", "known", "decided"),
    [
        (("xr", "xr"), "x", [(Outcome.ANSWERED, False)]),
        (("xr", "xs"), "x", []),
        (("xr", "xs", "yr"), "x", [(Outcome.DISPUTED, True)]),
        (("xr", "xs", "yr", "-"), "x", [(Outcome.DISPUTED, False)]),
        (("xr", "xs", "yr"), "y", []),
        (("xr", "yr", "-"), "x", [(Outcome.VOID, True)]),
        (("xr", "yr", "zr", "-"), "x", [(Outcome.VOID, False)]),
        (("xr", "xr", "yr", "zr"), "y", [(Outcome.VOID, True)]),
    ],
)
def test_a_decision_is_premature_while_a_missing_vote_or_update_could_improve_it(results, known, decided):
    votes = dict(itertools.starmap(vote, enumerate(results)))
    assert [(one.outcome, one.is_premature) for one in decide(MEMBERS, votes, {EMPTY, digest(known)})] == decided


def test_no_decision_waits_for_a_server_without_weight():
    votes = dict(itertools.starmap(vote, enumerate(("wr", "xr", "yr", "zr"))))
    assert list(decide(membership_of((1, 1, 1, 1, 0)), votes, {EMPTY})) == [Decision(Outcome.VOID)]


def test_the_heaviest_server_of_each_group_of_equal_votes_counts_towards_a_split():
    votes = dict([vote(0, "xr"), vote(1, "yr"), vote(2, "xr"), vote(3, "zr")])
    assert [one.outcome for one in decide(membership_of((2, 2, 1, 1, 1)), votes, {EMPTY})] == [Outcome.VOID]


def test_a_vote_still_counts_after_an_abstention():
    votes = [vote(0, "xr", "yr"), vote(1, "xr"), vote(2, "-", "yr")]
    assert deliver(command(votes, b"x", b"y")) == [(Outcome.ANSWERED, b"x"), (Outcome.ANSWERED, b"y")]


def test_votes_and_settlements_keep_their_released_form():
    _, signed = vote(0, "xr")
    assert msgspec.msgpack.decode(encode(signed))[:3] == [130, 0, 1]
    assert msgspec.msgpack.decode(encode(Settle(1, 2))) == [131, 1, 2]
    assert signed.statement(MEMBERS) == statement(MEMBERS, 65, 0, 1, digest_of(signed.verdicts))


@pytest.mark.parametrize(("count", "is_valid"), [(0, False), (1, True), (64, True), (65, False)])
def test_a_vote_and_a_settlement_cover_1_to_64_operations(count, is_valid):
    assert bool(deliver(command(AGREEING, b"x", count=count))) == is_valid
    assert bool(deliver(command([*AGREEING, vote(2, *["xr"] * count)], b"x"))) == is_valid


# -- the backlog -------------------------------------------------------------------------------------------------


class Log:
    """A backlog that refuses the payload `bad`."""

    def __init__(self):
        self.ledger = Ledger(AgreementState(MEMBERS))
        self.restart(Snapshot())

    def restart(self, snapshot):
        self.backlog = Backlog(snapshot, SIGNATURES, lambda _, payload: payload != b"bad")

    def deliver(self, request):
        batch = Batch(1, b"", (), (replace(request, number=self.ledger.slot),))
        return self.backlog.deliver(self.ledger.deliver(batch.head, batch, None))

    def refusals(self, *operations, client="alice"):
        effects = self.deliver(Request(client, 0, 0, 0, operations))
        assert len(effects.admitted) + len(effects.decided) == len(operations)
        assert not any(update for _, _, update in effects.decided)
        return [(operation.sequence, decision.outcome) for operation, decision, _ in effects.decided]


def test_the_settled_history_ends_before_the_oldest_unsettled_operation():
    log = Log()
    assert (log.backlog.settled, log.backlog.snapshot(0)) == (0, Snapshot())
    assert log.refusals(b"bad", b"a", b"b", b"bad") == [(1, Outcome.MALFORMED), (4, Outcome.MALFORMED)]
    assert log.backlog.settled == log.backlog.snapshot(0).settled == 1
    log.deliver(command([vote(one, "xr", "xr", first=2) for one in (0, 1)], b"x", first=2))
    assert log.backlog.settled == log.backlog.snapshot(0).settled == 4


def test_a_settlement_that_takes_effect_is_charged_only_for_its_votes_and_the_settled_updates():
    log = Log()
    log.refusals(b"a")
    effects = log.deliver(command(AGREEING, b"x", b"needless"))
    assert effects.submitter == "s3"
    assert list(effects.used_bytes.values()) == [RULES.request_bytes_max - update_bytes_max(MEMBERS) + len(b"x")]


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_client_may_have_64_mib_unsettled_where_each_operation_costs_128_kib_and_its_size(is_restarted):
    log = Log()
    assert log.refusals(*[b""] * 255) == log.refusals(*[b""] * 255) == []
    if is_restarted:
        log.restart(log.backlog.snapshot(0))
    assert log.refusals(bytes(128 * 1024 + 1), bytes(128 * 1024)) == [(511, Outcome.UNAVAILABLE)]
    assert log.refusals(b"") == [(513, Outcome.UNAVAILABLE)]
    assert log.refusals(b"", client="bob") == []
    log.deliver(command(AGREEING, b"x"))
    assert log.refusals(b"", b"") == [(516, Outcome.UNAVAILABLE)]


def test_a_full_backlog_refuses_every_client(monkeypatch):
    monkeypatch.setattr(settlement, "BACKLOG_MAX", 2)
    log = Log()
    assert log.refusals(b"a") == []
    assert log.refusals(b"b", b"c", client="bob") == [(3, Outcome.UNAVAILABLE)]
