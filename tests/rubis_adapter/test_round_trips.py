"""How many statements the database is sent for a page: each is a round trip, and they are what a page costs."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from sqlalchemy import Connection, text

from rubis_adapter.databases import open_engine
from tests.rubis_adapter.running_replica import FIRST_ITEM, RunningReplica

pytestmark = pytest.mark.db

ITEM = FIRST_ITEM + 4
BID: dict[str, object] = {
    "itemId": ITEM, "userId": 3, "minBid": "5000.00", "bid": "5001.00", "maxBid": "5002.00", "qty": 1, "maxQty": 1,
}  # fmt: skip
KINDS = ("select", "insert", "update", "commit", "rollback")


class Statements(dict[str, int]):
    """By kind."""


@pytest.fixture
def mariadb(running_mariadb: RunningReplica) -> RunningReplica:
    running_mariadb.reset()
    running_mariadb.page("ViewItem", itemId=ITEM)  # connections are there
    return running_mariadb


def _counters(connection: Connection) -> dict[str, int]:
    return {name: int(value) for name, value in connection.execute(text("SHOW GLOBAL STATUS LIKE 'Com\\_%'"))}


@contextmanager
def counted(site: RunningReplica) -> Iterator[Statements]:
    """The statements of the pages in the block, and that none of them has left a transaction open."""
    found = Statements()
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
