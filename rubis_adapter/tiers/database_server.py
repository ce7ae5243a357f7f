"""The database tier, and the base class of a private MariaDB or PostgreSQL server on a Unix socket.

The server does not sync its log on every commit. The cell requests durability when it needs it (see
`rubis_adapter.databases`). Commits that a power failure loses are replayed, because the cursor is committed together
with the data.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from sqlalchemy import URL, text

from rubis_adapter.databases import open_engine
from rubis_adapter.schema import metadata
from rubis_adapter.tiers.tier_process import Account, TierProcess, TierServer

DATABASE: Final = "rubis"
APPLICATION_USER: Final = "rubis_application"
"""This database user may only read and write rows."""
CONNECTIONS_MAX: Final = 16
"""The limit with one lane. Each further lane adds one."""
START_TIMEOUT_SECONDS: Final = 180.0
"""Log recovery can take more than a minute on an emulated CPU and a busy host."""


class DatabaseTier(TierServer, ABC):
    """A database with a persistent data directory.

    Call `initialise` and `create_tables` once per data directory, and `start` and `stop` any number of times.
    """

    @abstractmethod
    def initialise(self) -> None:
        """Create an empty data directory."""

    @abstractmethod
    def start(self) -> None:
        """Return once the database accepts connections."""

    @abstractmethod
    def create_tables(self) -> None:
        """Create the empty tables in a started database."""

    def tidy(self) -> None:
        """Before `stop`, do the upkeep for which the server of an updater does not run long enough."""

    @abstractmethod
    def administrator_url(self) -> URL:
        """Return the database URL for the adapter and for loading data."""

    @abstractmethod
    def application_url(self) -> URL:
        """Return the database URL for the auction site."""


class DatabaseServer(DatabaseTier, ABC):
    """A database server, with a run directory (mode 0700) for its socket and log."""

    def __init__(self, data_dir: Path, run_dir: Path, account: Account, cache_mib: int = 32, lanes: int = 1) -> None:
        """`account` owns the processes and files. `cache_mib` is the size of the server's page cache."""
        self._data_dir = data_dir
        self._run_dir = run_dir
        self._account = account
        self._cache_mib = cache_mib
        self._connections_max = CONNECTIONS_MAX + lanes - 1

    def initialise(self) -> None:
        """Create an empty data directory. Raises `MissingProgram` or `ProcessFailed`."""
        self._account.own_directory(self._data_dir)
        self._account.own_directory(self._run_dir)
        self._account.run(self._initialise_command(), self._run_dir / "initialise.log")

    def start(self) -> None:
        """Start the server and wait until it accepts connections. Raises `MissingProgram` or `ProcessFailed`."""
        self._account.own_directory(self._run_dir)
        process = TierProcess(self._command(), self._run_dir / "database.log", self._account)
        self._run(process, self._answers, START_TIMEOUT_SECONDS)

    def create_tables(self) -> None:
        """Create the database, its empty tables and the application's user. Rows come from a data set or a snapshot."""
        self._create_database()
        engine = open_engine(self.administrator_url())
        with engine.begin() as connection:
            metadata.create_all(connection, checkfirst=False)
            for statement in self._grants():
                connection.execute(text(statement))
        engine.dispose()

    @abstractmethod
    def _initialise_command(self) -> Sequence[str]: ...

    @abstractmethod
    def _command(self) -> Sequence[str]: ...

    @abstractmethod
    def _answers(self) -> bool: ...

    @abstractmethod
    def _create_database(self) -> None: ...

    @abstractmethod
    def _grants(self) -> Sequence[str]: ...
