"""A key-value store that implements `ServiceAdapter`. Use it as a template for your own adapter.

docs/serve/adapter.md explains the interface. `key_value_commands` defines the client protocol.
"""

import argparse
import bisect
import contextlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from exec_wrapper.examples import key_value_commands as commands
from exec_wrapper.examples.key_value_commands import (
    BAD_REQUEST,
    KEY_BYTES_MAX,
    MISMATCH,
    NOT_FOUND,
    OK,
    TOO_LARGE,
    VALUE_BYTES_MAX,
    decode_count,
    decode_fields,
    encode_field,
)
from exec_wrapper.examples.key_value_files import KeyValueFiles
from exec_wrapper.scrub.steps import Check
from exec_wrapper.service_adapter import Outcome, RequestContext, SequencedUpdate, Snapshot, configured_lanes
from exec_wrapper.state_parts import cut_into_parts

PUT = b"P"
REMOVE = b"R"
"""The kinds of update: `PUT key value` and `REMOVE key`. An update records the result, not the operation."""
NO_UPDATE = b""
STATE_FORMAT = 1
READ_PREFIXES = (commands.GET, commands.SCAN, commands.ECHO)

_Handler = Callable[[list[bytes], RequestContext], Outcome]


class _WritePrevented(BaseException):
    """Aborts a read that tries to write. It is no `Exception`, so that a subclass's error handling lets it pass."""


class KeyValueAdapter:
    """Keeps keys and values in memory, and also on disk if a directory is configured."""

    service = "key-value"
    version = "1"
    state_format = STATE_FORMAT
    _is_reading = False

    def __init__(self, directory: Path | None = None, snapshot: Snapshot = "concurrent") -> None:
        """Load the state from `directory`.

        Args:
            directory: holds the log and the snapshot. With `None`, a restart begins with an empty store and cursor 1.
            snapshot: whether a snapshot may be streamed while requests are executed.
        """
        self.snapshot: Snapshot = snapshot
        self.lanes = configured_lanes()
        self._values: dict[bytes, bytes] = {}
        self._sorted_keys: list[bytes] | None = None
        self._cursor = 1
        self._logged_cursor = 1
        self._handlers: dict[bytes, _Handler] = {
            commands.GET: self._get,
            commands.SET: self._set,
            commands.DELETE: self._delete,
            commands.APPEND: self._append,
            commands.COMPARE_AND_SET: self._compare_and_set,
            commands.SCAN: self._scan,
            commands.ECHO: self._echo,
            commands.STAMP: self._stamp,
        }
        self._files = KeyValueFiles(directory) if directory is not None else None
        if self._files is not None:
            with contextlib.ExitStack() as opened:
                opened.callback(self._files.close)
                self._load(self._files)
                opened.pop_all()

    # ── the ServiceAdapter interface ──

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        """Execute one command. A malformed request gets a `BAD_REQUEST` reply, because clients may send anything.

        That reply contains the text of the `ValueError`. Replicas vote on replies, so these texts must stay the same
        across versions.
        """
        handler = self._handlers.get(request[:1])
        try:
            if handler is None:
                raise ValueError(f"unknown operation {request[:1]!r}")
            outcome = handler(decode_fields(request, 1), context)
        except ValueError as error:
            outcome = Outcome(BAD_REQUEST + encode_field(str(error).encode()), NO_UPDATE)
        if not self._is_reading:
            self._cursor = context.sequence + 1
        if outcome.update:
            self._apply(outcome.update)
            self._log([outcome.update])
        return outcome

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        """Apply the changes that other replicas made."""
        for _, update in updates:
            self._apply(update)
        self._cursor = up_to + 1
        if updates:
            self._log([update for _, update in updates])

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        """Return all entries in key order, split into parts of `part_bytes_max` bytes."""
        if state_format != STATE_FORMAT:
            raise ValueError(f"state format {state_format} cannot be written")
        values = dict(self._values) if self.snapshot == "concurrent" else self._values
        return cut_into_parts(_entries(values), part_bytes_max)

    def set_state(self, point: int, state_format: int, parts: Iterator[bytes]) -> None:
        """Replace all entries. Nothing changes until the last part has arrived."""
        if state_format != STATE_FORMAT:
            raise ValueError(f"state format {state_format} cannot be read")
        self._replace(parts)
        self._cursor = point
        if self._files is not None:
            self._files.write_snapshot(point, _entries(self._values))
            self._logged_cursor = point

    def cursor(self) -> int:
        """Return the cursor."""
        return self._cursor

    def sync(self) -> int:
        """Sync the log to disk, or replace it with a snapshot if it has grown too long."""
        if self._files is not None:
            if self._files.is_log_long:
                self._files.write_snapshot(self._cursor, _entries(self._values))
                self._logged_cursor = self._cursor
            elif self._logged_cursor != self._cursor:
                self._log([])  # Read-only requests advanced the cursor without writing a record.
            self._files.sync()
        return self._cursor

    def check_disk(self) -> Check:
        """Verify the checksums of the files. This method is optional."""
        if self._files is not None:
            yield from self._files.check()

    def close(self) -> None:
        """Close the files. Only needed by programs that create more than one adapter."""
        if self._files is not None:
            self._files.close()

    # ── the ConcurrentReader interface ──

    @property
    def read_prefixes(self) -> Sequence[bytes]:
        """The commands that cannot write.

        A subclass with its own `apply_updates` has state of its own, which `read` cannot protect. It has no prefixes
        unless it overrides this property too.
        """
        return READ_PREFIXES if type(self).apply_updates is KeyValueAdapter.apply_updates else ()

    def begin_reads(self) -> None:
        """Prevent writes until `end_reads`."""
        self._is_reading = True

    def read(self, lane: int, request: bytes, context: RequestContext) -> bytes | None:
        """Call `execute`, which a subclass may have overridden, and decline the request if it tries to write."""
        try:
            reply, update = self.execute(request, context)
        except _WritePrevented:
            return None
        return None if update else reply

    def end_reads(self, up_to: int) -> None:
        """Allow writes again, and move the cursor past the reads."""
        self._is_reading = False
        self._cursor = up_to + 1

    # ── commands ──

    def _get(self, fields: list[bytes], context: RequestContext) -> Outcome:
        (key,) = _expect(fields, 1)
        value = self._values.get(key)
        return Outcome(NOT_FOUND if value is None else OK + encode_field(value), NO_UPDATE)

    def _set(self, fields: list[bytes], context: RequestContext) -> Outcome:
        key, value = _expect(fields, 2)
        return _put(key, value, OK)

    def _delete(self, fields: list[bytes], context: RequestContext) -> Outcome:
        (key,) = _expect(fields, 1)
        if key not in self._values:
            return Outcome(NOT_FOUND, NO_UPDATE)
        return Outcome(OK, REMOVE + encode_field(key))

    def _append(self, fields: list[bytes], context: RequestContext) -> Outcome:
        key, addition = _expect(fields, 2)
        value = self._values.get(key, b"") + addition
        return _put(key, value, OK + encode_field(len(value).to_bytes(8, "big")))

    def _compare_and_set(self, fields: list[bytes], context: RequestContext) -> Outcome:
        key, value, *condition = _expect(fields, 2, 3)
        expected = condition[0] if condition else None
        present = self._values.get(key)
        if present != expected:
            return Outcome(MISMATCH + (b"" if present is None else encode_field(present)), NO_UPDATE)
        return _put(key, value, OK)

    def _scan(self, fields: list[bytes], context: RequestContext) -> Outcome:
        start, count_field = _expect(fields, 2)
        count = min(decode_count(count_field), commands.SCAN_ENTRIES_MAX)
        keys = self._keys()
        first = bisect.bisect_left(keys, start)
        entries: list[bytes] = []
        bytes_left = commands.SCAN_BYTES_MAX
        for key in keys[first : first + count]:
            entry = encode_field(key) + encode_field(self._values[key])
            bytes_left -= len(entry)
            if bytes_left < 0 and entries:
                break
            entries.append(entry)
        return Outcome(OK + b"".join(entries), NO_UPDATE)

    def _echo(self, fields: list[bytes], context: RequestContext) -> Outcome:
        (data,) = _expect(fields, 1)
        return Outcome(OK + encode_field(data), NO_UPDATE)

    def _stamp(self, fields: list[bytes], context: RequestContext) -> Outcome:
        # Take time and randomness only from the context, so that every replica stores the same value.
        (key,) = _expect(fields, 1)
        value = context.timestamp_us.to_bytes(8, "big") + context.seed[:8]
        return _put(key, value, OK + encode_field(value))

    # ── state ──

    def _apply(self, update: bytes) -> None:
        if self._is_reading:
            raise _WritePrevented
        change = update[:1]
        fields = decode_fields(update, 1)
        if change == PUT:
            key, value = fields
            if self._sorted_keys is not None and key not in self._values:
                bisect.insort(self._sorted_keys, key)
            self._values[key] = value
        elif change == REMOVE:
            del self._values[fields[0]]
            if self._sorted_keys is not None:
                del self._sorted_keys[bisect.bisect_left(self._sorted_keys, fields[0])]
        else:
            raise ValueError(f"not a valid key-value update: {update[:16]!r}")

    def _keys(self) -> list[bytes]:
        # The sorted index is built on the first scan, so workloads without scans do not pay for it.
        if self._sorted_keys is None:
            self._sorted_keys = sorted(self._values)
        return self._sorted_keys

    def _replace(self, parts: Iterator[bytes]) -> None:
        fields, values = commands.read_fields(parts), {}
        for key in fields:
            value = next(fields, None)
            if value is None:
                raise ValueError("the state ends with a key that has no value")
            values[key] = value
        self._values = values
        self._sorted_keys = None

    def _log(self, updates: Sequence[bytes]) -> None:
        if self._files is not None:
            self._files.append(self._cursor, updates)
            self._logged_cursor = self._cursor

    def _load(self, files: KeyValueFiles) -> None:
        self._cursor, parts = files.stream_snapshot()
        self._replace(parts)
        for cursor, updates in files.replay():
            if cursor > self._cursor:  # Otherwise the snapshot already includes this record.
                for update in updates:
                    self._apply(update)
                self._cursor = cursor
        self._logged_cursor = self._cursor


def _expect(fields: list[bytes], *counts: int) -> list[bytes]:
    if len(fields) not in counts:
        raise ValueError(f"{len(fields)} fields")
    return fields


def _put(key: bytes, value: bytes, reply: bytes) -> Outcome:
    if len(key) > KEY_BYTES_MAX or len(value) > VALUE_BYTES_MAX:
        return Outcome(TOO_LARGE, NO_UPDATE)
    return Outcome(reply, PUT + encode_field(key) + encode_field(value))


def _entries(values: dict[bytes, bytes]) -> Iterator[bytes]:
    for key in sorted(values):
        yield encode_field(key) + encode_field(values[key])


def create_adapter(arguments: Sequence[str]) -> KeyValueAdapter:
    """Create an adapter from command-line arguments; see `parse_arguments`."""
    options = parse_arguments(arguments)
    return KeyValueAdapter(options.directory, options.snapshot)


def parse_arguments(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse `[--directory DIRECTORY] [--snapshot concurrent|blocking]`."""
    parser = argparse.ArgumentParser(prog="key_value", description="A key-value store.")
    parser.add_argument("--directory", type=Path, help="directory for the data; without it, the data is lost on exit")
    parser.add_argument("--snapshot", choices=("concurrent", "blocking"), default="concurrent")
    return parser.parse_args(arguments)


__all__ = ["KeyValueAdapter", "create_adapter", "parse_arguments"]
