"""Reads in lanes: their replies equal those of `execute`, they cannot write, and they run in parallel."""

import contextlib
import os
import signal
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby
from pathlib import Path

import pytest
from sqlalchemy import Connection, func, insert, select, text
from sqlalchemy.exc import DBAPIError

from exec_wrapper.protocol.wire import READ_PREFIXES_MAX
from exec_wrapper.service_adapter import ConcurrentReader, Outcome
from rubis_adapter.auction.addresses import SERVLETS, STATIC_ADDRESSES
from rubis_adapter.auction.servlets import PAGES
from rubis_adapter.client_emulator.interactions import MODIFYING, servlet_name
from rubis_adapter.databases import open_engine, set_read_only
from rubis_adapter.errors import FeedMisuse, ServiceFailed
from rubis_adapter.request_gate import READ_PREFIXES
from rubis_adapter.schema import categories
from rubis_adapter.tiers.service_processes import DatabaseKind
from rubis_adapter.update_manager.manager import UpdateManager
from rubis_adapter.warm_up_requests import WARM_UP_REQUESTS
from tests.rubis_adapter.random_requests import walk
from tests.rubis_adapter.replicas import KINDS, SERVERS, Replicas, only_on
from tests.rubis_adapter.running_replica import FIRST_ITEM, RunningReplica, get_request, page_request, post_request
from tests.tiers import long, release

LANES = 3
DEADLINE_SECONDS = 60
VIEW = page_request("ViewItem", itemId=FIRST_ITEM)
LOGIN = {"nickname": "user3", "password": "password3"}
WRITES = [
    page_request("StoreBid", itemId=FIRST_ITEM, userId=3, minBid=1, bid=91000, maxBid=91000, qty=1, maxQty=1),
    page_request("StoreBuyNow", itemId=FIRST_ITEM + 1, userId=4, qty=1, maxQty=1),
    page_request("StoreComment", itemId=25, to=4, rating=5, comment="Fine.", **{"from": 5}),
    page_request(
        "RegisterItem", name="A", description="B", initialPrice=3, quantity=1, duration=1, userId=3, categoryId=1
    ),
    page_request(
        "RegisterUser", firstname="A", lastname="B", nickname="c", password="d", email="e", region="AZ--Phoenix"
    ),
]
READS = [
    *(page_request(name, itemId=FIRST_ITEM, userId=3, to=4, user=3, category=6, region=1, **LOGIN) for name in PAGES),
    *map(get_request, sorted(STATIC_ADDRESSES)),
    VIEW.replace(b"GET", b"HEAD"),
    VIEW.replace(b"HTTP/1.1", b"HTTP/9"),
    post_request(f"{SERVLETS}AboutMe", b"nickname=user3&password=password3"),
    page_request("AboutMe", nickname="user3", password="wrong"),
    page_request("ViewItem", itemId=999_999),
    page_request("ViewNothing"),
]
"""Every page and file, and every kind of refusal. The pages that write lack a parameter."""


def test_the_prefixes_match_exactly_the_pages_that_do_not_write() -> None:
    writing = {servlet_name(interaction) for interaction in MODIFYING}
    for name in PAGES:
        for request in (page_request(name), post_request(f"{SERVLETS}{name}", b"")):
            assert request.startswith(READ_PREFIXES) == (name not in writing), request
    assert all(get_request(address).startswith(READ_PREFIXES) for address in STATIC_ADDRESSES)
    assert len(READ_PREFIXES) <= READ_PREFIXES_MAX


def read(site: RunningReplica, request: bytes, lane: int = 0) -> bytes | None:
    site.adapter.begin_reads()
    reply = site.adapter.read(lane, request, site.context())
    site.adapter.end_reads(site.adapter.cursor() - 1)
    return reply


@pytest.mark.db
def test_a_read_returns_the_reply_of_execute(site: RunningReplica) -> None:
    assert isinstance(site.adapter, ConcurrentReader)
    for request in READS:
        assert Outcome(read(site, request) or b"declined", b"") == site.execute(request), request


@pytest.mark.db
def test_a_write_is_declined_and_changes_nothing(site: RunningReplica) -> None:
    assert [read(site, request) for request in WRITES] == [None] * len(WRITES)
    assert site.state() == site.pristine
    assert all(site.execute(request).update for request in WRITES)


@pytest.mark.db
def test_the_end_of_a_run_advances_the_cursor(site: RunningReplica) -> None:
    cursor = site.adapter.cursor()
    site.adapter.end_reads(cursor + 4)
    with pytest.raises(FeedMisuse):
        site.adapter.end_reads(cursor + 3)
    assert site.adapter.cursor() == cursor + 5


@pytest.mark.db
@pytest.mark.parametrize(
    "attempt",
    [
        lambda connection: connection.execute(insert(categories), {"id": 99, "name": "new"}),
        lambda connection: connection.execute(text("DELETE FROM categories")),
    ],
    ids=["insert", "raw SQL"],
)
def test_a_page_that_hides_a_refusal_is_declined(site: RunningReplica, attempt: Callable[[Connection], object]) -> None:
    assert_declined(site, attempt)


@pytest.mark.db
@only_on(*SERVERS)
def test_a_page_that_locks_rows_is_declined(site: RunningReplica) -> None:
    """SQLite has no locking reads."""
    assert_declined(site, lambda connection: connection.execute(select(categories).with_for_update()))


def assert_declined(site: RunningReplica, attempt: Callable[[Connection], object]) -> None:
    engine = open_engine(site.replica.processes.database.application_url())

    def page() -> str:
        with contextlib.suppress(Exception), engine.begin() as connection:
            attempt(connection)
        return "all is well"

    assert UpdateManager(engine).run_read_only(page) is None
    engine.dispose()
    assert site.state() == site.pristine


@pytest.mark.db
def test_the_database_refuses_a_write_without_the_update_manager(site: RunningReplica) -> None:
    engine = open_engine(site.replica.processes.database.application_url())
    with engine.connect() as connection:
        set_read_only(connection, True)
        connection.commit()
        assert connection.execute(select(func.count()).select_from(categories)).scalar_one() > 0
        with pytest.raises(DBAPIError, match=r"(?i)read.only transaction|readonly database"):
            connection.execute(categories.delete())
    engine.dispose()


@pytest.fixture(scope="module", params=KINDS)
def started_with_lanes(request: pytest.FixtureRequest, replicas: Replicas) -> Iterator[RunningReplica]:
    with replicas.running(request.param, LANES) as site:
        yield site


@pytest.fixture
def with_lanes(started_with_lanes: RunningReplica) -> RunningReplica:
    started_with_lanes.reset()
    return started_with_lanes


def read_in_parallel(site: RunningReplica, requests: Sequence[bytes]) -> list[bytes | None]:
    """Execute consecutive requests as one run of reads, as the wrapper does."""
    contexts = [site.context(ahead) for ahead in range(len(requests))]
    replies: list[bytes | None] = [None] * len(requests)

    def work(lane: int) -> None:
        for index in range(lane, len(requests), LANES):
            replies[index] = site.adapter.read(lane, requests[index], contexts[index])

    site.adapter.begin_reads()
    with ThreadPoolExecutor(LANES) as pool:
        list(pool.map(work, range(LANES)))
    site.adapter.end_reads(contexts[-1].sequence)
    return replies


@pytest.mark.db
@pytest.mark.parametrize("count", [60, long(400), release(5000)])
def test_a_replica_with_lanes_agrees_with_one_that_only_executes(
    with_lanes: RunningReplica, replicas: Replicas, count: int
) -> None:
    other = replicas.shared(DatabaseKind.SQLITE)
    with_lanes.adapter.warm_up(WARM_UP_REQUESTS)
    for is_read, group in groupby([*walk(4, count=count), *READS], lambda request: request.startswith(READ_PREFIXES)):
        requests = list(group)
        expected = [other.execute(request) for request in requests]
        if is_read:
            assert [(reply, b"") for reply in read_in_parallel(with_lanes, requests)] == expected
        else:
            assert [with_lanes.execute(request) for request in requests] == expected
    assert with_lanes.state() == other.state() != other.pristine


@pytest.mark.db
def test_every_lane_sees_writes_updates_and_snapshots_and_cannot_write(with_lanes: RunningReplica) -> None:
    def shows_bid() -> list[bool]:
        return [b"$91,000.00" in (read(with_lanes, VIEW, lane) or b"") for lane in range(LANES)]

    assert [read(with_lanes, WRITES[0], lane) for lane in range(LANES)] == [None] * LANES
    assert shows_bid() == [False] * LANES
    update = with_lanes.execute(WRITES[0]).update
    assert shows_bid() == [True] * LANES
    with_lanes.reset()
    assert shows_bid() == [False] * LANES
    with_lanes.apply([(with_lanes.adapter.cursor(), update)], with_lanes.adapter.cursor())
    assert shows_bid() == [True] * LANES


def workers_of(site: RunningReplica) -> list[int]:
    """Return the process of each lane. gunicorn's first process is the master, and waitress's serves lane 0."""
    pid = site.replica.processes.application.pid
    children = map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text(encoding="ascii").split())
    return [pid, *children][-LANES:]


@pytest.mark.db
def test_a_stopped_worker_delays_only_its_own_lane(with_lanes: RunningReplica) -> None:
    expected = [read(with_lanes, VIEW, lane) for lane in range(LANES)]
    stopped = workers_of(with_lanes)[1]
    with ThreadPoolExecutor(LANES) as pool:
        os.kill(stopped, signal.SIGSTOP)
        try:
            reads = [pool.submit(with_lanes.adapter.read, lane, VIEW, with_lanes.context()) for lane in range(LANES)]
            assert [reads[lane].result(DEADLINE_SECONDS) for lane in (0, 2)] == expected[::2]
            assert not reads[1].done()
        finally:
            os.kill(stopped, signal.SIGCONT)
        assert reads[1].result(DEADLINE_SECONDS) == expected[1]


@pytest.mark.db
@pytest.mark.long
def test_all_workers_end_with_their_server_and_a_dead_lane_fails_the_run(with_lanes: RunningReplica) -> None:
    assert all(read(with_lanes, VIEW, lane) for lane in range(LANES))
    workers = workers_of(with_lanes)
    application = with_lanes.replica.processes.application
    application.stop()
    try:
        assert not any(Path(f"/proc/{pid}").exists() for pid in workers)
        with pytest.raises(ServiceFailed):
            with_lanes.adapter.read(LANES - 1, VIEW, with_lanes.context())
        with pytest.raises(ServiceFailed):
            with_lanes.adapter.end_reads(with_lanes.adapter.cursor() - 1)
    finally:
        web = with_lanes.replica.processes.web
        web.stop()
        application.start()
        if web is not application:
            web.start()
    with_lanes.adapter.end_reads(with_lanes.adapter.cursor() - 1)
