"""Options that the commands of this package share."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from replica_manager.system.directories import data_directory

Command = TypeVar("Command", bound=Callable[..., Any])


def directory_option(default: str) -> Callable[[Command], Command]:
    """Return the option `--directory`; `default` is relative to the data directory."""
    return _path_option("--directory", default, "Directory for the report and the cell's state.")


def images_option(command: Command) -> Command:
    """Add the option `--images` to a command."""
    return _path_option("--images", "images", "Image directory.")(command)


def _path_option(flag: str, default: str, summary: str) -> Callable[[Command], Command]:
    return click.option(
        flag,
        type=click.Path(path_type=Path),
        default=lambda: data_directory() / default,
        help=f"{summary}  [default: {default} in the data directory]",
    )


fresh_option = click.option("--fresh", is_flag=True, help="Start over; earlier samples are moved aside.")
