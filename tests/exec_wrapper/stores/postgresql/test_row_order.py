"""A small table has the same order on every replica, however many dead rows each of them has."""

import pytest

from tests.exec_wrapper.stores.postgresql.conftest import Pair

pytestmark = [pytest.mark.db, pytest.mark.slow]

ROWS = 3400
"""They almost fill `REORDERED_TABLE_BYTES_MAX`."""
WRITES = {
    "many small": [f"UPDATE t SET n = n + 1 WHERE id BETWEEN {first} AND {first + 39}" for first in range(1, 320, 40)],
    "one large": ["UPDATE t SET n = n + 1 WHERE id % 2 = 0"],
}


@pytest.mark.parametrize("writes", WRITES)
@pytest.mark.parametrize("key", ["PRIMARY KEY", pytest.param("", marks=pytest.mark.long)])
def test_dead_rows_do_not_make_a_table_large(pair: Pair, key: str, writes: str) -> None:
    pair.active.run(
        f"CREATE TABLE t (id int {key}, n int, body text, unset text)",
        f"INSERT INTO t SELECT id, 0, repeat('x', 100) FROM generate_series(1, {ROWS}) id",
    )
    pair.active.store.capture()
    pair.passive.store.take_state(pair.active.store.snapshot_records())
    for statement in WRITES[writes]:
        pair.active.store.begin_request(bytes(32))
        pair.active.run(statement)
        pair.passive.store.defer(pair.active.store.capture().update)
    pair.passive.store.tidy()
    assert len(pair.read_everywhere("SELECT id FROM t")) == ROWS
