"""Writes a data set as one tab-separated file per table and an SQL script, for fast loading in image builds.

Both databases read the same files: MariaDB with LOAD DATA, and PostgreSQL with COPY in text format. The script can also
create the tables, adding the indexes after the rows, so that a server in bootstrap mode can run it. It does not select
a database; the caller does.
"""

import hashlib
from collections.abc import Iterator, Sequence
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from typing import Final

from sqlalchemy import Dialect, Table, make_url
from sqlalchemy.schema import CreateIndex, CreateTable

from rubis_adapter.population.data_sets import UnknownDialect
from rubis_adapter.population.rows import Population, Row, Value
from rubis_adapter.schema import metadata

SCRIPT_NAME: Final = "load.sql"
DIALECTS: Final = ("mariadb", "postgresql")

_ESCAPES: Final = str.maketrans({"\\": "\\\\", "\t": "\\t", "\n": "\\n", "\r": "\\r", "\0": "\\0"})


def write_bulk_files(
    population: Population,
    directory: Path,
    dialect_name: str,
    *,
    seen_by_server: Path | None = None,
    creates_tables: bool = True,
) -> Path:
    """Write `<table>.tsv` for each table, and the script that loads them.

    Args:
        directory: The output directory. It is created if necessary, and existing files are replaced.
        dialect_name: One of `DIALECTS`.
        seen_by_server: The directory's path as the database server sees it, for example inside an image. The server
            needs the privilege to read files. If None, the client that runs the script reads and sends the files
            (`mariadb --local-infile=1`, `psql`).
        creates_tables: Whether the script creates the tables. If not, they must exist and be empty.

    Returns:
        The path of the script.

    Raises:
        UnknownDialect: `dialect_name` is not in `DIALECTS`.
        OSError: The directory is not writable.
    """
    by_client = seen_by_server is None
    source = directory if seen_by_server is None else seen_by_server
    script = script_text(population, source, dialect_name, by_client=by_client, creates_tables=creates_tables)
    directory.mkdir(parents=True, exist_ok=True)
    for table_name in population.row_counts():
        with (directory / f"{table_name}.tsv").open("w", encoding="utf-8", newline="") as file:
            file.writelines(encoded_rows(population, table_name))
    path = directory / SCRIPT_NAME
    path.write_text(script, encoding="utf-8")
    return path


def encoded_rows(population: Population, table_name: str) -> Iterator[str]:
    """Return the rows of one table as tab-separated lines that both databases can read."""
    return (_line(row) for row in population.rows(table_name))


def digest(population: Population) -> str:
    """Return the SHA-256 digest of all rows. Populations with equal digests produce equal databases."""
    total = hashlib.sha256()
    for table_name in population.row_counts():
        total.update(f"{table_name}\n".encode())
        for line in encoded_rows(population, table_name):
            total.update(line.encode())
    return total.hexdigest()


def script_text(
    population: Population, directory: Path, dialect_name: str, *, by_client: bool, creates_tables: bool
) -> str:
    """Return the SQL that loads all tables from `directory`; see `write_bulk_files` for the arguments.

    Each statement takes one line, because MariaDB's bootstrap mode and psql's `\\copy` both stop at a newline.

    Raises:
        UnknownDialect: `dialect_name` is not in `DIALECTS`.
    """
    if dialect_name not in DIALECTS:
        raise UnknownDialect(f"there is no dialect {dialect_name!r}; choose one of {', '.join(DIALECTS)}")
    load_statement, driver = (
        (_load_data, "mariadb+pymysql") if dialect_name == "mariadb" else (_copy, "postgresql+psycopg")
    )
    tables = [metadata.tables[name] for name in population.row_counts()]
    statements = [load_statement(table, directory, by_client) for table in tables]
    if creates_tables:
        dialect = make_url(f"{driver}://").get_dialect()()
        statements = [*_create_tables(tables, dialect), *statements, *_create_indexes(tables, dialect)]
    return "".join(f"{' '.join(statement.split())};\n" for statement in statements)


def _create_tables(tables: Sequence[Table], dialect: Dialect) -> list[str]:
    return [str(CreateTable(table).compile(dialect=dialect)) for table in tables]


def _create_indexes(tables: Sequence[Table], dialect: Dialect) -> list[str]:
    indexes = [index for table in tables for index in sorted(table.indexes, key=lambda index: str(index.name))]
    return [str(CreateIndex(index).compile(dialect=dialect)) for index in indexes]


def _load_data(table: Table, directory: Path, by_client: bool) -> str:
    columns = ", ".join(f"`{column.name}`" for column in table.columns)
    path = directory / f"{table.name}.tsv"
    return (
        f"LOAD DATA {'LOCAL ' if by_client else ''}INFILE '{path}' INTO TABLE `{table.name}` "
        f"CHARACTER SET utf8mb4 FIELDS TERMINATED BY '\\t' ESCAPED BY '\\\\' LINES TERMINATED BY '\\n' ({columns})"
    )


def _copy(table: Table, directory: Path, by_client: bool) -> str:
    copy = "\\copy" if by_client else "COPY"
    columns = ", ".join(f'"{column.name}"' for column in table.columns)
    return f"{copy} \"{table.name}\" ({columns}) FROM '{directory / f'{table.name}.tsv'}'"


def _line(row: Row) -> str:
    return "\t".join(map(_field, row)) + "\n"


def _field(value: Value) -> str:
    if isinstance(value, str):
        return value.translate(_ESCAPES)
    if isinstance(value, datetime):
        return value.isoformat(" ")
    if isinstance(value, Decimal):
        return f"{value:.2f}"
    return str(value)
