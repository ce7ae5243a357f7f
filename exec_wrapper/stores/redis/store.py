"""The adapter's side of the Redis store. It asks the relay for changes, and uses the server for everything else."""

import shutil
import tempfile
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from exec_wrapper.scrub.steps import Check
from exec_wrapper.stores.fields import pack_fields, read_fields, unpack_fields
from exec_wrapper.stores.labels import describe_redis
from exec_wrapper.stores.redis import channels
from exec_wrapper.stores.redis.content import key_batches, read_large_key, read_records
from exec_wrapper.stores.redis.log_check import LogChecksums
from exec_wrapper.stores.redis.protocol import Command, CommandFailed, Connection, ConnectionLost
from exec_wrapper.stores.redis.server import CONTROL_SOCKET, DATABASES, DUMP_FILE, SERVER_SOCKET
from exec_wrapper.stores.sql_records import Spool
from exec_wrapper.stores.store import Change, StoreError, UndoneChange, UnsupportedChange

_BATCH_BYTES = 1 << 20
_DISCONNECT_TIMEOUT_S = 2.0
"""A script that runs longer after its request has failed is ended by killing the server."""
_EXIT_WAIT_S = 0.05


class RedisStore:
    """A `Store` and `DatabaseStore`. It connects on first use."""

    kept_sessions: Collection[int] = ()

    is_optional = True

    def __init__(self, name: str, socket_directory: Path, data_directory: Path) -> None:
        """The directories are those of `server.redis_server`."""
        self.name = name
        self._socket_directory = socket_directory
        self._dump_file = data_directory / DUMP_FILE
        self._checksums = LogChecksums(data_directory)
        self._connections: dict[str, Connection] = {}

    def call(self, timestamp_us: int, *command: bytes, database: int = 0) -> Any:
        """Run a command as the service would at that time. A write is part of the next `capture`.

        Returns:
            Bytes, a number, a list or None.

        Raises:
            CommandFailed: the reply is an error.
        """
        return self._control(b"CALL", b"%d" % timestamp_us, b"%d" % database, *command)

    def open(self) -> None:
        self._control(b"CAPTURE")

    def close(self) -> None:
        self._checksums.forget()
        while self._connections:
            self._connections.popitem()[1].close()

    def capture(self) -> Change:
        open_count, update, undo = self._control(b"CAPTURE")
        if not open_count:
            return Change(update, undo)
        message = "the service has left a transaction open in Redis: it sent MULTI without EXEC"
        if undo is None:
            raise UnsupportedChange(message)
        self.apply(undo)
        raise UndoneChange(message)

    def can_join(self, update: bytes) -> bool:
        """See `JoiningStore`. An update is a list of commands."""
        return True

    def apply(self, update: bytes) -> None:
        self._apply(unpack_fields(update))

    def flush(self) -> None:
        self._control(b"FLUSH")
        self._checksums.extend()

    def snapshot_records(self) -> Iterator[bytes]:
        questions: list[Command] = [ask for n in range(DATABASES) for ask in ((b"SELECT", b"%d" % n), (b"DBSIZE",))]
        for database, key_count in enumerate(self._run(questions)[1::2]):
            if key_count:
                yield from self._database_records(database)
        yield from self._control(b"CHANNELS")

    def take_state(self, records: Iterator[bytes]) -> None:
        self.open()
        self._run([(b"FLUSHALL",)])
        self._control(b"CLEAR")
        self._apply(records)
        self._control(b"LOADED")

    def check_disk(self, directory: Path) -> Check:
        """See `CheckedStore`."""
        return self._checksums.check()

    def describe_update(self, update: bytes) -> list[tuple[str, bytes]]:
        return list(describe_redis(unpack_fields(update)))

    def describe_state(self, records: Iterator[bytes]) -> Iterator[tuple[str, bytes]]:
        return describe_redis(records)

    def dump(self, path: Path) -> None:
        """Write an RDB file."""
        self._run([(b"SAVE",)])
        shutil.copyfile(self._dump_file, path)
        self._dump_file.unlink()

    def load(self, path: Path) -> None:
        """Load an RDB file."""
        if not path.is_file():
            raise StoreError("the dump of Redis is not a file; use the dump.rdb that SAVE or `redis-cli --rdb` writes")
        shutil.copyfile(path, self._dump_file)
        self._dump_file.chmod(0o644)
        try:
            libraries = self._run([(b"DEBUG", b"RELOAD", b"NOSAVE"), (b"FUNCTION", b"LIST")])[1]
        except (CommandFailed, ConnectionLost) as error:
            raise StoreError(
                "Redis cannot load the dump: it is not a complete RDB file, is from a later version than the image's"
                f" server, or uses a module or more than {DATABASES} databases"
            ) from error
        finally:
            self._dump_file.unlink()
        if libraries:
            raise StoreError(
                "the dump of Redis has functions, which a cell cannot hold; use FUNCTION FLUSH before SAVE"
            )
        self._control(b"CLEAR")
        # Loading the records checks the content, stores it as every replica will, and writes it to the log.
        with tempfile.TemporaryFile(dir=self._dump_file.parent) as spool:
            spool.writelines(pack_fields([record]) for record in self.snapshot_records())
            spool.seek(0)
            self.take_state(read_fields(iter(lambda: spool.read(_BATCH_BYTES), b"")))

    def prevent_writes(self) -> None:
        """See `DatabaseStore`. The relay refuses a write if the page of its lane says so."""

    def sessions(self) -> set[int]:
        """See `SessionStore`."""
        return set(self._control(b"SESSIONS"))

    def has_open_transaction(self) -> bool:
        """See `SessionStore`. A `WATCH` of a daemon counts too, because `capture` would forget it."""
        return bool(self._control(b"OPEN"))

    def begin_life(self, daemon: int) -> None:
        """The daemon with this number starts, without cached scripts or subscriptions. `capture` must follow."""
        self._control(b"BEGIN", b"%d" % daemon)

    def retain(self, living: Iterable[int]) -> None:
        """End the subscriptions of all daemons but those with these numbers. `capture` must follow."""
        with suppress(ConnectionLost):  # `capture` reports that.
            self._control(b"RETAIN", *(b"%d" % daemon for daemon in living))

    def end_run(self, daemon: int) -> None:
        """That daemon is frozen again. `capture` must follow."""
        self._control(b"END", b"%d" % daemon)

    def wake(self) -> tuple[int, int]:
        """Answer those blocking commands of the running daemon that can end now, and give it some of its messages.

        Returns:
            How many connections have got something, and the earliest time at which another command times out, or 0.
        """
        count, due_us = self._control(b"WAKE")
        return count, due_us

    def allow_writes(self, disconnect: bool) -> bool:
        if disconnect:
            kept = [b"%d" % session for session in self.kept_sessions]
            self._control(b"DISCONNECT", *kept, timeout_s=_DISCONNECT_TIMEOUT_S)
        return False

    def _database_records(self, database: int) -> Iterator[bytes]:
        def call(*command: bytes) -> Any:
            return self._run([(b"SELECT", b"%d" % database), command])[1]

        with tempfile.TemporaryFile(dir=self._dump_file.parent) as file:
            for keys, is_large in key_batches(call, Spool(file)):
                if is_large:
                    with tempfile.TemporaryFile(dir=self._dump_file.parent) as own_file:
                        yield from read_large_key(call, database, keys[0], Spool(own_file))
                else:
                    with self._server() as server:
                        records = read_records(server, database, keys)
                    yield from records

    def _apply(self, records: Iterable[bytes]) -> None:
        batch: list[Command] = []
        for_relay: list[bytes] = []
        selected, size = None, 0
        for record in records:
            database, *command = unpack_fields(record)
            if database == channels.PLACE:
                for_relay.append(record)
            else:
                batch += [command] if database == selected else [(b"SELECT", database), command]
                selected = database
            size += len(record)
            if size > _BATCH_BYTES:
                self._apply_batch(batch, for_relay)
                batch, for_relay, selected, size = [], [], None, 0
        self._apply_batch(batch, for_relay)

    def _apply_batch(self, commands: list[Command], for_relay: list[bytes]) -> None:
        if commands:
            self._run(commands)
        if for_relay:
            self._control(b"APPLY", *for_relay)

    def _run(self, commands: list[Command]) -> list[Any]:
        with self._server() as server:
            return server.call_all(commands)

    @contextmanager
    def _server(self) -> Iterator[Connection]:
        """Yield the connection to the server. Meanwhile no key is expired, and the relay neither serves nor records."""
        self._control(b"HOLD")
        try:
            with self._connection(SERVER_SOCKET) as server:
                yield server
        finally:
            if CONTROL_SOCKET in self._connections:
                self._control(b"RELEASE")

    def _control(self, *command: bytes, timeout_s: float | None = None) -> Any:
        with self._connection(CONTROL_SOCKET) as relay:
            relay.socket.settimeout(timeout_s)
            return relay.call(*command)

    @contextmanager
    def _connection(self, name: str) -> Iterator[Connection]:
        try:
            if name not in self._connections:
                self._connections[name] = Connection(str(self._socket_directory / name))
            yield self._connections[name]
        except ConnectionLost:
            self.close()
            time.sleep(_EXIT_WAIT_S)  # A process closes its sockets shortly before the adapter can see its exit.
            raise


def make_store(name: str, options: Mapping[str, Any]) -> RedisStore:
    """Return the store for the options `socket_directory` and `data_directory`."""
    return RedisStore(name, Path(options["socket_directory"]), Path(options["data_directory"]))
