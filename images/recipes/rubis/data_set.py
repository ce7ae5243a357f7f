"""Loads or modifies the RUBiS database. Runs inside the root file system while the image is built.

`data_set.py DATABASE load NAME START_TIME_US DESCRIPTION` creates the data directory, loads the data set NAME, and
describes it in the JSON file DESCRIPTION.

`data_set.py DATABASE sql FILE` executes the statements in FILE, separated by blank lines, as the administrator.
"""

import json
import sys
from collections.abc import Callable
from pathlib import Path

from sqlalchemy import Engine, text

from rubis_adapter.databases import open_engine
from rubis_adapter.population.bulk_files import digest
from rubis_adapter.population.data_sets import data_set
from rubis_adapter.population.load import create_data_directory
from rubis_adapter.population.rows import Population
from rubis_adapter.tiers.database_server import DatabaseTier
from rubis_adapter.tiers.service_processes import DatabaseKind, ServiceConfiguration, database_server

DATA_DIR = Path("/var/lib/rubis")
RUN_DIR = Path("/run/rubis-build")
SEED = 1


def main() -> None:
    """Run the command line."""
    database, command, *arguments = sys.argv[1:]
    server = database_server(ServiceConfiguration(DatabaseKind(database), DATA_DIR, RUN_DIR))
    if command == "load":
        name, start_time_us, description = arguments
        fill(server, name, int(start_time_us), Path(description))
    else:
        statements = Path(arguments[0]).read_text(encoding="utf-8").strip().split("\n\n")
        with_running(server, lambda engine: execute_all(engine, statements))


def fill(server: DatabaseTier, name: str, start_time_us: int, description: Path) -> None:
    """Create the data directory, load the data set `name`, and write its description."""
    population = Population(data_set(name), SEED, start_time_us)

    def show(table_name: str, rows: int) -> None:
        print(f"{table_name}: {rows} rows", flush=True)  # noqa: T201 - the builder shows it

    create_data_directory(server, population, show)
    facts = {"name": name, "seed": SEED, "start_time_us": start_time_us, "content_sha256": digest(population)}
    description.write_text(json.dumps(facts) + "\n", encoding="utf-8")


def with_running(server: DatabaseTier, action: Callable[[Engine], None]) -> None:
    """Start the database, run `action` on it, and stop it."""
    server.start()
    engine = open_engine(server.administrator_url())
    try:
        action(engine)
    finally:
        engine.dispose()
        server.stop()


def execute_all(engine: Engine, statements: list[str]) -> None:
    """Execute the statements in one transaction."""
    with engine.begin() as connection:
        for statement in statements:
            connection.execute(text(statement))
            print(statement.splitlines()[0], flush=True)  # noqa: T201 - the builder shows it


if __name__ == "__main__":
    main()
