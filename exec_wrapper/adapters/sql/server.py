"""How a PostgreSQL that serves SQL clients is started, and where its secrets are."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from exec_wrapper.errors import UsageError
from exec_wrapper.protocol.description import Description, Process, StoreSpec
from exec_wrapper.protocol.sql.rounds import WRITERS_MAX
from exec_wrapper.stores.sql_servers import postgresql_server

RUNNING_READS_MAX, DETACHED_READS_MAX = 8, 10
CLIENT_CONNECTIONS_MAX = WRITERS_MAX + RUNNING_READS_MAX + DETACHED_READS_MAX
_DEFAULTS = {
    # Their settings would otherwise exist only on the connections that happen to have used them.
    "shared_preload_libraries": "plpgsql,pg_trgm",
    "max_locks_per_transaction": "1280",
    "max_wal_size": "256MB",
    "log_min_messages": "log",  # Omits the errors of clients, which quote their data.
    "update_process_title": "off",
}
_REQUIRED = {
    # The store vacuums between requests. A worker could otherwise use a file that an update removes.
    "autovacuum": "off",
    # The server warns if it has statistics for a new object's id, as it would after a rewind.
    "track_counts": "off",
    # A session could ask for parallel workers, which have neither the time nor the seed of its step.
    "max_worker_processes": "0",
    "max_logical_replication_workers": "0",
    "max_parallel_maintenance_workers": "0",
    # These are the adapter's connections, and not those of clients. Each needs a schema; see `install.sql`.
    "max_connections": str(CLIENT_CONNECTIONS_MAX + 8),
    "restart_after_crash": "off",
}


def sql_server(
    database: str,
    secrets_directory: str,
    settings: Mapping[str, str] | None = None,
    run_directory: str = Description.run_directory,
    **places: Any,
) -> tuple[Process, StoreSpec]:
    """Like `postgresql_server`, which also takes `places`. The owner has the name of the database.

    Raises:
        UsageError: the name or a setting is not allowed.
    """
    for name in _REQUIRED.keys() & (settings or {}).keys():
        raise UsageError(f"the database setting {name} cannot be changed: replication depends on it")
    limit = (settings or {}).get("spare.row_mib_max")
    if limit is not None and limit not in map(str, range(1, 1025)):  # No value of PostgreSQL exceeds 1 GiB.
        raise UsageError(f"the database setting spare.row_mib_max is {limit!r}; give a number of MiB from 1 to 1024")
    merged = {**_DEFAULTS, **(settings or {}), **_REQUIRED}
    merged.pop("old_snapshot_threshold", None)  # A vacuum could then remove rows of a pin, and cause no error.
    process, store = postgresql_server(database, database, merged, authentication="trust", **places)
    options = {**store.options, "secrets_directory": secrets_directory, "run_directory": run_directory}
    return replace(process, environment={"SPARE_SHIM_SQL": "1"}), StoreSpec("sql", store.name, options)


def read_secret(options: Mapping[str, Any], name: str) -> bytes:
    """Return a secret of the site. `options` are those of the store that `sql_server` describes."""
    return Path(options["secrets_directory"], name).read_bytes().strip()
