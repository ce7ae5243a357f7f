"""Judging votes under best-effort determinism, and what operators are told of a difference."""

from itertools import product

import pytest

from exec_wrapper.protocol.operator_requests import COMMAND, OperatorRequest
from replica_manager.core.cell.domain_table import DomainTable
from replica_manager.core.cell.effects import RequestDecided
from replica_manager.core.cell.entries import Dissented, Settle, Void
from replica_manager.core.cell.settlement import Settlement
from replica_manager.core.cell.state import CellState
from replica_manager.core.voting.disputes import describe_difference, first_difference, request_line
from replica_manager.core.voting.split_votes import (
    DISPUTED_REPLY,
    VOID,
    is_disputed,
    is_write,
    judge_split_votes,
    split_digest,
    update_of,
)
from replica_manager.core.voting.vote_count import Diverged, Exceeded, Pending, Stable
from replica_manager.protocol.reasons import DISSENT

A, B, C = (split_digest(reply, b"same") for reply in (b"a", b"b", b"c"))
X, Y, Z = (split_digest(b"same", update) for update in (b"x", b"y", b"z"))
READ = split_digest(b"read", b"")


def judge(votes, active=0, passive=0, *, may_write=True, is_late=False):
    return judge_split_votes(votes, 2, 1, active, passive, may_write=may_write, is_late=is_late)


@pytest.mark.parametrize(
    ("votes", "active", "passive", "expected"),
    [
        ([A], 1, 2, Pending()),
        ([A, A], 0, 2, Stable(A, ())),
        ([A, B], 0, 2, Diverged(1)),
        ([A, B], 1, 1, Pending()),
        ([A, B, A], 0, 1, Stable(A, ())),
        ([X, Y, Y], 0, 1, Stable(Y, ())),
        ([A, B, C], 0, 1, Stable(DISPUTED_REPLY + update_of(A), ())),
        ([A, B, X], 0, 1, Stable(DISPUTED_REPLY + update_of(A), ())),
        ([X, Y, Z], 0, 1, Stable(VOID, ())),
        ([X, Y], 0, 0, Stable(VOID, ())),
        ([X], 0, 0, Exceeded((X,))),
        ([], 0, 2, Pending()),
        ([X], 0, 1, Diverged(1)),
    ],
)
def test_the_table_of_cases(votes, active, passive, expected):
    assert judge(votes, active, passive) == expected


def test_a_timeout_ends_a_disagreement_but_never_lowers_the_threshold():
    assert judge([X, Y], 1, 1, is_late=True) == Stable(VOID, ())
    assert judge([X], 1, 2, is_late=True) == Pending()


def test_no_vote_is_no_result_even_if_one_vote_is_enough():
    assert judge_split_votes([], 1, 0, 1, 1, may_write=True, is_late=True) == Pending()


def test_a_request_waits_for_the_vote_that_lets_it_become_void():
    assert judge_split_votes([X, Y], 3, 2, 1, 0, may_write=True, is_late=False) == Pending()


def test_a_void_result_is_no_write_and_no_dispute():
    assert (is_write(VOID), is_disputed(VOID), len(VOID)) == (False, False, len(READ))


def test_an_update_that_no_server_may_propose_does_not_win():
    assert judge([X, X, READ], 0, 1, may_write=False) == Stable(VOID, ())
    assert judge([X, X, READ, READ], may_write=False) == Stable(READ, ())


@pytest.mark.parametrize("f", [1, 2, 3])
def test_liars_can_neither_void_nor_change_a_deterministic_request(f):
    for lies, correct in product(product((B, X, READ, None), repeat=f), range(f + 3)):
        votes = [A] * correct + [lie for lie in lies if lie is not None]
        outcome = judge_split_votes(votes, f + 1, f, 0, 2 * f + 2 - len(votes), may_write=True, is_late=False)
        assert (outcome == Stable(A, ())) if correct > f else not isinstance(outcome, Stable)


def test_the_first_decision_wins_and_closes_earlier_numbers():
    settlement, settle = Settlement(), Settle(5, "", b"reply", b"update")
    assert settlement.apply_decision(8, settle) == (RequestDecided(settle),)
    assert settlement.apply_decision(9, Void(5, "timeout")) == ()
    assert settlement.apply_decision(10, Settle(4, "", b"", b"update")) == ()


def test_two_servers_that_propose_a_dissenter_together_get_one_replaced():
    settlement, table = Settlement(), DomainTable([0, 1])
    assert settlement.apply_dissent(8, Dissented("s0.g1", 7), table)
    assert not settlement.apply_dissent(9, Dissented("s1.g1", 7), table)
    assert [record.suspicion for record in table.records.values()] == [DISSENT, "", "", ""]


def test_a_best_effort_cell_starts_at_version_3_and_stays_best_effort_in_a_snapshot():
    restored = CellState.decode(CellState(1, 10, determinism="best-effort").encode())
    assert (restored.version, restored.mode.is_best_effort) == (3, True)


@pytest.mark.parametrize(
    ("payload", "line"),
    [
        (b"GET /?orderby=rand HTTP/1.1\r\nCookie: secret\r\n\r\n", "GET /?orderby=*"),
        (b"POST /reset?key=secret&secret HTTP/1.1\r\n\r\n", "POST /reset?key=*&*"),
        (b"GET /" + b"a" * 500 + b" HTTP/1.1\r\n\r\n", "GET /" + "a" * 195),
        (b"GET /\x1b[2J HTTP/1.1\r\n\r\n", "22 bytes"),
        (b"GET /reset/MQ/c3k-9f8e7d6c5b4a3210/?dG9rZW4xMg== HTTP/1.1\r\n\r\n", "GET /reset/MQ/*/?*"),
        (OperatorRequest(COMMAND, "reset-password", ["secret"]).encode(), "command reset-password"),
        (b"set password secret", "19 bytes"),
    ],
)
def test_the_request_line_has_no_secrets_and_no_control_characters(payload, line):
    assert request_line(memoryview(payload)) == line


def test_a_difference_is_shown_in_the_update_before_the_reply():
    found = describe_difference({"a": (b"1", b"row \x1b23456789"), "b": (b"2", b"row 0")})
    assert found == {"differs_in": "update", "offset": 4, "bytes": {"a": "\\x1b2345678", "b": "0"}}


def test_a_differing_cookie_is_not_shown():
    replies = {name: (b"HTTP/1.1 200 OK\r\nSet-Cookie: id=" + name.encode() * 9, b"") for name in "ab"}
    assert describe_difference(replies)["bytes"] == {"a": "(a cookie)", "b": "(a cookie)"}


@pytest.mark.parametrize("offset", [0, 1, 4095, 4096, 10_000])
def test_the_first_difference_is_found_in_any_block(offset):
    common = bytes(offset)
    assert first_difference(common + b"a", common + b"b") == first_difference(common, common + b"b") == offset
    assert first_difference(common, common) is None
