"""From votes to the stable prefix, number by number.

Source: SPARE §4.3.2.
"""

import pytest

from agreement.paxos.messages import ServerLeft
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.voting import voter as voting
from replica_manager.core.voting.vote_count import Diverged, Stable, vote_digest
from replica_manager.core.voting.voter import Contradiction, Verdict, Voter
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.roles import Role

ACTIVE_0, ACTIVE_1 = DomainId("s0.g1"), DomainId("s1.g1")
PASSIVE_0, PASSIVE_1 = DomainId("s0.g2"), DomainId("s1.g2")
STRANGER = DomainId("s1.g9")
REPLY, UPDATE = b"reply", b"update"
RIGHT, WRONG, OTHER = vote_digest(REPLY, UPDATE), vote_digest(b"wrong", b""), vote_digest(b"other", b"")


class Bench:
    """A voter of a cell with two servers, with its records and what it has reported."""

    def __init__(self, f: int = 1) -> None:
        self.cell = CellState(f, 100)
        self.requests = RequestLog()
        self.buffer = UpdateBuffer()
        self.completed: list[int] = []
        self.findings: list[Contradiction | Verdict] = []
        self.lags: list[tuple[DomainId, int]] = []
        self.in_prefix: list[int] = []
        self.missing: list[int] = []
        self.voter = Voter(
            self.cell,
            self.requests,
            self.buffer,
            lambda record: self.completed.append(record.sequence),
            self.findings.append,
            lambda domain, lag_ms: self.lags.append((domain, lag_ms)),
            lambda record: self.missing.append(record.sequence),
            lambda record: self.in_prefix.append(record.sequence),
        )

    def deliver(self, *, is_request: bool = True) -> RequestRecord:
        """Have the next request delivered; return its record, if it is a request's."""
        sequence = self.requests.last + 1
        record = RequestRecord(sequence, ClientId(bytes(24)), 1, 1, bytes(32), b"p")
        self.requests.append(sequence, record if is_request else "Progress")
        self.voter.on_delivered(sequence)
        return record

    def vote(self, sequence: int, **digests: bytes) -> None:
        """Votes by `s0_g1=…`, in this order."""
        for name, digest in digests.items():
            self.voter.record_vote(DomainId(name.replace("_", ".")), sequence, digest)


def test_the_first_threshold_votes_that_agree_make_a_request_stable() -> None:
    """And complete as soon as its value is here, once."""
    bench = Bench()
    record = bench.deliver()
    bench.vote(1, s0_g1=RIGHT)
    assert record.stable_digest is None
    bench.vote(1, s1_g1=RIGHT)
    assert record.stable_digest == RIGHT
    assert not record.is_contested
    assert (bench.missing, bench.completed, bench.buffer.prefix) == ([1], [], 0)
    bench.voter.record_value(record, WRONG, b"wrong", b"")
    assert bench.completed == []
    bench.voter.record_value(record, RIGHT, REPLY, UPDATE)
    bench.voter.record_value(record, RIGHT, REPLY, UPDATE)
    assert record.is_complete
    assert (bench.completed, bench.in_prefix, bench.buffer.prefix) == ([1], [1], 1)
    assert bench.buffer.batch(1, 1, 1000).updates == ((1, UPDATE),)
    assert bench.findings == []


def test_a_complete_request_counts_as_kept_once() -> None:
    """That count shows when a peer lags, and when this server must refuse requests."""
    bench = Bench()
    record = bench.deliver()
    bench.vote(1, s0_g1=RIGHT, s1_g1=RIGHT)
    assert bench.requests.kept_count == 0
    for _ in range(2):
        bench.voter.record_value(record, RIGHT, REPLY, UPDATE)
    assert bench.requests.kept_count == 1


def test_a_value_that_came_before_its_votes_completes_the_number_at_once() -> None:
    bench = Bench()
    record = bench.deliver()
    bench.voter.record_value(record, RIGHT, REPLY, UPDATE)
    assert bench.completed == []
    bench.vote(1, s0_g1=RIGHT, s1_g1=RIGHT)
    assert (bench.completed, bench.missing) == ([1], [])


def test_the_same_vote_again_is_one_vote() -> None:
    """A peer that reconnects sends what it has sent."""
    bench = Bench()
    record = bench.deliver()
    bench.vote(1, s0_g1=RIGHT)
    bench.vote(1, s0_g1=RIGHT)
    assert record.stable_digest is None
    assert bench.findings == []
    assert not record.is_contested


def test_a_second_different_vote_proves_a_fault_and_the_first_one_stands() -> None:
    bench = Bench()
    record = bench.deliver()
    bench.vote(1, s0_g1=RIGHT)
    bench.vote(1, s0_g1=WRONG)
    assert bench.findings == [Contradiction(ACTIVE_0, 1, "equivocates")]
    assert record.is_contested
    assert record.votes == {ACTIVE_0: RIGHT}
    bench.vote(1, s1_g1=RIGHT)
    assert record.stable_digest == RIGHT


def test_a_late_vote_that_differs_proves_a_fault() -> None:
    bench = Bench()
    record = bench.deliver()
    bench.vote(1, s0_g1=RIGHT, s1_g1=RIGHT, s0_g2=RIGHT)
    assert bench.findings == []
    assert not record.is_contested
    bench.vote(1, s1_g2=WRONG)
    assert bench.findings == [Contradiction(PASSIVE_1, 1, "differs")]
    assert record.is_contested


def test_a_dissenter_is_proven_faulty_when_the_request_becomes_stable() -> None:
    """The third vote decides; the full count finds the dissenter."""
    bench = Bench()
    record = bench.deliver()
    bench.vote(1, s0_g1=RIGHT, s1_g1=WRONG)
    assert record.is_contested
    assert bench.findings == [Verdict(1, "diverged")]
    bench.vote(1, s0_g2=RIGHT)
    assert record.stable_digest == RIGHT
    assert bench.findings[1:] == [Contradiction(ACTIVE_1, 1, "differs")]
    assert record.is_contested


def test_votes_that_do_not_count_make_nothing_stable() -> None:
    """Of a domain that the cell does not know, or that is proven faulty."""
    bench = Bench()
    record = bench.deliver()
    bench.vote(1, s1_g9=RIGHT, s0_g1=RIGHT)
    assert record.stable_digest is None
    assert bench.voter.counted_votes(record) == {ACTIVE_0: RIGHT}
    table = bench.cell.table
    table.mark_proven_faulty(bench.cell.domains[PASSIVE_1], "differs", 1)
    bench.vote(1, s1_g2=RIGHT)
    assert record.stable_digest is None
    bench.vote(1, s1_g1=RIGHT)
    assert record.stable_digest == RIGHT


def test_too_few_equal_votes_are_short_and_not_diverged() -> None:
    """No vote is contradicted, but a retired domain must be replaced as a voter."""
    bench = Bench()
    bench.cell.table.mark_proven_faulty(bench.cell.domains[ACTIVE_1], "differs", 1)
    record = bench.deliver()
    bench.vote(1, s0_g1=RIGHT)
    # The first vote agrees with itself, so that nothing is counted in full before something changes.
    assert bench.findings == []
    bench.voter.recount()
    assert bench.findings == [Verdict(1, "short")]
    assert not record.is_contested


def test_more_contradictions_than_may_be_faulty_answer_nothing() -> None:
    bench = Bench()
    record = bench.deliver()
    bench.vote(1, s0_g1=RIGHT, s1_g1=WRONG, s0_g2=OTHER)
    assert Verdict(1, "exceeded") not in bench.findings
    bench.vote(1, s1_g2=vote_digest(b"", b"fourth"))
    assert bench.findings[-1] == Verdict(1, "exceeded")
    assert record.stable_digest is None
    assert record.is_contested


def test_too_few_equal_votes_without_further_voters_exceed_the_fault_bound() -> None:
    """No vote is contradicted, but the request cannot be answered, and that is reported."""
    bench = Bench()
    for domain in (ACTIVE_1, PASSIVE_0, PASSIVE_1):
        bench.cell.table.mark_proven_faulty(bench.cell.domains[domain], "differs", 1)
    record = bench.deliver()
    bench.vote(1, s0_g1=RIGHT)
    bench.voter.recount()
    assert bench.findings == [Verdict(1, "exceeded")]
    assert record.is_contested


def test_only_voters_that_are_silent_may_still_agree() -> None:
    """`Diverged` names the leading votes; those who have voted are not waited for."""
    bench = Bench()
    record = bench.deliver()
    bench.vote(1, s0_g1=RIGHT, s1_g1=WRONG)
    assert bench.voter.outcome_of(record) == Diverged(1)
    bench.vote(1, s0_g2=WRONG)
    assert bench.voter.outcome_of(record) == Stable(WRONG, (ACTIVE_0,))
    larger = Bench(2)
    record = larger.deliver()
    larger.vote(1, s0_g1=RIGHT, s1_g1=WRONG)
    assert larger.voter.outcome_of(record) == Diverged(1), "the silent one cannot make up for two"


# -- early votes -------------------------------------------------------------------------------------------------


def test_votes_that_come_before_their_number_wait_for_it() -> None:
    """A peer may be ahead by the time that an entry needs to get here."""
    bench = Bench()
    bench.vote(2, s0_g1=RIGHT, s1_g1=RIGHT)
    bench.vote(2, s0_g1=RIGHT)
    assert bench.voter.early_vote_count == 2
    bench.deliver()
    assert bench.voter.early_vote_count == 2
    record = bench.deliver()
    assert record.stable_digest == RIGHT
    assert bench.voter.early_vote_count == 0


def test_votes_on_commands_are_forgotten() -> None:
    """No domain executes a command, so such a vote is a mistake and must not be kept."""
    bench = Bench()
    bench.deliver(is_request=False)
    bench.vote(1, s0_g1=RIGHT)
    assert bench.voter.early_vote_count == 0
    bench.vote(2, s0_g1=RIGHT)
    assert bench.voter.early_vote_count == 1
    bench.deliver(is_request=False)
    assert bench.voter.early_vote_count == 0
    bench.voter.record_notice(2, RIGHT)
    assert bench.buffer.prefix == 2


def test_early_votes_are_bounded_and_what_is_dropped_is_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Peers send theirs again."""
    monkeypatch.setattr(voting, "EARLY_VOTES_MAX", 3)
    bench = Bench()
    for sequence in range(1, 5):
        bench.vote(sequence, s0_g1=RIGHT)
    assert (bench.voter.early_vote_count, bench.voter.early_votes_dropped) == (3, 1)
    bench.vote(5, s0_g1=RIGHT)
    assert bench.voter.early_votes_dropped == 2
    bench.deliver()
    bench.vote(6, s0_g1=RIGHT)
    assert (bench.voter.early_vote_count, bench.voter.early_votes_dropped) == (3, 2)


def test_early_notices_wait_too_and_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(voting, "EARLY_VOTES_MAX", 2)
    bench = Bench()
    for sequence in (1, 2, 3):
        bench.voter.record_notice(sequence, RIGHT)
    assert [bench.deliver().stable_digest for _ in range(3)] == [RIGHT, RIGHT, None]


def test_a_notice_counts_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its place is free when its number is delivered."""
    monkeypatch.setattr(voting, "EARLY_VOTES_MAX", 1)
    bench = Bench()
    bench.voter.record_notice(1, RIGHT)
    bench.deliver()
    bench.voter.record_notice(2, RIGHT)
    assert bench.deliver().stable_digest == RIGHT


def test_a_notice_about_a_command_takes_no_place(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is delivered already, and nothing will ever ask for the notice."""
    monkeypatch.setattr(voting, "EARLY_VOTES_MAX", 1)
    bench = Bench()
    bench.deliver(is_request=False)
    bench.voter.record_notice(1, RIGHT)
    bench.voter.record_notice(2, RIGHT)
    assert bench.deliver().stable_digest == RIGHT


def test_a_snapshot_forgets_what_waits_for_numbers_that_it_covers() -> None:
    """And keeps what waits for later ones."""
    bench = Bench()
    bench.vote(3, s0_g1=RIGHT, s1_g1=RIGHT)
    bench.vote(4, s0_g1=RIGHT, s1_g1=RIGHT)
    bench.voter.record_notice(3, WRONG)
    bench.voter.record_notice(5, RIGHT)
    bench.voter.restart_after(3)
    assert bench.voter.early_vote_count == 2
    records = [bench.deliver() for _ in range(5)]
    assert [record.stable_digest for record in records] == [None, None, None, RIGHT, RIGHT]
    assert bench.findings == []


def test_a_batch_of_votes_is_one_digest_per_number() -> None:
    bench = Bench()
    records = [bench.deliver() for _ in range(4)]
    bench.voter.record_votes(ACTIVE_0, [1, 3, 4], RIGHT + WRONG + OTHER)
    assert [record.votes for record in records] == [{ACTIVE_0: RIGHT}, {}, {ACTIVE_0: WRONG}, {ACTIVE_0: OTHER}]


# -- how late the others are -------------------------------------------------------------------------------------


def test_the_lag_is_counted_from_the_first_vote_for_domains_that_were_active_all_along() -> None:
    """A domain that was activated for a request is late because of the stall."""
    bench = Bench()
    for _ in range(5):
        bench.deliver()
    bench.cell.table.change(bench.cell.domains[PASSIVE_0], Role.ACTIVE, "offered", 5)
    bench.cell.table.change(bench.cell.domains[PASSIVE_1], Role.ACTIVE, "offered", 4)
    bench.voter.now_ms = 1000
    bench.vote(5, s0_g1=RIGHT)
    assert bench.lags == []
    bench.voter.now_ms = 1030
    bench.vote(5, s1_g1=RIGHT)
    assert bench.lags == [(ACTIVE_1, 30)]
    bench.voter.now_ms = 1070
    bench.vote(5, s0_g2=RIGHT)
    bench.vote(5, s1_g9=RIGHT)
    assert bench.lags == [(ACTIVE_1, 30)]
    bench.vote(5, s1_g2=RIGHT)
    assert bench.lags == [(ACTIVE_1, 30), (PASSIVE_1, 70)]


def test_a_passive_replica_that_votes_on_an_old_number_says_nothing_about_the_pace() -> None:
    bench = Bench()
    bench.deliver()
    bench.vote(1, s0_g1=RIGHT, s0_g2=RIGHT)
    assert bench.lags == []


# -- settled, frozen, skipped ------------------------------------------------------------------------------------


def test_a_settled_request_is_not_decided_again_but_its_votes_are_kept() -> None:
    bench = Bench()
    record = bench.deliver()
    record.is_settled = True
    bench.vote(1, s0_g1=RIGHT, s1_g1=RIGHT)
    bench.vote(1, s0_g1=WRONG)
    bench.voter.record_notice(1, RIGHT)
    bench.voter.recount()
    assert record.stable_digest is None
    assert record.votes == {ACTIVE_0: WRONG, ACTIVE_1: RIGHT}
    assert bench.findings == []


def test_neither_votes_nor_notices_decide_a_frozen_request() -> None:
    """Otherwise this server could answer a request that the others skip."""
    bench = Bench()
    record = bench.deliver()
    record.is_frozen = True
    bench.vote(1, s0_g1=RIGHT, s1_g1=RIGHT)
    bench.voter.record_notice(1, RIGHT)
    bench.voter.recount()
    assert record.stable_digest is None
    record.is_frozen = False
    bench.voter.recount()
    assert record.stable_digest == RIGHT


def test_a_skipped_request_has_no_reply_and_no_update_and_proves_no_fault() -> None:
    """The domains that executed it did nothing wrong."""
    bench = Bench()
    record = bench.deliver()
    record.is_frozen = record.is_held = True
    bench.vote(1, s0_g1=RIGHT)
    bench.voter.record_value(record, RIGHT, REPLY, UPDATE)
    bench.voter.record_skip(record)
    assert record.is_skipped
    assert not record.is_frozen
    assert not record.is_held
    assert record.values == {vote_digest(b"", b""): (b"", b"")}
    assert record.stable_digest == vote_digest(b"", b"")
    assert (bench.completed, bench.buffer.prefix, bench.buffer.entry_count) == ([1], 1, 0)
    bench.vote(1, s1_g1=RIGHT)
    assert bench.findings == []
    assert not record.is_contested


# -- what peers say is stable ------------------------------------------------------------------------------------


def test_a_notice_makes_a_request_stable_and_reveals_dissenters() -> None:
    """Managers are trusted; a vote for another digest is a proof."""
    bench = Bench()
    record = bench.deliver()
    bench.vote(1, s0_g1=WRONG)
    bench.voter.record_notice(1, RIGHT)
    assert record.stable_digest == RIGHT
    assert bench.findings == [Contradiction(ACTIVE_0, 1, "differs")]
    assert record.is_contested
    bench.voter.record_notice(1, RIGHT)
    assert len(bench.findings) == 1


def test_a_notice_without_contradiction_proves_no_fault() -> None:
    bench = Bench()
    record = bench.deliver()
    bench.vote(1, s0_g1=RIGHT)
    bench.voter.record_notice(1, RIGHT)
    assert record.stable_digest == RIGHT
    assert bench.findings == []
    assert not record.is_contested


def test_different_stable_results_on_two_servers_are_reported() -> None:
    """This takes more than f faults. Nothing can be taken back."""
    bench = Bench()
    record = bench.deliver()
    bench.vote(1, s0_g1=RIGHT, s1_g1=RIGHT)
    bench.voter.record_notice(1, WRONG)
    assert bench.findings == [Verdict(1, "exceeded")]
    assert record.stable_digest == RIGHT


# -- counting again, and the prefix ------------------------------------------------------------------------------


def test_a_departure_counts_open_requests_again() -> None:
    """`f'` and `T` are smaller then: one vote is enough where the server that left was fenced."""
    bench = Bench()
    records = [bench.deliver() for _ in range(4)]
    records[2].is_settled = True
    bench.vote(1, s0_g1=RIGHT)
    bench.vote(3, s0_g1=RIGHT)
    bench.vote(4, s0_g1=RIGHT)
    apply(bench.cell, 1, ServerLeft(1, True))
    assert bench.cell.threshold == 1
    assert [record.stable_digest for record in records] == [None] * 4
    bench.voter.recount()
    assert [record.stable_digest for record in records] == [RIGHT, None, None, RIGHT]


def test_a_stable_request_is_not_counted_again() -> None:
    """A reply is never taken back, whichever votes count now."""
    bench = Bench()
    record = bench.deliver()
    bench.vote(1, s0_g1=RIGHT, s1_g1=RIGHT)
    bench.cell.table.mark_proven_faulty(bench.cell.domains[ACTIVE_1], "differs", 1)
    bench.voter.recount()
    assert record.stable_digest == RIGHT
    assert (bench.findings, bench.missing) == ([], [1])


def test_the_prefix_grows_in_order_over_commands_up_to_the_first_number_that_is_open() -> None:
    """A passive domain gets updates without a hole."""
    bench = Bench()
    records = [bench.deliver(), bench.deliver(), bench.deliver()]
    bench.deliver(is_request=False)
    bench.voter.record_value(records[2], RIGHT, REPLY, UPDATE)
    bench.vote(3, s0_g1=RIGHT, s1_g1=RIGHT)
    assert (bench.completed, bench.buffer.prefix, bench.in_prefix) == ([3], 0, [])
    bench.voter.record_value(records[0], RIGHT, REPLY, b"")
    bench.vote(1, s0_g1=RIGHT, s1_g1=RIGHT)
    assert (bench.buffer.prefix, bench.in_prefix) == (1, [1])
    bench.vote(2, s0_g1=RIGHT, s1_g1=RIGHT)
    assert bench.buffer.prefix == 1
    bench.voter.record_value(records[1], RIGHT, REPLY, UPDATE)
    assert (bench.buffer.prefix, bench.in_prefix) == (4, [1, 2, 3])
    assert [sequence for sequence, _ in bench.buffer.batch(1, 4, 1000).updates] == [2, 3]
    bench.deliver(is_request=False)
    assert bench.buffer.prefix == 5


def test_values_that_are_missing_are_asked_for_oldest_first_and_only_so_many() -> None:
    bench = Bench()
    records = [bench.deliver() for _ in range(5)]
    bench.voter.record_value(records[0], RIGHT, REPLY, UPDATE)
    for sequence in (1, 2, 4, 5):
        bench.vote(sequence, s0_g1=RIGHT, s1_g1=RIGHT)
    assert [record.sequence for record in bench.voter.wanting_value(10)] == [2, 4, 5]
    assert [record.sequence for record in bench.voter.wanting_value(2)] == [2, 4]
    bench.voter.record_value(records[3], RIGHT, REPLY, UPDATE)
    assert [record.sequence for record in bench.voter.wanting_value(10)] == [2, 5]


def test_requests_covered_by_the_initial_state_are_neither_decided_nor_fetched() -> None:
    """The prefix jumps over numbers that are open here, or whose values are missing."""
    bench = Bench()
    records = [bench.deliver() for _ in range(2)]
    bench.vote(1, s0_g1=RIGHT, s1_g1=RIGHT)
    bench.vote(2, s0_g1=RIGHT)
    bench.buffer.restart_at(1)
    assert bench.voter.wanting_value(10) == []
    bench.buffer.restart_at(2)
    apply(bench.cell, 1, ServerLeft(1, True))
    bench.voter.recount()
    assert records[1].stable_digest is None


def test_with_three_servers_three_votes_are_needed() -> None:
    """`T = f + 1`."""
    bench = Bench(2)
    record = bench.deliver()
    bench.vote(1, s0_g1=RIGHT, s1_g1=RIGHT)
    assert record.stable_digest is None
    bench.vote(1, s2_g1=RIGHT)
    assert record.stable_digest == RIGHT


def test_a_request_after_a_frozen_one_is_not_decided_because_it_may_depend_on_it() -> None:
    bench = Bench()
    earlier, frozen, later = bench.deliver(), bench.deliver(), bench.deliver()
    bench.requests.freeze(frozen)
    for sequence in (1, 3):
        bench.vote(sequence, s0_g1=RIGHT, s1_g1=RIGHT)
        bench.voter.record_notice(sequence, RIGHT)
    assert (earlier.stable_digest, later.stable_digest) == (RIGHT, None)
    bench.requests.thaw(2)
    bench.voter.recount()
    assert later.stable_digest == RIGHT


def test_votes_of_a_domain_that_executed_a_skipped_request_are_ignored_on_open_requests() -> None:
    bench = Bench()
    records = [bench.deliver() for _ in range(4)]
    bench.vote(1, s1_g1=RIGHT)
    bench.buffer.restart_at(1)
    bench.vote(2, s1_g1=WRONG)
    bench.vote(3, s0_g1=RIGHT, s1_g1=RIGHT)
    bench.voter.set_aside([ACTIVE_1])
    bench.vote(4, s0_g1=RIGHT, s1_g1=WRONG)
    assert [list(record.votes) for record in records] == [[ACTIVE_1], [], [ACTIVE_0, ACTIVE_1], [ACTIVE_0]]


@pytest.mark.parametrize(
    ("votes", "notice", "is_kept"),
    [
        ({"s0_g1": RIGHT, "s1_g9": RIGHT, "s1_g1": RIGHT}, RIGHT, False),
        ({"s0_g1": RIGHT, "s1_g1": WRONG}, None, True),
        ({"s0_g1": RIGHT, "s1_g9": WRONG}, None, True),
        ({"s0_g1": RIGHT, "s1_g1": RIGHT, "s1_g2": WRONG}, None, True),
        ({"s0_g1": WRONG}, RIGHT, True),
    ],
)
def test_evidence_is_kept_exactly_when_a_vote_differs(
    votes: dict[str, bytes], notice: bytes | None, is_kept: bool
) -> None:
    bench = Bench()
    bench.deliver()
    bench.vote(1, **votes)
    if notice is not None:
        bench.voter.record_notice(1, notice)
    assert list(bench.voter.evidence.kept) == [1] * is_kept


@pytest.mark.parametrize(
    ("version", "last_vote", "kind"), [(3, RIGHT, "short"), (2, RIGHT, "exceeded"), (3, WRONG, "exceeded")]
)
def test_equal_votes_that_are_too_few_because_a_server_has_no_domain_do_not_exceed_the_fault_bound(
    version: int, last_vote: bytes, kind: str
) -> None:
    """From version 3 that server repairs or leaves."""
    bench = Bench(f=2)
    bench.cell.version = version
    for record in (*bench.cell.domains_of(1), *bench.cell.domains_of(2)):
        bench.cell.table.change(record, Role.RETIRED, "crashed", 1)
    record = bench.deliver()
    bench.vote(1, s0_g1=RIGHT, s0_g2=last_vote)
    bench.voter.recount()
    assert (bench.findings[-1], record.is_contested) == (Verdict(1, kind), kind == "exceeded")


def test_an_empty_batch_of_votes_is_ignored() -> None:
    bench = Bench()
    record = bench.deliver()
    bench.voter.record_votes(ACTIVE_1, [], b"")
    assert record.votes == {}
