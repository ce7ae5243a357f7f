"""The interface of one store.

A store is the live copy that the service reads and writes. `service_state` can rebuild it from a snapshot and a
journal of settled updates. What the store has flushed to its own files is a copy of last resort (`live_copies`).
"""

from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import NamedTuple, Protocol, runtime_checkable

from exec_wrapper.errors import WrapperError
from exec_wrapper.scrub.steps import Check


class StoreError(WrapperError):
    """Raised when a store operation fails. The store's content is unknown until `take_state` replaces it."""


class UnsupportedChange(StoreError):
    """Raised by `capture` for a change that no update can represent. The message names the table or the file."""


class UndoneChange(UnsupportedChange):
    """An `UnsupportedChange` after which the store has already returned to its content before the request."""


class StrayChange(StoreError):
    """Raised when a store has changed between two requests. The message names the table or the file."""

    @property
    def places(self) -> str:
        """The part of the message that names them."""
        return str(self).rpartition("between requests: ")[2]


class CannotResume(StoreError):
    """Raised when a store cannot return to a mark. That is no defect, and the caller rebuilds the store."""


class Change(NamedTuple):
    """What the service has changed in one store."""

    update: bytes
    """Canonical: equal on replicas that made equal changes. Empty if nothing changed."""
    undo: bytes | None
    """An update that reverts the change, including counters and file times; None if that needs a rebuild."""


class Store(Protocol):
    """A directory or database that holds state. Calls come one at a time, while the service is idle.

    A store may also have the attribute `is_optional`; see `service_encoding`. It may have the method `defer`,
    which is like `apply`, but may leave the work to the next `apply` so as to merge updates.
    """

    @property
    def name(self) -> str:
        """Unique within a service."""

    def open(self) -> None:
        """Start capturing changes relative to the current content. A database's server must already be running."""

    def close(self) -> None:
        """Release connections and watches; `open` may follow."""

    def capture(self) -> Change:
        """Return what has changed since the last `open`, `capture`, `apply` or `take_state`.

        Raises:
            UnsupportedChange: the change cannot be represented.
        """

    def apply(self, update: bytes) -> None:
        """Apply the `update` or the `undo` of a `Change`. The next `capture` does not report it."""

    def flush(self) -> None:
        """Make the content survive a power cut, in the store's own files. The next `capture` does not report this."""

    def snapshot_records(self) -> Iterator[bytes]:
        """Read the live content and yield it in canonical form, as records of at most about 1 MiB or one row."""

    def take_state(self, records: Iterator[bytes]) -> None:
        """Replace the whole content with the records of `snapshot_records`, even if the content is unknown.

        Despite its name, this loads a snapshot, whereas `ServiceAdapter.take_state` produces one.
        """

    def describe_update(self, update: bytes) -> list[tuple[str, bytes]]:
        """Return a readable label and the new value of each changed row or file. The store need not be open."""

    def describe_state(self, records: Iterator[bytes]) -> Iterator[tuple[str, bytes]]:
        """Yield a readable label and the value of each row or file in the records of `snapshot_records`."""

    def dump(self, path: Path) -> None:
        """Export the content as an SQL dump or as a copy of the directory. The store need not be open."""

    def load(self, path: Path) -> None:
        """Replace the content with an SQL dump or a directory. The next `capture` does not report this as a change."""


@runtime_checkable
class ResumableStore(Protocol):
    """A `Store` that can return to a *mark*, an earlier content, even after a power cut.

    `open`, `take_state` and `load` invalidate all marks. The caller must not resume after an update was rejected. After
    applying an update other than an undo, it must call `flush` before the service writes again.
    """

    def mark(self) -> str | None:
        """Durably mark the content as of the last `capture` or `apply`. Return None if a crash could damage it."""

    def release_before(self, mark: str) -> None:
        """Free what only earlier marks need."""

    def resume(self, mark: str, keep: Callable[[str], None] | None) -> None:
        """Like `open`, but undo everything since `mark`, whether it was captured or not.

        Args:
            keep: called before anything is undone, with a new mark that leads back to the latest content.

        Raises:
            CannotResume: the mark is invalid, or a change cannot be undone.
        """


@runtime_checkable
class ClosableStore(Protocol):
    """A `Store` that a start can keep if the disk was closed, even if a crash would have damaged it.

    One with a server has the attribute `shutdown_signal`, after which that server needs no recovery. It may have the
    method `tidy`, which does the upkeep for which the server of an updater does not run long enough.
    """

    def leave(self) -> str | None:
        """Close the store, in which nothing has changed since the last `capture` or `apply`.

        Returns:
            What `take_up` needs, or None if a shutdown loses content. The caller syncs the files of a server.
        """

    def take_up(self, note: str) -> None:
        """Like `open`, for the files that `leave` has left, or for a copy of them.

        Raises:
            CannotResume: they are not the same.
        """


@runtime_checkable
class CheckedStore(Protocol):
    """A `Store` that can find damage in its own files."""

    def check_disk(self, directory: Path) -> Check:
        """Check the store, whose files are in `directory`. Any other method may be called between two steps."""


@runtime_checkable
class LimitedStore(Protocol):
    """A `Store` in which a short statement can make a huge update, which it must refuse before that fills memory."""

    def limit_updates(self, bytes_max: int) -> None:
        """Say how large an update may be. The limit is the same on all replicas."""


@runtime_checkable
class MigratingStore(Protocol):
    """A `Store` that describes a schema change by comparing its content with the journal. Its updates list records."""

    def use_journal(self, records: Callable[[], Iterator[bytes]], directory: Path) -> None:
        """Give the store access to its content as of the last `capture` or `apply`.

        Args:
            records: yields the records of a snapshot, and then those of all updates since.
            directory: on a disk, for temporary files as large as the content.
        """

    def is_migration(self, update: bytes) -> bool:
        """Return whether an update, however short, takes as long to apply as a snapshot takes to load."""


@runtime_checkable
class WeighingStore(Protocol):
    """A `Store` whose updates may take much longer to apply than their size suggests."""

    def extra_bytes(self, update: bytes) -> int:
        """Return how many more bytes of ordinary updates would take as long."""


@runtime_checkable
class SessionStore(Protocol):
    """What daemons need from a `Store` that has a server."""

    kept_sessions: Collection[int]
    """`DatabaseStore.allow_writes` does not close these. They are idle, and belong to frozen daemons."""

    def sessions(self) -> set[int]:
        """Return the ids of the service's connections."""

    def has_open_transaction(self) -> bool:
        """Return whether a connection of the service is in a transaction."""


@runtime_checkable
class DatabaseStore(Protocol):
    """What lanes need from a `Store` that has a server."""

    def prevent_writes(self) -> None:
        """Make the server refuse the service's writes, as far as the shim does not."""

    def allow_writes(self, disconnect: bool) -> bool:
        """Undo `prevent_writes`. Return whether connections had to be closed first, because of open transactions.

        Args:
            disconnect: first close all of the service's connections, and wait until their statements have ended.
        """
