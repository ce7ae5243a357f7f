"""Manages the tiers of one replica. They start from the database upwards and stop in reverse order."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Final, Literal, assert_never

from rubis_adapter.tiers.application_server import ApplicationServer, lane_sockets
from rubis_adapter.tiers.database_server import DatabaseServer, DatabaseTier
from rubis_adapter.tiers.gunicorn import Gunicorn
from rubis_adapter.tiers.lighttpd import Lighttpd
from rubis_adapter.tiers.nginx import Nginx
from rubis_adapter.tiers.sqlite import SqliteFile
from rubis_adapter.tiers.tier_process import Account
from rubis_adapter.tiers.waitress import Waitress
from rubis_adapter.tiers.web_server import WebServer


class DatabaseKind(StrEnum):
    """The database that a replica runs. It also determines the web server and the application server."""

    MARIADB = "mariadb"
    POSTGRESQL = "postgresql"
    SQLITE = "sqlite"
    """Needs only Python packages. There is no web server, so the application also serves the static pages."""


DATABASE_ACCOUNTS: Final[Mapping[DatabaseKind, str]] = {
    DatabaseKind.MARIADB: "mysql",
    DatabaseKind.POSTGRESQL: "postgres",
}
"""The accounts that the databases' Debian packages create."""
_WEB_SERVERS: Final[Mapping[DatabaseKind, type[WebServer]]] = {
    DatabaseKind.MARIADB: Nginx,
    DatabaseKind.POSTGRESQL: Lighttpd,
}
_APPLICATION_SERVERS: Final[Mapping[DatabaseKind, type[ApplicationServer]]] = {
    DatabaseKind.MARIADB: Gunicorn,
    DatabaseKind.POSTGRESQL: Waitress,
    DatabaseKind.SQLITE: Waitress,
}
"""Replicas on MariaDB and PostgreSQL share no server program, so a defect in one program affects only one kind."""


@dataclass(frozen=True)
class ServiceConfiguration:
    """The directories, accounts and resources of one replica."""

    database: DatabaseKind
    data_dir: Path
    """The database's files, which persist across restarts."""
    run_dir: Path
    """For sockets, logs and generated configuration. At most about 80 characters, the limit for Unix sockets."""
    cache_mib: int = 32
    """The size of the database's page cache."""
    web_account: str | None = None
    """The account for the web and application servers, or None for the current one. It needs access to `run_dir`."""
    is_bound: bool = False
    """See `Account.is_bound`."""
    lanes: int = 1
    """How many reads can execute at the same time. Each lane is a worker process with a database connection."""
    is_updater: bool = False
    """Whether only the database runs."""


def database_server(configuration: ServiceConfiguration) -> DatabaseTier:
    """Return the database tier alone, for creating and loading a data directory. Raises `MissingProgram`."""
    if configuration.database is DatabaseKind.SQLITE:
        return SqliteFile(configuration.data_dir, _account(configuration, configuration.web_account))
    account = _account(configuration, DATABASE_ACCOUNTS[configuration.database])
    make = _database_class(configuration.database)
    run_dir = configuration.run_dir / "database"
    return make(configuration.data_dir, run_dir, account, configuration.cache_mib, configuration.lanes)


def _database_class(kind: Literal[DatabaseKind.MARIADB, DatabaseKind.POSTGRESQL]) -> type[DatabaseServer]:
    """Return the server class for `kind`. It is imported lazily, because an image has only its own database driver."""
    match kind:
        case DatabaseKind.MARIADB:
            from rubis_adapter.tiers.mariadb import MariaDbServer

            return MariaDbServer
        case DatabaseKind.POSTGRESQL:
            from rubis_adapter.tiers.postgres import PostgresServer

            return PostgresServer
        case _:
            assert_never(kind)


def _account(configuration: ServiceConfiguration, name: str | None) -> Account:
    account = Account.current() if name is None else Account.named(name)
    return account.bound() if configuration.is_bound else account


class ServiceProcesses:
    """The tiers of one replica."""

    def __init__(self, configuration: ServiceConfiguration, update_socket: Path | None) -> None:
        """`update_socket` is where the adapter receives updates, or None if the site runs without a cell.

        Raises:
          MissingProgram: an account does not exist.
        """
        self.web_account = _account(configuration, configuration.web_account)
        self._run_dir = configuration.run_dir
        run_dir = configuration.run_dir / "web"
        self.database = database_server(configuration)
        url = self.database.application_url()
        application_server = _APPLICATION_SERVERS[configuration.database]
        self.application = application_server(run_dir, self.web_account, url, update_socket, configuration.lanes)
        self.web: WebServer | ApplicationServer = self.application
        """The tier that accepts HTTP requests."""
        self.lane_sockets: Sequence[Path] = lane_sockets(self.application.socket, configuration.lanes)
        """Where it accepts the requests of each lane."""
        self._tiers: list[DatabaseTier | ApplicationServer | WebServer] = [self.database, self.application]
        if web_server := _WEB_SERVERS.get(configuration.database):
            self.web = web_server(run_dir, self.web_account, self.application.socket, configuration.lanes)
            self.lane_sockets = [self.web.socket] * configuration.lanes
            self._tiers.append(self.web)
        if configuration.is_updater:
            self._tiers = [self.database]

    def start(self) -> None:
        """Start all tiers on an existing data directory, and wait until requests can be served.

        Raises:
          MissingProgram: a program is not installed. The message names its package.
          ProcessFailed: a tier failed to start. The tiers that had started are stopped.
        """
        # Both accounts must be able to traverse this directory. Each owns one subdirectory.
        self._run_dir.mkdir(parents=True, exist_ok=True)
        self._run_dir.chmod(0o711)
        try:
            for tier in self._tiers:
                tier.start()
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Shut down all running tiers cleanly."""
        for tier in reversed(self._tiers):
            tier.stop()

    def kill(self) -> None:
        """Kill all tiers, as in a power failure."""
        for tier in reversed(self._tiers):
            tier.kill()

    def is_running(self) -> bool:
        """Return whether all tiers are running."""
        return all(tier.is_running() for tier in self._tiers)
