"""Looks for damage in the files of a replica's database, during a scrub."""

from functools import partial
from pathlib import Path

from sqlalchemy import Engine
from sqlalchemy.exc import DatabaseError

from exec_wrapper.scrub.innodb_pages import check_innodb_pages
from exec_wrapper.scrub.postgresql_pages import check_postgresql_pages
from exec_wrapper.scrub.steps import Check, Damage, Query, Uncovered
from rubis_adapter.databases import is_postgres, is_sqlite


def check_database(engine: Engine) -> Check:
    """Verify the checksums of the pages. SQLite has none, so its structure and indexes are verified instead."""
    with engine.connect() as connection:
        if is_sqlite(connection):
            return iter([Query(partial(_check_sqlite, engine))])
        if is_postgres(connection):
            return check_postgresql_pages(Path(connection.exec_driver_sql("SHOW data_directory").scalar_one()))
        return check_innodb_pages(Path(connection.exec_driver_sql("SELECT @@datadir").scalar_one()))


def _check_sqlite(engine: Engine) -> Uncovered:
    damage = Damage(f"{engine.url.database} fails SQLite's integrity check")
    engine.dispose()  # A pooled connection would read its own cache, and not the file.
    try:
        with engine.connect() as connection:
            verdict = connection.exec_driver_sql("PRAGMA integrity_check(1)").scalar_one()
    except DatabaseError as error:
        if getattr(error.orig, "sqlite_errorname", "").startswith(("SQLITE_CORRUPT", "SQLITE_NOTADB")):
            raise damage from error
        raise
    if verdict != "ok":
        raise damage
    return Uncovered("SQLite has no checksums, so only the values in indexed columns were checked")
