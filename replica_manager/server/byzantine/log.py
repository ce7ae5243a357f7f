"""A server's log, and the signing keys that may vote with it.

A server that has forgotten a vote could contradict it, which makes it faulty. A key therefore votes only if the log has
its record, and that record is written before the key can have voted: at bootstrap, on admission, or when the server
creates the key. A log that is lost, damaged or not synced takes its records with it. The server then still proves its
links and follows the cell, and votes again once an epoch names a new key.
"""

import asyncio
import secrets
from collections.abc import Callable, Iterable
from functools import partial

from agreement.pbft import records
from agreement.pbft.membership import Membership, client_name_of
from agreement.storage import DeleteRange, Put
from replica_manager.byzantine.signing import Ed25519Signer, public_key_of
from replica_manager.config import signing_files
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.member_state import NOT_SYNCED
from replica_manager.server.storage.clean_stop import LOG, LogMarks, label_for
from replica_manager.server.storage.member_log import open_member_log
from replica_manager.server.storage.stable_log import OnSyncFailure, SqliteStableStorage
from replica_manager.server.storage.storage_worker import StorageWorker
from replica_manager.system.durable_files import remove_mark, replace_file
from replica_manager.system.errors import CellHasServed, ImportUnfinished

_KEYS, _KEYS_END = b"key/", b"key0"
_DOUBTED = b"doubted"


class ServerLog:
    """The open log with its marker files."""

    def __init__(
        self, config: Config, server: int, *, is_born: bool, accepts_loss: bool, on_sync_failure: OnSyncFailure
    ) -> None:
        """Open the log. One that may be incomplete is kept for `--accept-loss`, and replaced by an empty one.

        Raises:
            CellHasServed, ImportUnfinished: the server is to bootstrap, but has a log.
            AlreadyRuns, StorageError: the log cannot be used by this process.
        """
        paths, durability = CellPaths.of(config), config.cell.durability
        directory = paths.state("server", server)
        disks = [path for peer in config.server if peer.id == server for path in peer.storage]
        self.marks = marks = LogMarks(directory, durability, disks)
        if accepts_loss:
            marks.take_up_former()
        self.has_accepted_loss = accepts_loss and not marks.is_log_whole
        found = open_member_log(directory, durability, accepts_loss=accepts_loss, on_sync_failure=on_sync_failure)
        self.loss = found if isinstance(found, str) else self._objection(found, accepts_loss=accepts_loss)
        """Why the log that the server had is not used; empty if it is."""
        is_refused = is_born and (isinstance(found, str) or marks.has_former or not _is_empty(found))
        if (is_refused or self.loss) and not isinstance(found, str):
            found.close()
        if is_refused:
            raise (ImportUnfinished if marks.is_importing else CellHasServed)(paths.state_dir)
        if self.loss and (marks.has_former or marks.is_importing):
            marks.set_log_aside(label_for(self.loss))
        elif self.loss:
            marks.put_aside(self.loss)
        self.storage = (
            SqliteStableStorage(directory / LOG, durability, on_sync_failure=on_sync_failure)
            if isinstance(found, str) or self.loss
            else found
        )
        self.is_new = _is_empty(self.storage)
        marks.end_import()
        marks.begin()
        if accepts_loss:
            self.storage.write([Put(key, _DOUBTED) for key, _ in self.storage.scan(_KEYS, _KEYS_END)])
        keys = self.storage.scan(_KEYS, _KEYS_END)
        self.doubted_keys = frozenset(key.removeprefix(_KEYS) for key, value in keys if value == _DOUBTED)
        """See `Settings.doubted_keys`."""
        marks.trust()

    def _objection(self, storage: SqliteStableStorage, *, accepts_loss: bool) -> str:
        """Return why the log must not be used; empty if it may.

        A log beside a former one has no key and no domain, so nothing depends on its end.
        """
        if _is_empty(storage) or self.marks.has_former:
            return ""
        if self.marks.is_importing:
            return "the import with which the cell began was not finished"
        return "" if self.marks.is_log_whole or accepts_loss else NOT_SYNCED

    def close(self) -> None:
        """Close the log, and record that it is complete. Blocks.

        Raises:
            StorageError: a sync has failed.
        """
        self.storage.close()
        if self.storage.sync_failure is not None:
            raise self.storage.sync_failure
        self.marks.end()


def _is_empty(storage: SqliteStableStorage) -> bool:
    return not any(any(storage.scan(*keys)) for keys in ((_KEYS, _KEYS_END), (records.PREFIX, records.PREFIX_END)))


class ServerKeys:
    """The signing keys of one server."""

    def __init__(self, config: Config, server: int, log: ServerLog, record: Callable[..., None]) -> None:
        """Load the keys, and bar those that the log does not know. Raises `SigningFileError` for a damaged key."""
        self._directory, self._name = CellPaths.of(config).keys, client_name_of(server)
        self._log, self._record = log, record
        self.signer = Ed25519Signer(signing_files.read_secrets(self._directory, self._name))
        recorded = {key.removeprefix(_KEYS) for key, _ in log.storage.scan(_KEYS, _KEYS_END)}
        self.signer.barred = self.signer.keys - recorded
        self._used: set[bytes] = set()
        """The keys that an epoch has named."""
        self._creating = asyncio.Lock()

    def bootstrap(self, first: Membership) -> None:
        """Let the first key vote with this empty log. Call this before the log's worker starts.

        Raises:
            SigningFileError: the server lacks that key, or has begun another log with it.
        """
        key, mark = first.client_keys.get(self._name), signing_files.bootstrap_mark(self._directory, self._name)
        hint = "to add or replace a server, start it without --bootstrap, and order a new key for it"
        if key is None or key not in self.signer.keys:
            raise signing_files.SigningFileError(f"{mark.parent} has no key of the cell's first membership", hint)
        if mark.exists() and mark.read_bytes() == first.cell_id:
            raise signing_files.SigningFileError(f"{self._name} has been bootstrapped with this membership", hint)
        replace_file(mark, first.cell_id)
        self._log.storage.write([Put(_KEYS + key, b"")])
        self.signer.barred.discard(key)

    def admit(self, newest: Membership) -> None:
        """Like `bootstrap`, for the key that the workstation has created for a renewed host (K9).

        Raises:
            SigningFileError: the server has a log, lacks the key of that epoch, or may have begun a log with it.
        """
        key, ticket = newest.client_keys.get(self._name), signing_files.admission_ticket(self._directory, self._name)
        hint = f"start it without --admit, and run `spare keys refresh {self._name}` if it needs a key"
        if not self._log.is_new or self._log.marks.has_former:
            raise signing_files.SigningFileError(f"{self._name} cannot be admitted, because it has a log", hint)
        if key is None or key not in self.signer.keys or not ticket.exists() or ticket.read_text() != key.hex():
            raise signing_files.SigningFileError(f"{ticket.parent} has no unused key of epoch {newest.epoch}", hint)
        remove_mark(ticket)
        self._log.storage.write([Put(_KEYS + key, b"")])
        self.signer.barred.discard(key)

    def attach(self, worker: StorageWorker) -> None:
        """From now on, write through the log's worker."""
        self._worker = worker

    async def create(self) -> bytes:
        """Return the public half of a key that no epoch has named, and that may vote. Create it if there is none.

        Raises:
            SigningFileError, OSError: the key cannot be stored.
        """
        async with self._creating:
            for key in self.signer.keys - self.signer.barred - self._used:
                return key
            # The operator has chosen to continue without the former log.
            await asyncio.to_thread(self._log.marks.drop_former)
            secret, written = secrets.token_bytes(signing_files.SECRET_BYTES), asyncio.Event()
            key = public_key_of(secret)
            self._worker.submit_application((Put(_KEYS + key, b""),), written.set)
            await written.wait()
            await asyncio.to_thread(signing_files.write_secret, self._directory, self._name, key, secret)
            self._record("signing_key_created", key=self.signer.add(secret))
            return key

    def on_epoch(self, membership: Membership, earlier: Iterable[Membership] = ()) -> None:
        """Erase replaced keys, once the writes so far are durable: until then a restart would need them again.

        A server may enter several epochs at once, and only one of the `earlier` ones may list its key as retired.
        """
        keys = self.signer.keys
        retired = {key for one in (*earlier, membership) for key in keys.intersection(one.retired)}
        self._used = retired | keys.intersection(membership.server_keys.values())
        for key in retired:
            self.signer.remove(key)
            deletion = DeleteRange(_KEYS + key, _KEYS + key + b"\0")
            self._worker.submit_application((deletion,), partial(self._erase, key))

    def _erase(self, key: bytes) -> None:
        try:
            signing_files.erase_secret(self._directory, self._name, key)
        except OSError as error:
            self._record("signing_key_left", key=key, reason=str(error))
        else:
            self._record("signing_key_erased", key=key)
