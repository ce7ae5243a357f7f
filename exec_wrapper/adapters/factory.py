"""Chooses and starts the adapter for a described service."""

from pathlib import Path
from typing import TYPE_CHECKING

from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.adapters.updater import UpdaterAdapter
from exec_wrapper.protocol.description import DESCRIPTION_PATH, Description, read_description
from exec_wrapper.service_adapter import is_updater

if TYPE_CHECKING:
    from exec_wrapper.adapters.sql.adapter import SqlAdapter


def start_adapter(description: Description) -> "GenericAdapter | SqlAdapter | UpdaterAdapter":
    """Return the adapter for an HTTP service, for a database that serves SQL clients, or for the updater of either."""
    if is_updater():
        return UpdaterAdapter(description)
    if all(spec.kind != "sql" for spec in description.stores):
        return GenericAdapter(description)
    from exec_wrapper.adapters.sql.adapter import SqlAdapter  # Only an image with PostgreSQL has its driver.

    return SqlAdapter(description)


def create_adapter(arguments: list[str]) -> "GenericAdapter | SqlAdapter | UpdaterAdapter":
    """The factory for `python3 -m exec_wrapper`; the optional argument is the path of the compiled description."""
    return start_adapter(read_description(Path(arguments[0]) if arguments else DESCRIPTION_PATH))
