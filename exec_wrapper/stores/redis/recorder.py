"""Runs the service's commands on the server at a given time, and records their update and their undo data."""

import ctypes
import mmap
import os
import re
import time
from collections.abc import Iterator
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from exec_wrapper.stores.fields import pack_fields
from exec_wrapper.stores.redis import hashes
from exec_wrapper.stores.redis.channels import Channels
from exec_wrapper.stores.redis.protocol import Command, CommandFailed, Connection, parse_command
from exec_wrapper.stores.redis.server import CLOCK_FILE, COMMAND_TIMEOUT_S, EARLIEST_US, LOG_DIRECTORY, SERVER_SOCKET
from exec_wrapper.stores.store import Change, StoreError

COPY_BYTES_MAX = 1 << 20
"""A larger key is not copied for undo."""
UNDO_BYTES_MAX = 16 << 20
EXPIRED_BYTES_MAX = 1 << 20
"""Limits the names of the keys in one `delete_expired`, and thus its update."""
REWRITE_BYTES_MIN = 8 << 20
SCRIPT_COMMANDS = (b"EVAL", b"EVAL_RO")

_PAUSE = (b"CLIENT", b"PAUSE", b"%d" % 10**15, b"WRITE")
"""During a pause, the server hides expired keys without removing them. No jump of the clock may end it."""
_UNDO = Path(__file__).with_name("undo.lua").read_bytes()
_INVERTIBLE = frozenset(re.findall(rb"name == '(\w+)'", _UNDO))
_FIND_EXPIRED = b"""
local now_ms, cursor, found = tonumber(ARGV[1]), '0', {}
repeat
  local step = redis.call('SCAN', cursor, 'COUNT', 1000)
  for _, key in ipairs(step[2]) do
    local expiry_ms = redis.call('PEXPIRETIME', key)
    if 0 <= expiry_ms and expiry_ms < now_ms then found[#found + 1] = key end
  end
  cursor = step[1]
until cursor == '0'
return found"""


class CommandInfo(NamedTuple):
    """The beginning of an entry in the server's reply to `COMMAND`."""

    arity: int
    flags: frozenset[bytes]
    first_key: int
    last_key: int
    key_step: int
    categories: frozenset[bytes]


def record(database: int, command: Command) -> bytes:
    """Return a command as a part of an update or a snapshot."""
    return pack_fields([b"%d" % database, *command])


class Recorder:
    """The relay's connection to the server. After any `StoreError` but `CommandFailed`, the relay must exit."""

    def __init__(self, socket_directory: Path, data_directory: Path) -> None:
        """Wait until the server has loaded its files."""
        self.socket_path = str(socket_directory / SERVER_SOCKET)
        self.channels = Channels(self.socket_path)
        with (socket_directory / CLOCK_FILE).open("r+b") as file:
            self._clock_us = ctypes.c_int64.from_buffer(mmap.mmap(file.fileno(), 8))
        self._server = Connection(self.socket_path, COMMAND_TIMEOUT_S)
        self._database, self._protocol, self._is_paused = 0, 2, False
        while b"\nloading:1" in (info := self._server.call(b"INFO")):
            time.sleep(0.02)
        self.version = info.partition(b"redis_version:")[2].split()[0]
        self._server.call(b"DEBUG", b"SET-ACTIVE-EXPIRE", b"0")
        self.commands: dict[bytes, CommandInfo] = {
            name.upper(): CommandInfo(arity, frozenset(flags), first, last, step, frozenset(categories))
            for name, arity, flags, first, last, step, categories, *_ in self._server.call(b"COMMAND")
        }
        self._log_directory = data_directory / LOG_DIRECTORY
        self._log = self._open_log()
        self._log_database = 0
        self._update: list[bytes] = []
        self._undo: list[bytes] | None = []
        """The undo data of each write, oldest first."""
        self._undo_bytes = 0
        self._copied: set[tuple[int, bytes]] = set()
        """The databases and keys that the undo data restores as a whole, so that later writes need not save them."""
        self._has_written = False
        self.awaited: set[bytes] = set()
        """The keys for which a blocked command waits. A write to one of them removes it."""
        self.skip_log()

    # ── commands ──

    def read(self, command: Command, database: int, time_us: int, protocol: int | None) -> Any:
        """Run a command that changes nothing. Return its reply encoded in `protocol`, or parsed if that is None."""
        return self._run(command, database, time_us, protocol, is_paused=True)

    def write(self, command: Command, keys: Command, database: int, time_us: int, protocol: int | None) -> Any:
        """Like `read`, for a command that may change something. If it changes only `keys`, it can be undone."""
        self._has_written = True
        covered = self._save(command, keys, database, time_us)
        reply = self._run(command, database, time_us, protocol, is_paused=False)
        for number, key in self._record_log(covered):
            for step in hashes.repacking(partial(self.ask, database=number), key):
                self.ask(step, number)
                self._record_log(covered)
        return reply

    def keys(self, command: Command) -> Command:
        """Return the keys that a command names."""
        info = self.commands[command[0]]
        if command[0] in SCRIPT_COMMANDS:
            return command[3 : 3 + int(command[2])] if command[2].isdigit() and len(command[2]) < 10 else []
        if b"movablekeys" in info.flags:
            keys = self.ask([b"COMMAND", b"GETKEYS", *command], self._database)
            return [] if isinstance(keys, CommandFailed) else list(keys)
        return command[info.first_key : info.last_key + 1 or None : info.key_step] if info.first_key else []

    def delete_expired(self, time_us: int) -> int:
        """Delete the first expired keys in key order, and return their number."""
        count = size = 0
        for number in re.findall(rb"db(\d+):keys=\d+,expires=[1-9]", self.ask([b"INFO", b"keyspace"], 0)):
            keys, expired = [], self.ask([b"EVAL_RO", _FIND_EXPIRED, b"0", b"%d" % (time_us // 1000)], int(number))
            for key in sorted(set(expired)):
                if size < EXPIRED_BYTES_MAX:
                    keys.append(key)
                    size += len(key) + 4
            if keys:
                count += self.write([b"DEL", *keys], keys, int(number), EARLIEST_US, None)
        return count

    def set_time(self, time_us: int) -> None:
        """Set the server's clock."""
        self._clock_us.value = time_us

    def ask(self, command: Command, database: int) -> Any:
        """Run a command of the relay's own, and return its parsed reply."""
        return self._run(command, database, EARLIEST_US, None, self._is_paused)

    def _run(self, command: Command, database: int, time_us: int, protocol: int | None, is_paused: bool) -> Any:
        """Run a command, after bringing the connection to the given database, protocol and pause; see `_PAUSE`."""
        before: list[Command] = []
        if is_paused != self._is_paused:
            before.append(_PAUSE if is_paused else (b"CLIENT", b"UNPAUSE"))
        if database != self._database:
            before.append((b"SELECT", b"%d" % database))
        if (protocol or 2) != self._protocol:
            before.append((b"HELLO", b"%d" % (protocol or 2)))
        self._database, self._protocol, self._is_paused = database, protocol or 2, is_paused
        # In a transaction, a blocking command returns at once.
        is_blocking = b"blocking" in self.commands[command[0]].flags
        self.set_time(time_us)
        self._server.send([*before, (b"MULTI",), command, (b"EXEC",)] if is_blocking else [*before, command])
        for _ in range(len(before) + 2 * is_blocking):
            if (reply := self._server.read_encoded()).startswith(b"-"):
                raise StoreError(f"Redis has refused a command of the relay: {reply!r}")
        if protocol is None:
            return self._server.read()[0] if is_blocking else self._server.read()
        return self._server.read_encoded()[len(b"*1\r\n") if is_blocking else 0 :]

    # ── changes ──

    def take_change(self) -> Change:
        """Return what the commands have changed since the last call."""
        if self._has_written:
            self._require_complete_log()
            self._record_log(set(), is_late=True)
        update, undo = self.channels.take_change()
        change = Change(
            pack_fields(self._update) + update, None if self._undo is None else b"".join(reversed(self._undo)) + undo
        )
        self._update, self._undo, self._undo_bytes, self._copied, self._has_written = [], [], 0, set(), False
        return change

    def _save(self, command: Command, keys: Command, database: int, time_us: int) -> set[tuple[int, bytes]]:
        """Before a write, add to the undo data how to restore its keys; see undo.lua.

        A key is either copied, and joins `_copied`, or gets the inverse of this one write. Return the keys of the
        second kind. A key that is too large to copy is in neither set.
        """
        covered: set[tuple[int, bytes]] = set()
        keys = [key for key in dict.fromkeys(keys) if (database, key) not in self._copied]
        if self._undo is None or not keys:
            return covered
        write = command if command[0] in _INVERTIBLE else []
        limits = [b"%d" % (time_us // 1000), b"%d" % COPY_BYTES_MAX]
        saved = self.ask([b"EVAL_RO", _UNDO, b"%d" % len(keys), *keys, *limits, *write], database)
        if isinstance(saved, CommandFailed):
            raise StoreError(f"Redis cannot save a key: {saved}")
        for index, key in enumerate(keys):
            if saved[index]:
                is_whole, commands = saved[index]
                (self._copied if is_whole else covered).add((database, key))
                self._undo.append(pack_fields(record(database, inverse) for inverse in commands))
                self._undo_bytes += len(self._undo[-1])
        if self._undo_bytes > UNDO_BYTES_MAX:
            self._undo = None
        return covered

    def _record_log(self, covered: set[tuple[int, bytes]], is_late: bool = False) -> list[tuple[int, bytes]]:
        """Add the new part of the log to the update. A change to a key that was not saved voids the undo data.

        Return the databases and keys that may hold a hash that has become small.
        """
        shrunk: set[tuple[int, bytes]] = set()
        # The removals of expired keys are sorted, because SORT finds them in the order of a set.
        for is_removal, group in groupby(self._read_log(), lambda entry: entry[1][0] == b"DEL"):
            for database, command in sorted(group) if is_removal else group:
                self._update.append(record(database, command))
                if self.awaited:
                    self.awaited.difference_update(command)
                if command[0] in hashes.SHRINKING:
                    shrunk.update((database, key) for key in self.keys(command))
                if self._undo is not None:
                    keys = {(database, key) for key in self.keys(command)}
                    leaves_database = command[0] == b"MOVE" or (command[0] == b"COPY" and len(command) > 4)
                    if is_late or leaves_database or not keys or keys - covered - self._copied:
                        self._undo = None
        return sorted(shrunk)

    # ── the append-only file ──

    def _read_log(self) -> Iterator[tuple[int, list[bytes]]]:
        """Yield the database and the command of each new entry. The server writes it to the file before it replies."""
        data, position = bytearray(self._log.read()), 0
        while position < len(data):
            try:
                parsed = parse_command(data, position)
            except CommandFailed as error:  # As an error reply, it would hide that the change is lost.
                raise StoreError(f"a script has made a change that is too large: {error}") from error
            if parsed is None:
                raise StoreError("the log of Redis ends inside a command")
            command, position = parsed
            command[0] = command[0].upper()
            if command[0] == b"SELECT":
                self._log_database = int(command[1])
            elif command[0] not in (b"MULTI", b"EXEC"):
                yield self._log_database, _without_limit(command) if command[0] in (b"XADD", b"XTRIM") else command

    def stand_aside(self) -> None:
        """Let the store use the server, with the clock at `EARLIEST_US`. `skip_log` must follow."""
        self._run([b"PING"], 0, EARLIEST_US, None, is_paused=False)

    def skip_log(self) -> None:
        """Leave the commands that the store has run out of the next update."""
        if self._log.tell() != os.fstat(self._log.fileno()).st_size:
            # The log names a database only when it changes. This write has no effect, except that it ends in 0.
            self.ask([b"SWAPDB", b"0", b"0"], 0)
            self._log.seek(0, os.SEEK_END)
            self._log_database = 0
        self._require_complete_log()

    def _require_complete_log(self) -> None:
        """On a full disk, the server acknowledges a write that is missing from its log, and then refuses PING."""
        if isinstance(reply := self.ask([b"PING"], self._database), CommandFailed):
            raise StoreError(f"Redis cannot write its log: {reply}")

    def flush(self) -> None:
        """Sync the log. Once it has outgrown the data, have the server replace it in the background."""
        os.fdatasync(self._log.fileno())
        size = self._log.tell()
        if size > REWRITE_BYTES_MIN and all(size > base.stat().st_size for base in self._files("base")[-1:]):
            self.ask([b"BGREWRITEAOF"], self._database)  # Fails while the last one runs; the next flush repeats it.
            if str(self._files("incr")[-1]) != self._log.name:
                self._log.close()
                self._log = self._open_log()

    def _open_log(self) -> BinaryIO:
        return self._files("incr")[-1].open("rb", buffering=0)

    def _files(self, kind: str) -> list[Path]:
        """Return the files `appendonly.aof.NUMBER.KIND.*`, oldest first."""
        found = self._log_directory.glob(f"appendonly.aof.*.{kind}.*")
        return sorted(found, key=lambda path: int(path.name.split(".")[2]))


def _without_limit(command: list[bytes]) -> list[bytes]:
    """Remove `LIMIT` from a logged XADD or XTRIM. The log makes trimming exact, and clients may not combine the two."""
    index = 2
    while index + 1 < len(command):
        option = command[index].upper()
        if option == b"LIMIT":
            del command[index : index + 2]
        elif option in (b"MAXLEN", b"MINID"):
            index += 3 if command[index + 1] in (b"=", b"~") else 2
        elif option == b"NOMKSTREAM":
            index += 1
        else:
            break
    return command
