"""Compares what a store has followed change by change with a full read of the system catalogs."""

from exec_wrapper.adapters.sql.postgresql_schema import Schema
from exec_wrapper.adapters.sql.postgresql_store import SqlStore
from exec_wrapper.stores.postgresql.connection import Connection
from exec_wrapper.stores.postgresql.session import Session


def assert_up_to_date(store: SqlStore) -> None:
    """Call this between transactions. It leaves the store as it is, so that a mistake is not repaired."""
    session = store._session
    for field, followed, read in zip("rfvi", session.mirror.whole(), session.catalogs.read(), strict=True):
        assert followed == read, (field, _contrast(followed, read))
    assert store.captured_sequences == Session.sequences(session)
    followed, connection = _derived(store.schema), Connection("check", store.database)
    connection.open(type(session)(store.socket_directory, store.database, "", lambda: None, store.limits))
    try:
        connection.session.query("BEGIN")
        assert connection.session.query("SELECT spare_capture.normalize()") == [(False,)]
        schema = Schema(connection, store._rows, store.staging, store._options)
        schema.reset()
        schema.read_definitions()
        for subject, read in _derived(schema).items():
            assert followed[subject] == read, (subject, _contrast(followed[subject], read))
        connection.session.query("ROLLBACK")
    finally:
        connection.close()


def _derived(schema: Schema) -> dict:
    session = schema._session
    return {
        "tables": session.tables,
        "sequences": session.catalog.sequences,
        "order": [*session.tables, *session.catalog.sequences],
        "names": session._names,
        "unpopulated": session._unpopulated,
        "view orders": session.view_orders,
        "naming tables": session.naming_tables,
        "symptoms": session.query("TABLE spare_capture.symptoms ORDER BY 1"),
        "others": [session.has_cached_sequences, session.mirror.fingerprint, schema.temporary_schemas],
        "local columns": schema.local_columns,
    }


def _contrast(*sides) -> list[list[str]]:
    first, second = ({*map(repr, one.items() if isinstance(one, dict) else one)} for one in sides)
    return [sorted(first - second)[:2], sorted(second - first)[:2]]
