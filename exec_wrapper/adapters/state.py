"""Creates the stores that a description lists."""

from collections.abc import Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from exec_wrapper.adapters.outside.store import OutsideStore
from exec_wrapper.errors import AdapterError
from exec_wrapper.protocol.description import Description, live_directories
from exec_wrapper.stores.files import store as files
from exec_wrapper.stores.migration_mark import MigrationMark
from exec_wrapper.stores.redis import store as redis
from exec_wrapper.stores.service_state import ServiceState
from exec_wrapper.stores.store import Store, StoreError

STORE_KINDS = ("files", "mariadb", "postgresql", "redis", "sql")


def make_state(description: Description, is_resumable: bool = False) -> ServiceState:
    """Return the state for work without requests, not yet opened. The caller keeps the application stopped."""
    live = live_directories(description) if is_resumable else None
    return ServiceState(Path(description.state_directory), make_stores(description), nullcontext, live_directories=live)


def require_format(description: Description, state_format: int) -> None:
    """Raise `AdapterError` unless the image can read and write snapshots of this format."""
    if state_format != description.state_format:
        raise AdapterError(
            f"the cell's state has format {state_format}, and this image of {description.name} has format "
            f"{description.state_format}; see `spare service upgrade`"
        )


def make_stores(description: Description) -> list[Store]:
    """Return the described stores and the adapter's own, none of them open."""
    directory = Path(description.state_directory)
    stores = [make_store(spec.kind, spec.name, spec.options, directory) for spec in description.stores]
    stores += [MigrationMark(description.container)] if description.container else []
    return [*stores, OutsideStore(description)]


def make_store(kind: str, name: str, options: Mapping[str, Any], scratch: Path) -> Store:
    """Return a store that is not yet open. A database's driver is imported only if it is used.

    Args:
        kind: one of `STORE_KINDS`.
        name: unique within the service.
        options: for "files", those of a `Selection`; for a database, see `make_store` in its module.
        scratch: a directory outside all stores for shadow copies; it may be that of the `ServiceState`.
    """
    if kind == "files":
        return files.make_store(name, options, scratch)
    if kind == "redis":
        return redis.make_store(name, options)
    if kind == "mariadb":
        from exec_wrapper.stores.mariadb import store as mariadb

        return mariadb.make_store(name, options)
    if kind == "postgresql":
        from exec_wrapper.stores.postgresql import store as postgresql

        return postgresql.make_store(name, options)
    if kind == "sql":
        from exec_wrapper.adapters.sql import postgresql_store

        return postgresql_store.make_store(name, options)
    raise StoreError(f"store {name!r} has the unknown kind {kind!r}; use one of {', '.join(STORE_KINDS)}")
