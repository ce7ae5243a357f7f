"""How many statements the database is sent for a page: each is a round trip, and they are what a page costs."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from sqlalchemy import Connection, text

from rubis_adapter.databases import open_engine
from rubis_adapter.tiers.service_processes import DatabaseKind
from tests.rubis_adapter.replicas import Replicas
from tests.rubis_adapter.running_replica import FIRST_ITEM, RunningReplica

pytestmark = [pytest.mark.db, pytest.mark.long]

ITEM = FIRST_ITEM + 4
BID: dict[str, object] = {
    "itemId": ITEM, "userId": 3, "minBid": "5000.00", "bid": "5001.00", "maxBid": "5002.00", "qty": 1, "maxQty": 1,
}  # fmt: skip
KINDS = ("select", "insert", "update", "commit", "rollback")


@pytest.fixture
def mariadb(replicas: Replicas) -> RunningReplica:
    site = replicas.shared(DatabaseKind.MARIADB)
    site.page("ViewItem", itemId=ITEM)  # connections are there
    return site


def _counters(connection: Connection) -> dict[str, int]:
    return {name: int(value) for name, value in connection.execute(text("SHOW GLOBAL STATUS LIKE 'Com\\_%'"))}


@contextmanager
def counted(site: RunningReplica) -> Iterator[dict[str, int]]:
    """The statements of the pages in the block, and that none of them has left a transaction open."""
    found = {}
    engine = open_engine(site.replica.processes.database.administrator_url(), ends_transactions=True)
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        before = _counters(connection)
        yield found
        after = _counters(connection)
        found.update({kind: after[f"Com_{kind}"] - before[f"Com_{kind}"] for kind in KINDS})
        transactions = text("SELECT COUNT(*) FROM information_schema.innodb_trx")
        assert connection.execute(transactions).scalar_one() == 0
    engine.dispose()


def test_a_page_that_reads_ends_its_transaction_once(mariadb: RunningReplica) -> None:
    with counted(mariadb) as statements:
        mariadb.page("ViewUserInfo", userId=3)
    assert (statements["commit"], statements["rollback"]) == (1, 0)


def test_a_page_that_is_refused_is_rolled_back_once(mariadb: RunningReplica) -> None:
    with counted(mariadb) as statements:
        assert "Sorry" in mariadb.page("ViewItem", itemId=999_999).text
    assert (statements["commit"], statements["rollback"]) == (0, 1)


def test_rows_of_different_tables_are_read_back_together(mariadb: RunningReplica) -> None:
    """A bid reads the bidder, the item and the last id. One statement reads back the bid, the item and the last id."""
    with counted(mariadb) as statements:
        _, update = mariadb.changing_page("StoreBid", **BID)
    assert update
    assert statements == {"select": 4, "insert": 1, "update": 3, "commit": 1, "rollback": 0}


@pytest.mark.parametrize("count", [1, 100])
def test_a_batch_of_updates_takes_one_statement_per_table(mariadb: RunningReplica, count: int) -> None:
    """The tables are those of the bids, the items, the ids and the cursor. Executing takes nine statements per bid."""
    bids = [BID | {"bid": 6000 + number, "maxBid": 7000} for number in range(count)]
    updates = [mariadb.changing_page("StoreBid", **bid)[1] for bid in bids]
    assert all(updates)
    executed = mariadb.state()
    mariadb.reset()
    batch = list(enumerate(updates, mariadb.adapter.cursor()))
    with counted(mariadb) as statements:
        mariadb.apply(batch, batch[-1][0])
    assert [statements[kind] for kind in ("select", "insert", "update", "commit")] == [0, 3, 1, 1]
    assert mariadb.state() == executed
