"""Replicas on different databases cannot be told apart: same replies, same updates, same state.

Source: SPARE §4.6.2 (heterogeneous replicas), §4.10.2 (merged batches).
"""

from itertools import product

import pytest

from rubis_adapter.auction.addresses import SERVLETS, STATIC_ADDRESSES
from rubis_adapter.tiers.service_processes import DatabaseKind
from tests.rubis_adapter.random_requests import REQUESTS, walk
from tests.rubis_adapter.replicas import Replicas
from tests.rubis_adapter.running_replica import RunningReplica, get_request

pytestmark = pytest.mark.db


def test_replies_updates_and_states_are_equal(replicas: Replicas) -> None:
    first, second, third = map(replicas.shared, DatabaseKind)
    changed = 0
    for request in walk(1):
        outcome = first.execute(request)
        assert outcome == second.execute(request) == third.execute(request), request
        changed += bool(outcome.update)
    assert changed > REQUESTS // 4
    assert first.state() == second.state() == third.state() != first.pristine


@pytest.mark.long
def test_every_address_is_answered_alike_whether_or_not_there_is_a_page(
    both: tuple[RunningReplica, RunningReplica],
) -> None:
    """Web servers differ in what they accept as a page, so a client could make a correct domain look faulty."""
    first, second = both
    pages = [*sorted(STATIC_ADDRESSES), SERVLETS, f"{SERVLETS}ViewItem", f"{SERVLETS}NoSuchPage"]
    for page in [*pages, *(page.replace(".", "-") for page in pages)]:
        for address in (page, f"{page}/", f"{page}/x", f"{page}.", f"{page}?a=%zz", f"/x{page}"):
            request = get_request(address)
            assert first.execute(request) == second.execute(request), address


@pytest.mark.long
def test_updates_lead_the_other_databases_to_the_same_state(site: RunningReplica, replicas: Replicas) -> None:
    updates = [site.execute(request).update for request in walk(2)]
    for kind, batch_size in product(sorted(set(DatabaseKind) - {site.kind}), (1, 7, 100)):
        passive = replicas.shared(kind)
        numbered = list(enumerate(updates, passive.adapter.cursor()))
        for start in range(0, len(numbered), batch_size):
            batch = numbered[start : start + batch_size]
            passive.apply(batch, batch[-1][0])
            assert passive.adapter.cursor() == batch[-1][0] + 1
        assert passive.state() == site.state(), (kind, batch_size)


@pytest.mark.long
def test_a_state_moves_to_the_other_database(both: tuple[RunningReplica, RunningReplica]) -> None:
    """And a replica that got its state continues like the one that gave it."""
    first, second = both
    requests = list(walk(3))
    for request in requests[:60]:
        first.execute(request)
    second.apply([], second.adapter.cursor() + 60 - 1)
    second.expect_changes()
    second.adapter.set_state(second.adapter.cursor(), 1, iter(first.state()))
    for request in requests[60:100]:
        assert first.execute(request) == second.execute(request)
    assert first.state() == second.state()
