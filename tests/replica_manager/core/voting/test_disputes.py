"""Under best-effort determinism, differing votes are reported, and dissenters are replaced at a limited rate."""

import pytest

from exec_wrapper.protocol.wire import CONTINUATION_PREFIX, DAEMON_LOST
from replica_manager.core.cell.entries import CellEntry, Dissented, decode_entry
from replica_manager.core.cell.rollouts import RollOut
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting.disputes import (
    CASES,
    PROPOSE_AGAIN_MS,
    REPORT_WAIT_MS,
    RESTARTS_WINDOW_MS,
    SAME_RESTART_MS,
    STANDSTILL_MS,
    Disputes,
    DisputeSettings,
    describe_difference,
    first_difference,
)
from replica_manager.core.voting.split_votes import DISPUTED_REPLY, LOST, NO_UPDATE, VOID, split_digest, update_of
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.peer_messages import FetchResult
from replica_manager.protocol.reasons import DISSENT
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import Role

Value = tuple[bytes, bytes]

A0, P0, A1, P1 = (DomainId(name) for name in ("s0.g1", "s0.g2", "s1.g1", "s1.g2"))
RIGHT, OTHER_REPLY, OTHER_UPDATE = (b"reply", b"update"), (b"replied", b"update"), (b"reply", b"upgrade")
AGREED = split_digest(*RIGHT)
DISPUTED = DISPUTED_REPLY + update_of(AGREED)
NOW_MS, INTERVAL_MS = 70_000, 60_000
GET, NOT_KEPT = b"GET /a HTTP/1.1\r\n\r\n", (DAEMON_LOST, b"")


class Bench:
    """The disputes of server 0 in a cell of two."""

    def __init__(self) -> None:
        self.cell = CellState(1, 100, determinism="best-effort")
        self.disputes = Disputes(0, DisputeSettings(replace_interval_ms=INTERVAL_MS), self.cell)

    def decide(
        self, votes: dict[DomainId, Value], result: bytes = AGREED, payload: bytes = GET, now_ms: int = NOW_MS
    ) -> RequestRecord:
        """Decide a request. This server has the values of all votes."""
        record = RequestRecord(5, ClientId(bytes(24)), 1, 1, bytes(32), payload)
        record.votes = {domain: split_digest(*value) for domain, value in votes.items()}
        record.values = {split_digest(*value): value for value in votes.values()}
        record.stable_digest = result
        record.failure = {VOID: Outcome.VOID, DISPUTED: Outcome.DISPUTED}.get(result)
        self.disputes.on_result(record, "timeout", now_ms)
        return record

    def dissent(self, *domains: DomainId) -> None:
        for domain in domains:
            self.decide({domain: OTHER_REPLY})

    def advance(self, now_ms: int = NOW_MS, *, is_serving: bool = True) -> CoreOutput:
        output = CoreOutput()
        self.disputes.advance(now_ms, output, is_serving=is_serving)
        return output

    def proposed(self, now_ms: int = NOW_MS) -> list[CellEntry]:
        return [decode_entry(proposal) for proposal in self.advance(now_ms).proposals]

    def suspect(self, domain: DomainId, reason: str) -> None:
        self.cell.table.suspect(self.cell.domains[domain], reason)

    def retire(self, domain: DomainId) -> None:
        self.cell.table.change(self.cell.domains[domain], Role.RETIRED, "replaced", 1)


# -- reporting -----------------------------------------------------------------------------------------------------


def test_equal_votes_are_not_reported() -> None:
    bench = Bench()
    record = bench.decide({A0: RIGHT, A1: RIGHT})
    record.votes[P1] = AGREED
    bench.disputes.on_late_vote(record, P1, NOW_MS)
    assert (bench.advance(), record.is_contested) == (CoreOutput(), False)


@pytest.mark.parametrize(
    ("votes", "result", "case", "dissenters", "cause", "compared"),
    [
        ({A0: RIGHT, A1: OTHER_REPLY, P1: RIGHT}, AGREED, "reply_dissent", [A1], "", A1),
        ({A0: RIGHT, P0: RIGHT, A1: OTHER_REPLY, P1: OTHER_UPDATE}, AGREED, "update_dissent", [A1, P1], "", P1),
        ({A0: RIGHT, P0: OTHER_UPDATE, A1: OTHER_REPLY, P1: RIGHT}, AGREED, "update_dissent", [P0, A1], "", P0),
        ({A0: RIGHT, A1: OTHER_REPLY, P1: OTHER_UPDATE}, DISPUTED, "reply_disputed", [P1], "timeout", P1),
        ({A0: RIGHT, A1: OTHER_UPDATE}, VOID, "void", [], "timeout", A1),
        ({A0: RIGHT}, VOID, "void", [], "timeout", None),
    ],
)
def test_a_dispute_is_reported_once_with_its_dissenters_and_the_difference_that_matters_most(
    votes: dict[DomainId, Value], result: bytes, case: str, dissenters: list[DomainId], cause: str, compared: DomainId
) -> None:
    bench = Bench()
    assert bench.decide(votes, result).is_contested
    data = {"sequence": 5, "case": case, "request": "GET /a", "dissenters": dissenters, "cause": cause}
    if compared:
        data |= describe_difference({A0: RIGHT, compared: votes[compared]})
    assert bench.advance().events + bench.advance().events == [NamedEvent("request_disputed", data)]
    assert bench.disputes.case_counts == {one: int(one == case) for one in CASES}
    assert bench.disputes.dissents == dict.fromkeys(dissenters, 1)


def test_each_late_vote_that_differs_is_a_dissent_but_the_request_is_reported_once() -> None:
    bench = Bench()
    record = bench.decide({A0: RIGHT, A1: RIGHT})
    for domain in (P0, P1):
        record.votes[domain] = split_digest(*OTHER_REPLY)
        bench.disputes.on_late_vote(record, domain, NOW_MS)
    assert bench.disputes.dissents == {P0: 1, P1: 1}
    assert [event.data["dissenters"] for event in bench.advance(NOW_MS + REPORT_WAIT_MS).events] == [[P0, P1]]


@pytest.mark.parametrize(
    ("payload", "name"), [(b"GET /a HTTP/1.1\r\n\r\n", "GET /a"), (bytes(999), "999 bytes")], ids=["http", "other"]
)
def test_a_dispute_names_a_request_whose_payload_was_released(payload: bytes, name: str) -> None:
    bench, log, record = Bench(), RequestLog(), RequestRecord(1, ClientId(bytes(24)), 1, 1, bytes(32), payload)
    log.append(1, record)
    log.forget_values_through(1)
    record.stable_digest, record.votes = AGREED, {A0: AGREED, A1: AGREED, P1: split_digest(*OTHER_REPLY)}
    bench.disputes.on_late_vote(record, P1, NOW_MS)
    assert [event.data["request"] for event in bench.advance(NOW_MS + REPORT_WAIT_MS).events] == [name]


def test_a_vote_that_does_not_count_is_no_dissent() -> None:
    bench = Bench()
    bench.cell.table.mark_proven_faulty(bench.cell.domains[P1], "convicted", 1)
    assert not bench.decide({A0: RIGHT, A1: RIGHT, P1: OTHER_REPLY}).is_contested


@pytest.mark.parametrize("does_arrive", [True, False])
def test_a_report_asks_the_peer_once_for_the_differing_value_and_waits_a_while(does_arrive: bool) -> None:
    bench = Bench()
    record = bench.decide({A0: RIGHT, P0: RIGHT, A1: OTHER_REPLY})
    values, record.values = record.values, {}
    first, second = bench.advance(), bench.advance(NOW_MS + REPORT_WAIT_MS - 1)
    assert first.sends + second.sends == [(1, FetchResult(5, split_digest(*OTHER_REPLY)))]
    assert first.events == second.events == []
    record.values = values if does_arrive else {}
    (event,) = bench.advance(NOW_MS + REPORT_WAIT_MS).events
    assert ("differs_in" in event.data) is does_arrive


def test_a_server_that_replays_the_log_neither_reports_nor_replaces() -> None:
    bench = Bench()
    bench.dissent(A1)
    assert bench.advance(is_serving=False) == CoreOutput()
    assert bench.advance().events == []


@pytest.mark.parametrize(
    ("one", "other", "differs_in", "offset", "excerpts"),
    [
        ((b"a0123456789", b"u"), (b"ab\n", b"u"), "reply", 1, ("01234567", "b\\n")),
        ((b"0", b"u"), (b"1", b"u"), "reply", 0, ("0", "1")),
        ((b"r", b"u"), (b"s", b"uv"), "update", 1, ("", "v")),
        ((b"set-cookie: a", b""), (b"set-cookie: b", b""), "reply", 12, ("(a cookie)", "(a cookie)")),
        ((b"Set-Cookie: a\nb", b""), (b"Set-Cookie: a\nc", b""), "reply", 14, ("b", "c")),
        ((b"Set-Cookie: a", b"0123456789abc"), (b"", b"0123456789abd"), "update", 12, ("c", "d")),
    ],
)
def test_a_difference_shows_a_few_bytes_of_each_value_but_never_a_cookie(
    one: Value, other: Value, differs_in: str, offset: int, excerpts: tuple[str, str]
) -> None:
    shown = dict(zip((A0, A1), excerpts, strict=True))
    assert describe_difference({A0: one, A1: other}) == {"differs_in": differs_in, "offset": offset, "bytes": shown}


@pytest.mark.parametrize(("one", "other", "offset"), [(b"", b"", None), (b"ab", b"abc", 2), (b"a", b"", 0)])
def test_a_value_that_ends_early_differs_where_it_ends(one: bytes, other: bytes, offset: int | None) -> None:
    assert first_difference(one, other) == offset


# -- replacing -----------------------------------------------------------------------------------------------------


def test_the_most_frequent_dissenter_is_proposed_for_replacement_until_that_is_delivered() -> None:
    bench = Bench()
    bench.dissent(A0, A1, A1)
    bench.cell.sequence = 9
    assert bench.proposed(0) == [Dissented(A1, 9)]
    assert bench.proposed(1) == bench.proposed(PROPOSE_AGAIN_MS - 1) == []
    assert bench.proposed(PROPOSE_AGAIN_MS) == [Dissented(A1, 9)]


def test_dissenters_that_are_suspected_or_retired_are_forgotten() -> None:
    bench = Bench()
    bench.dissent(A0, A1)
    bench.suspect(A0, "slow")
    bench.retire(A1)
    assert (bench.proposed(), bench.disputes.dissents) == ([], {})


def test_the_next_dissenter_waits_until_the_former_one_is_replaced() -> None:
    bench = Bench()
    bench.dissent(A1)
    bench.suspect(P0, "slow")
    bench.suspect(A0, DISSENT)
    assert bench.proposed() == []
    bench.retire(A0)
    assert bench.proposed() == [Dissented(A1, 0)]


def test_at_most_one_dissenter_is_replaced_in_each_interval() -> None:
    bench = Bench()
    bench.dissent(A1)
    bench.cell.settlement.replaced_at = 1
    assert bench.proposed() == bench.proposed(NOW_MS + 1) == bench.proposed(NOW_MS + INTERVAL_MS - 1) == []
    assert [bench.disputes.replace_wait_ms(NOW_MS + INTERVAL_MS + ms) for ms in (-5, 0, 5)] == [5, 0, 0]
    assert bench.proposed(NOW_MS + INTERVAL_MS) == [Dissented(A1, 0)]


@pytest.mark.parametrize(("step_ms", "passed_ms"), [(100, 100), (STANDSTILL_MS, STANDSTILL_MS), (STANDSTILL_MS + 1, 0)])
def test_the_interval_begins_after_a_standstill_during_which_the_replacement_was_applied(
    step_ms: int, passed_ms: int
) -> None:
    bench = Bench()
    bench.cell.settlement.replaced_at = 1
    for now_ms in (NOW_MS, NOW_MS, NOW_MS + step_ms):
        bench.advance(now_ms)
    assert bench.disputes.replace_wait_ms(NOW_MS + step_ms) == INTERVAL_MS - passed_ms


@pytest.mark.parametrize(("proving", "expected"), [(A0, [Dissented(A0, 0)]), (P0, [])])
def test_a_dissenter_that_is_proving_a_new_image_is_replaced_first_and_at_once(
    proving: DomainId, expected: list[CellEntry]
) -> None:
    bench = Bench()
    bench.dissent(A0, A1, A1)
    bench.cell.settlement.replaced_at = 1
    bench.cell.roll_outs.current = RollOut(1, 5, 2, {0: "new"}, {0: "old"}, proving=proving)
    assert bench.proposed() == expected


# -- daemons (Z8) --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("votes", "result", "dissenters"),
    [
        ({A0: RIGHT, A1: NOT_KEPT}, VOID, []),
        ({A0: RIGHT, A1: RIGHT, P1: NOT_KEPT}, AGREED, []),
        ({A0: RIGHT, A1: NOT_KEPT, P1: NOT_KEPT}, LOST, []),
        ({A0: RIGHT, A1: (b"idle", b""), P1: NOT_KEPT}, DISPUTED_REPLY + NO_UPDATE, []),
        ({A0: RIGHT, A1: RIGHT, P0: OTHER_UPDATE, P1: NOT_KEPT}, AGREED, [P0]),
    ],
)
def test_neither_losing_nor_keeping_a_daemon_is_a_dissent(
    votes: dict[DomainId, Value], result: bytes, dissenters: list[DomainId]
) -> None:
    bench = Bench()
    bench.decide(votes, result, CONTINUATION_PREFIX)
    assert (list(bench.disputes.dissents), len(bench.advance().events)) == (dissenters, len(dissenters))


def test_a_lost_daemon_excuses_no_vote_on_another_request() -> None:
    bench = Bench()
    bench.decide({A0: RIGHT, A1: NOT_KEPT, P1: RIGHT})
    assert bench.disputes.dissents == {A1: 1}


@pytest.mark.parametrize(
    ("second", "payload", "pause_ms", "dissenters"),
    [
        (NOT_KEPT, CONTINUATION_PREFIX, SAME_RESTART_MS, [A1]),
        (OTHER_UPDATE, CONTINUATION_PREFIX, SAME_RESTART_MS, [A0, A1]),
        (NOT_KEPT, CONTINUATION_PREFIX, RESTARTS_WINDOW_MS // 2 - 1, [A1]),
        (NOT_KEPT, CONTINUATION_PREFIX, RESTARTS_WINDOW_MS // 2, []),
        (OTHER_UPDATE, GET, SAME_RESTART_MS, []),
    ],
    ids=["lost", "differing", "slowly", "too slowly", "no run"],
)
def test_a_domain_that_keeps_forcing_restarts_is_replaced(
    second: Value, payload: bytes, pause_ms: int, dissenters: list[DomainId]
) -> None:
    bench = Bench()
    for number in range(3):
        assert not bench.disputes.dissents
        bench.decide({A0: RIGHT, A1: second}, VOID, payload, NOW_MS + number * pause_ms)
    assert list(bench.disputes.dissents) == dissenters
    assert bench.proposed(NOW_MS + 2 * pause_ms) == [Dissented(one, 0) for one in dissenters[:1]]


def test_a_new_domain_that_lacks_many_daemons_forces_only_one_restart() -> None:
    """Otherwise its successor would be replaced for the same reason, and so on for ever."""
    bench = Bench()
    for now_ms in range(NOW_MS, NOW_MS + SAME_RESTART_MS, 1000):
        bench.decide({A0: RIGHT, A1: NOT_KEPT}, VOID, CONTINUATION_PREFIX, now_ms)
    assert not bench.disputes.dissents
