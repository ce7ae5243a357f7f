"""Which steps a round takes; see docs/internals/rules/postgresql-concurrency.md, C1 and C3."""

import os
from concurrent.futures import Future

from replica_manager.proxy.postgresql.limits import DEFAULT_LIMITS
from replica_manager.proxy.postgresql.round_queue import Entry, choose


def step(**fields) -> Entry:
    return Entry(None, os.urandom(8), Future(), **{"build": object} | fields)


def commit(**fields) -> Entry:
    return step(may_commit=True, **{"ends": True} | fields)


def of_members(*entries: Entry) -> list[Entry]:
    return choose(list(entries), [one.key for one in entries], 0)


def test_a_commit_waits_for_company_and_then_runs_between_rollbacks_and_other_steps():
    older, ending, younger, rollback = entries = step(), commit(), step(), step(ends=True)
    for _ in range(DEFAULT_LIMITS.company_rounds_max):
        assert of_members(*entries) == [rollback, older, younger]
    assert of_members(*entries, late := commit()) == [rollback, ending, late, older, younger]


def test_only_the_first_commit_of_a_round_may_leave_its_transaction_open():
    certain, first, second = commit(), commit(ends=False), commit(ends=False)
    assert of_members(certain, first, second) == [first, certain]


def test_a_blocked_step_follows_the_end_of_its_possible_holder():
    holder = commit()
    blocked = [step(is_due=False), step(is_due=False, holders={holder.key})]
    others = [step(is_due=False, **one) for one in ({"holders": {b"other"}}, {"awaited": "1x"}, {"is_costly": True})]
    assert of_members(*blocked, *others) == []
    assert of_members(*blocked, *others, holder) == [holder, *blocked]


def test_a_step_of_a_failed_round_is_sent_alone():
    assert of_members(commit(), first := step(is_alone=True), step(is_alone=True)) == [first]


def test_a_canceled_commit_is_not_sent_although_it_is_still_queued():
    (canceled := commit()).answer.cancel()
    assert of_members(canceled, step(is_ready=False), step(build=None)) == []


def test_only_a_transaction_that_stays_open_needs_a_place():
    first, second, member, whole = step(), step(), step(), commit()
    assert choose([first, second, member], [member.key], 1) == [first, member]
    assert choose([first, whole], [member.key], 0) == [whole]


def test_only_its_first_step_can_make_a_round_too_large():
    large, half, small = (
        step(size=DEFAULT_LIMITS.round_bytes_max + 1),
        step(size=DEFAULT_LIMITS.round_bytes_max // 2),
        step(size=1),
    )
    assert of_members(large, half, small) == [large]
    assert of_members(half, large, small) == [half, small]
