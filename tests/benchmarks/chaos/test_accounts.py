"""Every acknowledged write is in every database once, tokens tell writes apart, and the verdict names each problem."""

from collections import Counter
from dataclasses import replace
from typing import Any
from urllib.parse import parse_qs

import pytest

from benchmarks.chaos.auction_load import own_write
from benchmarks.chaos.auction_tokens import Marker, comment_token, item_token
from benchmarks.chaos.key_value_load import JOURNAL, tokens_in
from benchmarks.chaos.load import Tally
from benchmarks.chaos.outcome import Outcome, result_lines
from benchmarks.chaos.verdict import report_of
from benchmarks.harness.ledger import Ledger
from benchmarks.linearizability.checker import check
from benchmarks.linearizability.model import KeyValueModel, Operation
from exec_wrapper.examples.key_value_commands import OK, encode_field, encode_get
from rubis_adapter.client_emulator.requests import SERVLETS, HttpRequest

PHANTOM_READ = Operation("0", encode_get(b"k"), 0, 1, OK + encode_field(b"never written"))
FAULT = {
    "step": 1,
    "kind": "hang",
    "target": "s0.g1",
    "evidence": ["s1:4"],
    "detected_ms": 1.5,
    "stable_ms": None,
    "redundancy_restored_s": 2.0,
}


def ledger() -> Ledger:
    """Return a ledger with one write of each outcome."""
    books = Ledger()
    for token in ("acknowledged", "open", "refused"):
        books.sent(token)
    books.acknowledged("acknowledged")
    books.refused("refused")
    return books


def good() -> Outcome:
    """Return what a run without problems found."""
    accounts = ledger().audit({"s0.g1": {"acknowledged": 1}, "s1.g1": {"acknowledged": 1, "open": 1}})
    digests = {"s0.g1": "aa", "s1.g1": "aa"}
    return Outcome(Tally(0, replies=9), 2, accounts, digests)


def test_an_undecided_write_may_be_there_or_not() -> None:
    accounts = good().accounts
    assert accounts is not None
    assert (accounts.lost, accounts.doubled, accounts.revived) == ([], [], [])
    assert (accounts.acknowledged, accounts.undecided) == (1, 1)


def test_lost_doubled_and_revived_writes_are_found_in_each_database_by_itself() -> None:
    accounts = ledger().audit({"s0.g1": {"acknowledged": 2, "refused": 1}, "s1.g1": {"open": 2}})
    assert accounts.lost == ["s1.g1: acknowledged"]
    assert accounts.doubled == ["s0.g1: acknowledged", "s1.g1: open"]
    assert accounts.revived == ["s0.g1: refused"]


@pytest.mark.parametrize(
    ("stored", "words"),
    [
        ([], "lost"),
        (["acknowledged", "acknowledged"], "twice"),
        (["acknowledged", "open", "open"], "twice"),
        (["acknowledged", "refused"], "refused"),
        (["acknowledged", "other"], "never sent"),
    ],
)
def test_a_wrong_store_fails_the_load_that_requires_its_writes(stored: list[str], words: str) -> None:
    ledger().require_stored(["acknowledged"])
    with pytest.raises(AssertionError, match=words):
        ledger().require_stored(stored)


def test_a_token_is_used_once() -> None:
    books = ledger()
    with pytest.raises(AssertionError, match="twice"):
        books.sent("open")


def test_a_run_without_problems_has_none() -> None:
    document = report_of([FAULT], [], good())
    assert document["problems"] == []
    assert (document["lost_writes"], document["doubled_writes"], document["state_digests_equal"]) == (0, 0, True)
    lines = result_lines(document)
    assert (len(lines), lines[-1]) == (6, "All checks passed.")
    assert "  writes     1 acknowledged, 0 lost, 0 executed twice" in lines


def test_the_summary_of_a_failed_run_ends_with_its_problems() -> None:
    lines = result_lines(report_of([FAULT], [], replace(good(), accounts=None)))
    assert "  writes     NOT CHECKED" in lines
    assert lines[-1] == "PROBLEM: the databases could not be read"


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"tally": Tally(0)}, "sent no requests"),
        ({"tally": Tally(0, failures=Counter(undecided=2))}, "2 requests failed"),
        ({"accounts": None}, "could not be read"),
        ({"accounts": ledger().audit({"s0.g1": {}})}, "1 acknowledged writes were lost"),
        ({"accounts": ledger().audit({"s0.g1": {"acknowledged": 2}})}, "1 writes were executed twice"),
        ({"accounts": ledger().audit({"s0.g1": {"acknowledged": 1, "refused": 1}})}, "refused writes were executed"),
        ({"accounts": ledger().audit({"s0.g1": ["acknowledged", "other"]})}, "1 stored writes were never sent"),
        ({"accounts": Ledger().audit({})}, "no write was acknowledged"),
        ({"state_digests": {"s0.g1": "aa", "s1.g1": "bb"}}, "differ"),
        ({"domains_wanted": 4}, "2 of 4 domains"),
        ({"linearizability": check([PHANTOM_READ], KeyValueModel())}, "not proven linearizable"),
        ({"errors": ["step 2: no"]}, "step 2: no"),
    ],
)
def test_every_violation_is_a_problem(change: dict[str, Any], words: str) -> None:
    problems = report_of([FAULT], [], replace(good(), **change))["problems"]
    assert [problem for problem in problems if words in problem]


def test_a_wrong_conviction_fails_the_run() -> None:
    problems = report_of([FAULT], [{"domain": "s0.g7"}], good())["problems"]
    assert problems == ["correct domains were declared faulty: s0.g7"]


def test_a_fault_without_evidence_fails_the_run() -> None:
    problems = report_of([{**FAULT, "evidence": []}], [], good())["problems"]
    assert problems == ["no event shows that hang on s0.g1 took effect"]


def test_a_fault_after_which_redundancy_did_not_come_back_fails_the_run() -> None:
    problems = report_of([{**FAULT, "redundancy_restored_s": None}], [], good())["problems"]
    assert problems == ["redundancy was not restored after hang on s0.g1"]


def test_seconds_without_a_reply_are_in_the_throughput() -> None:
    tally = Tally(100.0)
    for now_s in (100.1, 100.9, 103.0):
        tally.replied(now_s)
    tally.failed("undecided", 104.5)
    assert tally.per_second == [2, 0, 0, 1, 0]
    assert tally.requests == 4


def test_tokens_are_read_from_journals_alone_as_often_as_they_are_there() -> None:
    entries = [(JOURNAL + b"0.0", b"0.1;0.2;0.1;"), (b"k1", b"0.3;"), (JOURNAL + b"1.0", b"1.1;")]
    assert tokens_in(entries) == ["0.1", "0.2", "0.1", "1.1"]


def form(page: str, body: str) -> HttpRequest:
    """Return a request that writes."""
    return HttpRequest(f"{SERVLETS}{page}", body.encode())


def test_the_same_bid_twice_is_two_writes() -> None:
    marker = Marker()
    bid = form("StoreBid", "itemId=7&userId=3&minBid=1.00&bid=2.00&maxBid=4.00&qty=1&maxQty=1")
    tokens = [marker.mark(bid)[1] for _ in range(2)]
    assert tokens == ["bid 7 3 2.01", "bid 7 3 2.02"]


def test_the_same_purchase_twice_has_two_buyers() -> None:
    marker = Marker()
    marked = [marker.mark(form("StoreBuyNow", "itemId=7&userId=500&qty=1&maxQty=3")) for _ in range(2)]
    assert [token for _, token in marked] == ["buy 7 500", "buy 7 1"]
    assert parse_qs(marked[1][0].body or b"")[b"userId"] == [b"1"]


def test_texts_carry_their_mark_into_the_database() -> None:
    marker = Marker()
    comment, token = marker.mark(form("StoreComment", "itemId=7&to=1&from=2&rating=5&comment=a+b"))
    assert comment_token(parse_qs(comment.body or b"")[b"comment"][0].decode()) == token == "comment 1"
    item, token = marker.mark(form("RegisterItem", "name=x&description=y"))
    assert item_token(parse_qs(item.body or b"")[b"description"][0].decode()) == token == "item 2"
    assert comment_token("somebody else's") == ""


def test_a_request_that_writes_nothing_stays_as_it_is() -> None:
    request = HttpRequest("/rubis_servlets/")
    assert Marker().mark(request) == (request, "")


def test_the_site_takes_the_write_of_the_runner_and_its_text_is_no_token() -> None:
    """The site refuses an empty comment, which would prevent the final count."""
    body = own_write().body
    assert body is not None
    (text,) = parse_qs(body.decode("ascii"))["comment"]
    assert text.strip()
    assert not comment_token(text)
