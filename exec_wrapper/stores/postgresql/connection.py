"""The connection that the parts of a PostgreSQL store share. It outlives the sessions that it holds."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Generic, TypeVar

import psycopg2

from exec_wrapper.stores.postgresql.history import History
from exec_wrapper.stores.postgresql.session import Session
from exec_wrapper.stores.store import StoreError

SessionT = TypeVar("SessionT", bound=Session)


class Connection(Generic[SessionT]):
    """The current session and its history. Using either raises `StoreError` while the store is closed."""

    def __init__(self, store_name: str, database: str) -> None:
        self._store_name, self._database = store_name, database
        self._opened: tuple[SessionT, History] | None = None

    def open(self, session: SessionT) -> None:
        """Take over a session whose database has the store's own objects."""
        self._opened = session, History(session)

    def close(self) -> None:
        """End the session, if there is one."""
        if self._opened is not None:
            self.session.close()
        self._opened = None

    @property
    def session(self) -> SessionT:
        """The store's own session."""
        return self._require_open()[0]

    @property
    def history(self) -> History:
        """The changes since each mark."""
        return self._require_open()[1]

    @contextmanager
    def errors(self) -> Iterator[None]:
        """Turn the errors of the driver and of the system into `StoreError`."""
        try:
            yield
        except (psycopg2.Error, OSError) as error:
            # Further lines quote rows, and the message of a data error quotes a value. Both may be users' secrets.
            message = type(error).__name__ if isinstance(error, psycopg2.DataError) else str(error).split("\n")[0]
            raise StoreError(f"PostgreSQL database {self._database}: {message}") from error

    def _require_open(self) -> tuple[SessionT, History]:
        if self._opened is None:
            raise StoreError(f"the store {self._store_name} is not open")
        return self._opened
