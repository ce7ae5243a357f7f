"""`python -m rubis_adapter.population`: loads a data set, writes it as bulk files, or prints its digest."""

import sys
from pathlib import Path

import click
from sqlalchemy import create_engine
from sqlalchemy.exc import ArgumentError, SQLAlchemyError

from rubis_adapter.population.bulk_files import DIALECTS, digest, write_bulk_files
from rubis_adapter.population.data_sets import DATA_SETS, data_set
from rubis_adapter.population.load import load
from rubis_adapter.population.rows import Population

DEFAULT_SEED = 1


@click.command()
@click.option("--data-set", "data_set_name", type=click.Choice(list(DATA_SETS)), default="tiny", show_default=True)
@click.option("--seed", type=int, default=DEFAULT_SEED, show_default=True)
@click.option("--start-time-us", type=click.IntRange(0), required=True, help="Start time in microseconds since 1970.")
@click.option("--url", help="Load the data into the empty database at this SQLAlchemy URL (mariadb+pymysql://…).")
@click.option(
    "--files", type=click.Path(path_type=Path), help="Write load.sql and one file per table to this directory."
)
@click.option("--dialect", type=click.Choice(DIALECTS), default="mariadb", show_default=True, help="For --files.")
@click.option(
    "--seen-by-server",
    type=click.Path(path_type=Path),
    help="With --files: the directory's path as the database server sees it.",
)
@click.option("--tables/--no-tables", default=True, show_default=True, help="With --files: also create the tables.")
def main(
    data_set_name: str,
    seed: int,
    start_time_us: int,
    url: str | None,
    files: Path | None,
    dialect: str,
    seen_by_server: Path | None,
    tables: bool,
) -> None:
    """Generate a RUBiS data set. Load it (--url), write it as bulk files (--files), or print only its digest."""
    population = Population(data_set(data_set_name), seed, start_time_us)
    if url is not None:
        _fill(url, population)
    if files is not None:
        script = write_bulk_files(population, files, dialect, seen_by_server=seen_by_server, creates_tables=tables)
        click.echo(str(script))
    if url is None and files is None:
        click.echo(digest(population))


def _fill(url: str, population: Population) -> None:
    counts = population.row_counts()

    def show(table_name: str, rows: int) -> None:
        click.echo(f"\r{table_name:12} {rows:>9} of {counts[table_name]}", nl=rows == counts[table_name], err=True)

    try:
        engine = create_engine(url)
    except ArgumentError as error:
        raise click.ClickException(f"--url: {error}") from error
    try:
        load(engine, population, show)
    except SQLAlchemyError as error:
        cause = error.__cause__ or error
        raise click.ClickException(f"the data set could not be loaded: {str(cause).splitlines()[0]}") from error
    finally:
        engine.dispose()


if __name__ == "__main__":
    sys.exit(main())
