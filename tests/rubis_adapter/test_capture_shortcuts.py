"""The update manager's shortcuts change no update: reusing a locking read, and reading numbers back in one column."""

from collections.abc import Callable
from datetime import datetime
from decimal import Decimal

import pytest
from sqlalchemy import Connection, bindparam, delete, event, insert, select, update

from rubis_adapter.errors import UnsupportedStatement
from rubis_adapter.schema import bids, categories, regions, users
from rubis_adapter.update_manager.row_images import RowImage, decode_images
from tests.rubis_adapter.replicas import SERVERS, only_on
from tests.rubis_adapter.watched_engine import BID_ROW, BIDS, CATEGORIES, Watched, category_names

pytestmark = pytest.mark.db

LOCK = select(categories).where(categories.c.id == bindparam("key")).with_for_update()
FIRST = update(categories).where(categories.c.id == 1)


def lock(connection: Connection, key: int = 1) -> str:
    name: str = connection.execute(LOCK, {"key": key}).one().name
    return name


@only_on(*SERVERS)
def test_a_locked_row_is_not_read_again_before_its_update(watched: Watched) -> None:
    def change(connection: Connection) -> None:
        connection.execute(FIRST.values(name=lock(connection) + "!"))

    name = category_names(watched)[1]
    statements: list[str] = []
    event.listen(watched.engine, "before_cursor_execute", lambda *given: statements.append(given[2].split()[0]))
    assert watched.images_of(change) == [RowImage(CATEGORIES, 1, (name + "!",))]
    assert statements == ["SELECT", "UPDATE", "SELECT", "UPDATE"], "the last two read back and advance the cursor"


def same_value(connection: Connection) -> None:
    connection.execute(FIRST.values(name=lock(connection)))


def changed_back(connection: Connection) -> None:
    name = lock(connection)
    connection.execute(FIRST.values(name="else"))
    lock(connection)
    connection.execute(FIRST.values(name=name))


def deleted(connection: Connection) -> None:
    lock(connection)
    connection.execute(delete(categories).where(categories.c.id == 1))
    connection.execute(FIRST.values(name="else"))


def another_row(connection: Connection) -> None:
    connection.execute(FIRST.values(name=lock(connection, 2)))


def replaced_id(connection: Connection) -> None:
    connection.execute(FIRST.values(name=lock(connection) + "!"), {"id_1": 2})


def another_column(connection: Connection) -> None:
    connection.execute(select(users.c.region).where(users.c.id == 3).with_for_update()).one()
    connection.execute(update(users).where(users.c.id == 3).values(rating=users.c.rating + 1))


def test_only_the_rows_that_changed_are_reported_after_a_locking_read(watched: Watched) -> None:
    cases: list[tuple[Callable[[Connection], None], list[int]]] = [
        (same_value, []), (changed_back, []), (another_column, [3]), (another_row, [1]), (replaced_id, [2]),
        (deleted, [1]),
    ]  # fmt: skip
    for change, ids in cases:
        assert [image.id for image in watched.images_of(change)] == ids, change.__name__


def test_a_row_that_was_read_in_a_rolled_back_transaction_is_forgotten(watched: Watched) -> None:
    watched.manager.begin(watched.sequence)
    with watched.engine.connect() as connection:
        connection.execute(FIRST.values(name="else"))
        lock(connection)
        connection.rollback()
        connection.execute(FIRST.values(name="else"))
        connection.commit()
    assert decode_images(watched.manager.finish()) == [RowImage(CATEGORIES, 1, ("else",))]


def test_a_nested_change_is_refused_in_the_update_of_a_locked_row(watched: Watched) -> None:
    def change(connection: Connection) -> None:
        lock(connection)
        gone = delete(regions).where(regions.c.id == 1).returning(regions.c.name).cte("gone")
        connection.execute(FIRST.values(name=select(gone.c.name).scalar_subquery()))

    with pytest.raises(UnsupportedStatement, match="nested"):
        watched.update_of(change)


def test_extreme_numbers_and_times_are_read_back_exactly(watched: Watched) -> None:
    values = (-(2**31), 2**31 - 1, 0, Decimal("-0.01"), Decimal("9999999999.99"), datetime(9999, 12, 31, 23, 59, 59))  # noqa: DTZ001
    row = BID_ROW | dict(zip(bids.columns.keys()[1:], values, strict=True))
    assert watched.images_of(lambda connection: connection.execute(insert(bids), row)) == [RowImage(BIDS, 1001, values)]
