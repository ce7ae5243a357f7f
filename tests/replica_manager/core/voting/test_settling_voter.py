"""How one server votes on requests and decides them under best-effort determinism.

Source: docs/internals/rules.md, L14.
"""

import pytest

from agreement.changes import ServerLeft
from exec_wrapper.protocol.wire import CONTINUATION_PREFIX, DAEMON_LOST, GATEWAY_PREFIX, Executed
from replica_manager.core.cell.entries import CellEntry, Fragment, Settle, SettleImage, Void, decode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.cell.transitions.rollout import apply_settled
from replica_manager.core.execution.feed import Feed, FeedSettings
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.tentative_feed import Tentative, TentativeFeed
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting.disputes import REPORT_WAIT_MS, DisputeSettings
from replica_manager.core.voting.settling_voter import (
    FETCH_AGAIN_MS,
    PROPOSAL_BYTES_PER_MS,
    PROPOSAL_DELAY_MS,
    SettlingVoter,
)
from replica_manager.core.voting.split_votes import ABSTAINED, DISPUTED_REPLY, NO_UPDATE, VOID, split_digest
from replica_manager.core.voting.vote_count import Stable
from replica_manager.core.voting.voter import Contradiction, Verdict
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.image_sets import DIVERSITY_SINCE
from replica_manager.protocol.large_values import LARGE_BYTES
from replica_manager.protocol.peer_messages import FetchResult, Result, Votes
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import Role

Value = tuple[bytes, bytes]

A0, P0, A1, P1, A2, P2 = (DomainId(f"s{server}.g{generation}") for server in range(3) for generation in (1, 2))
READ, OTHER_READ, THIRD_READ = (b"one", b""), (b"two", b""), (b"three", b"")
WRITE, OTHER_WRITE = (b"ok", b"update"), (b"ok", b"another update")
FEED = FeedSettings(10, 10_000, 1000, 5_000, False)
TIMEOUT_MS = 10_000


class Bench:
    """One server of a best-effort cell, which has delivered request 1."""

    def __init__(self, server: int = 0, f: int = 1, payload: bytes = b"p", now_ms: int = 70_000) -> None:
        self.cell = CellState(f, 100, determinism="best-effort")
        self.requests, self.buffer = RequestLog(), UpdateBuffer()
        self.feeds: dict[DomainId, Feed] = {}
        self.completed: list[int] = []
        self.findings: list[Contradiction | Verdict] = []
        self.lags: list[tuple[DomainId, int]] = []
        self.voter = SettlingVoter(
            server,
            DisputeSettings(timeout_ms=TIMEOUT_MS),
            now_ms,
            self.cell,
            self.requests,
            self.buffer,
            lambda record: self.completed.append(record.sequence),
            self.findings.append,
            lambda domain, lag_ms: self.lags.append((domain, lag_ms)),
            lambda record: pytest.fail(f"request {record.sequence} was decided without its value"),
            None,
        )
        assert self.voter.now_ms == now_ms
        self.record = self.deliver(payload)

    def deliver(self, payload: bytes = b"p") -> RequestRecord:
        record = RequestRecord(self.requests.last + 1, ClientId(bytes(24)), 1, 1, bytes(32), payload)
        self.requests.append(record.sequence, record)
        self.voter.on_delivered(record.sequence)
        return record

    def answer(self, domain: DomainId, value: Value, sequence: int = 1) -> TentativeFeed:
        """Have a local domain answer a request."""
        feed = self.feeds.setdefault(domain, TentativeFeed(domain, Role.ACTIVE, FEED, 10))
        assert isinstance(feed, TentativeFeed)
        feed.tentative.append(Tentative(Executed(sequence, *value)))
        return feed

    def hear(self, value: Value, *domains: DomainId, sequence: int = 1) -> None:
        """Receive the votes of domains on other servers."""
        for domain in domains:
            self.voter.record_vote(domain, sequence, split_digest(*value))

    def retire(self, *domains: DomainId) -> None:
        for domain in domains:
            self.cell.table.change(self.cell.domains[domain], Role.RETIRED, "crashed", 1)

    def advance(self, after_ms: int = 0, *, is_serving: bool = True) -> CoreOutput:
        output = CoreOutput()
        self.voter.now_ms += after_ms
        self.voter.advance(self.feeds, output, is_serving=is_serving)
        return output

    def proposed(self, after_ms: int = 0) -> list[CellEntry]:
        """Advance, and return the proposed decisions."""
        entries = map(decode_entry, self.advance(after_ms).proposals)
        return [entry for entry in entries if isinstance(entry, Settle | Void)]

    def reported(self) -> list[tuple[str, str]]:
        """Return the case and the cause of each dispute that is reported."""
        events = self.advance().events + self.advance(REPORT_WAIT_MS).events
        return [(event.data["case"], event.data["cause"]) for event in events]


def vote(domain: DomainId, value: Value, sequence: int = 1) -> Votes:
    return Votes(domain, [sequence], split_digest(*value))


def fetch(server: int, value: Value) -> tuple[int, FetchResult]:
    return server, FetchResult(1, split_digest(*value))


# -- requests on which the domains agree -----------------------------------------------------------------------------


def test_reads_that_every_server_has_voted_on_are_answered_without_an_entry() -> None:
    bench = Bench()
    bench.deliver()
    for sequence in (1, 2):
        feed = bench.answer(A0, READ, sequence)
        bench.hear(READ, A1, sequence=sequence)
    assert bench.advance() == CoreOutput(broadcasts=[vote(A0, READ, 1), vote(A0, READ, 2)])
    assert (bench.completed, bench.record.failure) == ([1, 2], None)
    assert bench.voter.outcome_of(bench.record) == Stable(split_digest(*READ), ())
    assert (list(feed.tentative), feed.rewinding_to) == ([], 0)
    assert (bench.findings, bench.voter.evidence.kept, bench.voter.wanting_value(10)) == ([], {}, [])


@pytest.mark.parametrize(("value", "other_voter"), [(WRITE, A1), (READ, P0)])
def test_an_update_or_a_read_that_a_server_has_not_voted_on_needs_an_entry(value: Value, other_voter: DomainId) -> None:
    bench = Bench()
    feed = bench.answer(A0, value)
    assert bench.advance() == CoreOutput(broadcasts=[vote(A0, value)])
    bench.hear(value, other_voter)
    assert bench.advance(is_serving=False) == CoreOutput()
    assert bench.proposed() == [Settle(1, "", *value)]
    assert (bench.proposed(2 * TIMEOUT_MS), bench.completed) == ([], [])
    bench.voter.on_decided(Settle(1, "", *value))
    assert (bench.completed, bench.record.stable_digest, bench.record.failure) == ([1], split_digest(*value), None)
    assert (bench.buffer.byte_count, bench.reported()) == (len(value[1]), [])
    assert (list(feed.tentative), feed.rewinding_to) == ([], 0)


def test_a_vote_is_sent_only_when_every_earlier_request_has_a_result() -> None:
    bench = Bench()
    bench.deliver()
    bench.answer(A0, WRITE)
    bench.answer(A0, READ, 2)
    bench.answer(P0, READ, 2)
    assert bench.advance().broadcasts == [vote(A0, WRITE)]
    bench.voter.on_decided(Settle(1, "", b"another reply", WRITE[1]))
    assert bench.advance().broadcasts == [vote(A0, READ, 2), vote(P0, READ, 2)]


def test_a_domain_whose_update_was_not_settled_rewinds_and_its_later_answers_are_never_sent() -> None:
    bench = Bench()
    bench.deliver()
    feed = bench.answer(A0, OTHER_WRITE)
    bench.answer(A0, READ, 2)
    bench.advance()
    bench.voter.on_decided(Settle(1, "", *WRITE))
    assert (bench.advance().broadcasts, feed.rewinding_to) == ([], 1)


def test_a_domain_that_executes_a_request_again_does_not_vote_again() -> None:
    bench = Bench()
    bench.hear(WRITE, A0)
    bench.answer(A0, OTHER_WRITE)
    assert bench.advance().broadcasts == []


@pytest.mark.parametrize("is_restart", [True, False])
def test_the_prefix_moves_past_commands_after_a_restart_or_a_snapshot_has_moved_it(is_restart: bool) -> None:
    bench = Bench()
    bench.requests.append(2, "Progress")
    bench.voter.on_delivered(2)
    bench.buffer.restart_at(1)
    if is_restart:
        bench.voter.on_restarted()
    else:
        bench.voter.recount()
        bench.advance()
    assert bench.buffer.prefix == 2


# -- who proposes ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("payload_ms", "value_ms"), [(0, 0), (3, 2), (2, 3)])
def test_the_other_servers_propose_only_after_a_delay_that_grows_with_the_size(payload_ms: int, value_ms: int) -> None:
    bench = Bench(server=1, payload=bytes(payload_ms * PROPOSAL_BYTES_PER_MS))
    value = (bytes(value_ms * PROPOSAL_BYTES_PER_MS), b"update")
    bench.answer(A1, value)
    bench.hear(value, A0)
    assert bench.proposed() == bench.proposed(PROPOSAL_DELAY_MS + max(payload_ms, value_ms) - 1) == []
    assert bench.proposed(1) == [Settle(1, "", *value)]


def test_the_other_servers_keep_waiting_while_a_large_entry_is_being_ordered() -> None:
    bench = Bench(server=1)
    bench.answer(A1, WRITE)
    bench.hear(WRITE, A0)
    bench.cell.partials.add(0, Fragment(1, 1, 9 * LARGE_BYTES, 0, 0, bytes(5 * LARGE_BYTES)))
    assert bench.proposed() == bench.proposed(2 * PROPOSAL_DELAY_MS) == []


def test_the_lowest_server_that_has_the_value_proposes_at_once() -> None:
    bench = Bench(server=1)
    bench.hear(OTHER_WRITE, A0)
    bench.answer(A1, WRITE)
    bench.answer(P1, WRITE)
    assert bench.proposed() == [Settle(1, "", *WRITE)]


def test_a_server_without_the_value_fetches_it_after_the_delay_and_then_proposes_it() -> None:
    bench = Bench()
    bench.hear(WRITE, A1, P1)
    assert bench.advance() == CoreOutput()
    assert bench.advance(PROPOSAL_DELAY_MS) == CoreOutput(sends=[fetch(1, WRITE)])
    bench.voter.record_result(Result(1, *WRITE))
    assert bench.proposed() == [Settle(1, "", *WRITE)]


@pytest.mark.parametrize("reason", ["voted without an update", "rejoined", "joined later"])
def test_a_server_that_may_have_voted_without_an_update_can_only_void_a_write(reason: str) -> None:
    bench = Bench()
    bench.voter.on_decided(Void(1, "timeout"))
    bench.cell.members[0].is_live = reason != "joined later"
    bench.deliver()
    if reason == "voted without an update":
        bench.hear(READ, A0, sequence=2)
    for bench.cell.members[0].is_live in (reason != "rejoined", True):
        bench.voter.recount()
    bench.hear(WRITE, A1, P1, sequence=2)
    assert bench.advance().sends == bench.advance(PROPOSAL_DELAY_MS).sends == []
    bench.voter.record_result(Result(2, *WRITE))
    assert bench.proposed() == []
    assert bench.proposed(TIMEOUT_MS) == [Void(2, "timeout")]


@pytest.mark.parametrize(
    ("agreed", "decision", "late", "is_sent"),
    [
        (WRITE, None, READ, False),
        (WRITE, None, OTHER_WRITE, True),
        (WRITE, Settle(1, "", *WRITE), READ, False),
        (WRITE, Void(1, "timeout"), READ, True),
        (READ, None, READ, True),
    ],
)
def test_a_server_that_has_proposed_an_update_sends_no_vote_without_one(
    agreed: Value, decision: Settle | Void | None, late: Value, is_sent: bool
) -> None:
    bench = Bench(f=2)
    bench.answer(A0, agreed)
    bench.hear(agreed, A1, P1)
    assert bench.proposed() == [Settle(1, "", *agreed)]
    if decision is not None:
        bench.voter.on_decided(decision)
    bench.answer(P0, late)
    assert bench.advance().broadcasts == [vote(P0, late)] * is_sent


def test_a_departure_leaves_no_server_to_propose_an_update_but_only_an_entry_voids_the_request() -> None:
    """The last proposal of the departed server may still be delivered."""
    bench = Bench()
    bench.answer(A0, READ)
    bench.hear(WRITE, A1, P1)
    for bench.cell.members[1].is_live in (False, True):
        bench.voter.recount()
    assert (bench.proposed(), bench.completed) == ([Void(1, "disagreement")], [])


def test_a_request_that_a_later_decision_has_closed_gets_no_update() -> None:
    bench = Bench()
    bench.cell.settlement.closed_through = 1
    bench.hear(WRITE, A0, A1, P1)
    assert (bench.proposed(), bench.record.failure) == ([], Outcome.VOID)


# -- requests on which the domains differ ----------------------------------------------------------------------------


@pytest.mark.parametrize("payload_ms", [0, 3])
def test_differing_votes_call_for_more_voters_and_void_the_request_after_the_timeout(payload_ms: int) -> None:
    bench = Bench(payload=bytes(payload_ms * PROPOSAL_BYTES_PER_MS))
    bench.answer(A0, WRITE)
    assert bench.proposed() == bench.proposed(2 * TIMEOUT_MS) == bench.findings == []
    bench.hear(OTHER_WRITE, A1)
    assert (bench.proposed(), bench.findings, bench.record.is_contested) == ([], [Verdict(1, "diverged")], True)
    assert bench.proposed(TIMEOUT_MS + payload_ms - 1) == []
    assert bench.proposed(1) == [Void(1, "timeout")]
    bench.voter.on_decided(Void(1, "timeout"))
    assert (bench.record.failure, bench.record.values[VOID]) == (Outcome.VOID, (b"", b""))
    assert bench.reported() == [("void", "timeout")]


@pytest.mark.parametrize(
    ("retired", "kind"), [((A1,), "short"), ((P0, A1, P1), "short"), ((P0, P1, A0), "short"), ((P0, P1), None)]
)
def test_too_few_voters_are_reported_as_a_shortage(retired: tuple[DomainId, ...], kind: str | None) -> None:
    bench = Bench()
    bench.retire(*retired)
    bench.hear(WRITE, A1 if A0 in retired else A0)
    bench.advance()
    assert (bench.findings, bench.record.is_contested) == ([Verdict(1, kind)] if kind else [], False)


def test_too_few_voters_although_every_server_has_a_domain_exceed_the_fault_bound() -> None:
    bench = Bench(f=2)
    apply(bench.cell, 1, ServerLeft(2, False))
    bench.retire(P0, P1)
    bench.hear(WRITE, A0, A1)
    bench.advance()
    assert bench.findings == [Verdict(1, "exceeded")]


def test_an_agreed_update_with_differing_replies_is_settled_without_a_reply() -> None:
    bench = Bench()
    feed = bench.answer(A0, WRITE)
    bench.hear((b"second", WRITE[1]), A1)
    bench.hear((b"third", WRITE[1]), P1)
    decision = Settle(1, "disagreement", b"", WRITE[1])
    assert bench.proposed() == [decision]
    bench.voter.on_decided(decision)
    assert (bench.record.failure, bench.buffer.byte_count) == (Outcome.DISPUTED, len(WRITE[1]))
    assert (bench.reported(), feed.rewinding_to) == ([("reply_disputed", "disagreement")], 0)


def test_a_read_with_differing_replies_is_disputed_without_an_entry() -> None:
    bench = Bench()
    for value, domain in ((READ, A0), (OTHER_READ, A1), (THIRD_READ, P1)):
        bench.hear(value, domain)
    assert (bench.proposed(), bench.record.failure) == ([], Outcome.DISPUTED)
    assert bench.record.values == {DISPUTED_REPLY + NO_UPDATE: (b"", b"")}
    assert bench.reported() == [("reply_disputed", "disagreement")]


def test_a_request_that_crashes_domains_is_voided_and_its_quarantine_ends() -> None:
    bench = Bench()
    bench.record.is_held = True
    assert bench.proposed() == [Void(1, "crashes")]
    bench.voter.on_decided(Void(1, "crashes"))
    assert not bench.record.is_held


def test_a_restart_voids_every_unsettled_request_without_reporting_a_dispute() -> None:
    bench = Bench()
    records = [bench.record, bench.deliver(), bench.deliver(), bench.deliver()]
    bench.buffer.restart_at(1)
    bench.voter.on_decided(Settle(3, "", *WRITE))
    bench.voter.on_restarted()
    assert [record.failure for record in records] == [None, Outcome.VOID, None, Outcome.VOID]
    assert (bench.buffer.prefix, records[1].values, bench.reported()) == (4, {VOID: (b"", b"")}, [])


@pytest.mark.parametrize("decision", [Void(1, "timeout"), Settle(1, "", *OTHER_READ), Settle(9, "", *WRITE)])
def test_an_entry_changes_nothing_about_an_answered_read_or_an_unknown_request(decision: Settle | Void) -> None:
    bench = Bench()
    bench.answer(A0, READ)
    bench.hear(READ, A1)
    bench.advance()
    bench.voter.on_decided(decision)
    assert (bench.completed, bench.record.stable_digest) == ([1], split_digest(*READ))


# -- messages from peers ---------------------------------------------------------------------------------------------


def test_only_the_first_vote_of_a_domain_counts_even_if_it_arrives_before_the_request() -> None:
    bench = Bench()
    bench.requests.append(2, "Progress")
    for value in (READ, WRITE):
        for sequence in (1, 2, 3):
            bench.hear(value, A1, sequence=sequence)
    assert bench.voter.early_vote_count == 1
    assert bench.record.votes == bench.deliver().votes == {A1: split_digest(*READ)}


def test_the_delay_of_a_vote_after_the_first_is_reported() -> None:
    bench = Bench()
    bench.hear(WRITE, A0)
    bench.advance(30)
    bench.hear(WRITE, A1)
    assert bench.lags == [(A1, 30)]


def test_a_late_local_vote_that_differs_is_a_dissent_and_its_value_is_kept_as_evidence() -> None:
    bench = Bench()
    bench.hear(WRITE, A1, P1)
    bench.voter.on_decided(Settle(1, "", *WRITE))
    bench.record.values, bench.record.kept_bytes = {}, 0  # as after every server has reported it stable
    bench.answer(A0, OTHER_WRITE)
    bench.advance()
    assert (bench.voter.disputes.dissents, bench.record.values) == ({A0: 1}, {})
    assert bench.voter.evidence.kept[1].values() == {split_digest(*OTHER_WRITE): OTHER_WRITE}


def test_a_value_that_arrives_after_the_decision_is_kept_for_the_report() -> None:
    bench = Bench()
    bench.voter.on_decided(Settle(1, "", *WRITE))
    bench.voter.record_result(Result(1, *READ))
    bench.voter.record_result(Result(9, *OTHER_READ))
    assert list(bench.record.values.values()) == [WRITE, READ]


@pytest.mark.parametrize(
    ("notice", "failure"),
    [(VOID, Outcome.VOID), (DISPUTED_REPLY + NO_UPDATE, Outcome.DISPUTED), (split_digest(*WRITE), None)],
)
def test_a_peer_can_announce_a_result_only_if_it_has_no_update(notice: bytes, failure: Outcome | None) -> None:
    bench = Bench()
    bench.voter.record_result(Result(1, *WRITE))
    bench.voter.record_notice(1, notice)
    bench.voter.record_notice(9, notice)
    assert [cause for _, cause in bench.reported()] == ([""] if failure else [])
    assert (bench.record.failure, bench.record.is_complete) == (failure, failure is not None)


def test_the_value_of_an_announced_read_is_fetched_from_each_peer_in_turn_with_a_bounded_backoff() -> None:
    bench = Bench(f=3, now_ms=0)
    bench.voter.record_notice(1, split_digest(*READ))
    for factor in (1, 2, 4, 8, 16, 16):
        for server in (1, 2, 3):
            assert bench.advance().sends == [fetch(server, READ)]
            assert bench.advance().sends == bench.advance(factor * FETCH_AGAIN_MS - 1).sends == []
            bench.voter.now_ms += 1
    bench.voter.record_result(Result(1, *READ))
    assert (bench.advance(), bench.completed) == (CoreOutput(), [1])


def test_the_value_of_an_agreed_read_is_fetched_only_from_peers_that_voted_for_it() -> None:
    bench = Bench(f=2)
    bench.hear(READ, A0, A2, P2)
    bench.hear(OTHER_READ, A1)
    assert bench.advance().sends == bench.advance(TIMEOUT_MS).sends == [fetch(2, READ)]


def test_a_read_is_answered_with_the_local_result_if_the_value_of_the_announced_one_is_missing() -> None:
    bench = Bench()
    bench.voter.record_notice(1, split_digest(*OTHER_READ))
    bench.answer(A0, READ)
    bench.answer(P0, READ)
    assert (bench.advance().sends, bench.record.stable_digest) == ([], split_digest(*READ))


@pytest.mark.parametrize(
    ("image", "updates", "cause"), [("b-1", "xxyy", "images"), ("a-1", "wxyz", "disagreement"), ("a-1", "xxxy", "")]
)
def test_a_request_that_a_peer_has_voided_gets_only_a_cause_that_its_votes_show(image, updates, cause) -> None:
    bench = Bench()
    bench.cell.version = DIVERSITY_SINCE
    for server, name in enumerate(("a-1", image)):
        apply_settled(bench.cell, SettleImage(server, name, 1))
    for domain, update in zip((A0, P0, A1, P1), updates, strict=True):
        bench.hear((b"ok", update.encode()), domain)
    bench.voter.record_notice(1, VOID)
    assert bench.reported() == [("void", cause)]


# -- daemons (Z8) ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("other", "reports"), [(OTHER_WRITE, [("void", "disagreement")]), ((DAEMON_LOST, b""), [])])
def test_a_differing_continuation_is_void_without_the_passive_domains(other: Value, reports: list[object]) -> None:
    bench = Bench(payload=CONTINUATION_PREFIX)
    feed = bench.answer(A0, WRITE)
    bench.hear(other, A1)
    assert (bench.proposed(), bench.findings) == ([Void(1, "disagreement")], [])
    bench.voter.on_decided(Void(1, "disagreement"))
    assert (bench.reported(), feed.rewinding_to) == (reports, 1)


def test_the_passive_domains_decide_any_other_message_of_a_gateway() -> None:
    bench = Bench(payload=GATEWAY_PREFIX + b"Host: localhost\r\n")
    bench.answer(A0, WRITE)
    bench.hear(OTHER_WRITE, A1)
    assert (bench.proposed(), bench.findings) == ([], [Verdict(1, "diverged")])


def test_a_continuation_that_only_lacks_votes_is_not_void() -> None:
    bench = Bench(payload=CONTINUATION_PREFIX)
    bench.answer(A0, WRITE)
    assert (bench.proposed(), bench.findings) == ([], [])
    bench.retire(A1)
    assert (bench.proposed(), bench.findings) == ([], [Verdict(1, "short")])


# -- kept servers (J2) -----------------------------------------------------------------------------------------------


def all_active() -> Bench:
    bench = Bench()
    for domain in (P0, P1):
        bench.cell.table.change(bench.cell.domains[domain], Role.ACTIVE, "kept", 1)
    return bench


def test_abstentions_neither_win_nor_keep_a_server_from_proposing() -> None:
    bench = all_active()
    feed = bench.answer(A0, (DAEMON_LOST, b""))
    bench.voter.record_vote(A1, 1, ABSTAINED)
    bench.answer(P0, WRITE)
    assert bench.proposed() == []
    bench.hear(WRITE, P1)
    assert bench.proposed() == [Settle(1, "", *WRITE)]
    bench.voter.on_decided(Settle(1, "", *WRITE))
    assert (bench.reported(), feed.rewinding_to, bench.voter.evidence.kept) == ([], 1, {})


def test_a_request_is_void_if_too_few_domains_have_the_server() -> None:
    bench = all_active()
    bench.answer(A0, WRITE)
    for domain in (A1, P1):
        bench.voter.record_vote(domain, 1, ABSTAINED)
    assert bench.proposed() == []
    bench.answer(P0, (DAEMON_LOST, b""))
    assert bench.proposed() == [Void(1, "disagreement")]
