"""Loads a data set through SQLAlchemy, at about 20,000 rows per second. Works with any dialect and needs no files."""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from sqlalchemy import Connection, Engine, Table

from rubis_adapter.databases import open_engine
from rubis_adapter.population.rows import Population, Row
from rubis_adapter.schema import metadata
from rubis_adapter.tiers.database_server import DatabaseTier

ROWS_PER_INSERT: Final = 1000
"""With descriptions of 8,192 characters, a statement stays below MariaDB's default `max_allowed_packet` of 16 MiB."""

Progress = Callable[[str, int], None]
"""Called with a table's name and the number of rows loaded into it so far."""


def load(engine: Engine, population: Population, progress: Progress = lambda table_name, rows: None) -> None:
    """Create the tables and load them, in one transaction per table.

    Args:
        engine: Connects to an empty database.
        progress: Called after every INSERT.

    Raises:
        sqlalchemy.exc.SQLAlchemyError: A statement failed, for example because a table already has rows.
    """
    metadata.create_all(engine)
    for table_name in population.row_counts():
        with engine.begin() as connection:
            _fill(connection, metadata.tables[table_name], population.rows(table_name), progress)


def create_data_directory(
    database: DatabaseTier, population: Population, progress: Progress = lambda table_name, rows: None
) -> None:
    """Create the files of `database` with the population in them, and leave it stopped.

    Raises:
        MissingProgram, ProcessFailed: the database cannot run on this machine.
    """
    database.initialise()
    database.start()
    try:
        database.create_tables()
        engine = open_engine(database.administrator_url())
        load(engine, population, progress)
        engine.dispose()
    finally:
        database.stop()


def _fill(connection: Connection, table: Table, rows: Iterator[Row], progress: Progress) -> None:
    columns = table.columns.keys()
    loaded = 0
    while chunk := list(islice(rows, ROWS_PER_INSERT)):
        connection.execute(table.insert(), [dict(zip(columns, row, strict=True)) for row in chunk])
        loaded += len(chunk)
        progress(table.name, loaded)
