"""The options and the output that the commands of this package share."""

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import click

from replica_manager.cli.options import number_option
from replica_manager.cli.output import print_json
from replica_manager.system.directories import data_directory


def directory_option[Command: Callable[..., Any]](default: str) -> Callable[[Command], Command]:
    """Return the option `--directory`; `default` is relative to the data directory."""
    return _path_option("--directory", default, "Directory for the report and the cell's state.")


def images_option[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the option `--images` to a command."""
    return _path_option("--images", "images", "Image directory.")(command)


def rounds_option[Command: Callable[..., Any]](
    default: int = 7, most: int = 100, summary: str = "Interleaved repetitions."
) -> Callable[[Command], Command]:
    """Return the option `--rounds`."""
    return number_option("--rounds", click.IntRange(1, most), default=default, help=summary)


def session_option[Command: Callable[..., Any]](
    default_s: int, least_s: float, most_s: int = 600, summary: str = "Length of one measurement."
) -> Callable[[Command], Command]:
    """Return the option `--session-s`."""
    return number_option("--session-s", click.FloatRange(least_s, most_s), default=default_s, help=summary)


def choices_option[Command: Callable[..., Any]](
    flag: str, name: str, choices: Sequence[str], summary: str | None = None, **more: Any
) -> Callable[[Command], Command]:
    """Return a repeatable option. The command receives the chosen values as the tuple `name`."""
    return click.option(flag, name, type=click.Choice(choices), multiple=True, help=summary, **more)


def counts_option[Command: Callable[..., Any]](
    flag: str, name: str, most: int, summary: str
) -> Callable[[Command], Command]:
    """Like `choices_option`, for whole numbers from 1 to `most`."""
    return click.option(flag, name, type=click.IntRange(1, most), multiple=True, help=summary)


def parts_option[Command: Callable[..., Any]](*parts: str) -> Callable[[Command], Command]:
    """Return the option `--part` of a benchmark that runs all `parts` by default."""
    return choices_option("--part", "parts", parts, "Run only this part; repeatable.  [default: all]")


def _path_option[Command: Callable[..., Any]](flag: str, default: str, summary: str) -> Callable[[Command], Command]:
    return click.option(
        flag,
        type=click.Path(path_type=Path),
        default=lambda: data_directory() / default,
        help=f"{summary}  [default: {default} in the data directory]",
    )


fresh_option = click.option("--fresh", is_flag=True, help="Start over; earlier samples are moved aside.")
judged_rounds_option = rounds_option(summary="A verdict needs at least 7.")


def show(document: dict[str, Any], output: str, lines: Iterable[str], directory: Path, note: str = "") -> None:
    """Print a report as JSON, or else its summary `lines` and its path."""
    if output == "json":
        print_json(document)
        return
    for line in lines:
        click.echo(line)
    click.echo(f"report: {directory / 'report.json'}{note}")
