"""Collects the server's messages for one step, and removes what differs between correct replicas."""

import hashlib
import re
import struct
from collections.abc import Iterator
from functools import lru_cache
from itertools import chain
from typing import Any

from exec_wrapper.adapters.sql import reports, row_order
from exec_wrapper.adapters.sql.limits import Limits
from exec_wrapper.protocol.sql import extras, owners, requests, wire
from exec_wrapper.protocol.sql.kinds import Field, ToClient
from exec_wrapper.protocol.sql.requests import Reply
from exec_wrapper.protocol.sql.spool import Spool
from exec_wrapper.protocol.sql.wire import SESSION_TOO_LARGE, SqlError

_FLOAT4, _TABLEOID = 700, -6
_OWN_CONTEXT = re.compile(rb"(?:^|\n)(?:PL/pgSQL function|SQL function) \"?(?:spare_\w+|currval|lastval)\b.*")
_TEMPORARY_SCHEMA = re.compile(rb"\bpg_temp_?\d+")
_CREATES_LARGE_OBJECT = re.compile(rb"permission denied for function lo_(?:create?|from_bytea|import)")
_LOCK_CALL, _LOCK_CONFLICT = b"01SP1", b"55SP1"
_NEEDS_INPUT = b"55SP2"
STATUS_PART, EFFECTS_PART = slice(8, 9), slice(8, 16)
"""Of `Result.digest`."""


class Repeat(Exception):
    """Ends a step without effect. Its argument is the status of the reply."""


def failure(error: Exception) -> Reply:
    """Return the reply for a step or a request that an exception has ended."""
    if isinstance(error, Repeat):
        return Reply(error.args[0], facts=dict(*error.args[1:]))
    return Reply(requests.FAILED, (error if isinstance(error, SqlError) else SqlError("0A000", str(error))).encode())


class Result:
    """The result of one step."""

    def __init__(
        self,
        limits: Limits,
        local_columns: frozenset[int] = frozenset(),
        has_turn: bool = True,
        is_in_round: bool = False,
    ) -> None:
        """See `Schema` for `local_columns`."""
        self.status, self._limits = requests.UNSYNCED, limits
        self.output = Spool()
        self.facts: dict[str, Any] = {}
        self.reports = reports.Reports()
        self.revision, self.locks = 1, reports.TransactionLocks()
        """Those of the connection that runs the step."""
        self._written, self.commits = b"", 0
        """The state's count of commits stands in for effects that have no digest."""
        self.open_cursors: set[str] = set()
        self.done_count = 0
        self.ends: list[int] = []
        """The size of the output at each ReadyForQuery."""
        self.may_depend_on_order = self.has_suspended = False
        self._order = row_order.OrderReports(limits.sorted_bytes_max)
        self._local_columns = local_columns
        self._has_turn = has_turn
        self.awaited, self._is_in_round = "", is_in_round
        """The advisory lock for which the step would wait."""
        self._first_row = b""
        self._more_rows: Spool | None = None
        self._row_count = 0
        self._lock_calls: set[str] = set()
        self._skip_warnings: list[bytes] = []

    @property
    def digest(self) -> bytes:
        """What a replay must reproduce: the output, the status, and what an open transaction has written."""
        output = self.output.hash.digest()
        if self.revision < 2:
            return output
        written = b"" if self.status == requests.IDLE else self._written
        return (output[: EFFECTS_PART.start] + self.status + written).ljust(len(output), b"\0")[: len(output)]

    def reply(self, page: int) -> Reply:
        """Return one page."""
        if "setup" in self.facts or "locks" in self.facts:
            session_bytes = sum(len(str(self.facts.get(name))) for name in ("setup", "locks"))
            if session_bytes > self._limits.session_bytes_max:
                raise SESSION_TOO_LARGE()
        if self.output.size > self._limits.page_bytes:
            self._require_turn()
            self.facts["pages"] = -(-self.output.size // self._limits.page_bytes)
        output = self.output.read(page * self._limits.page_bytes, self._limits.page_bytes)
        return Reply(self.status, output, self.digest, self.facts)

    def add_extras(self) -> dict[bytes, bytes]:
        """End the output with the step's `reports`, for a proxy that knows them. Return the plans."""
        found = self.reports
        if found.uses and self.revision > 1:
            self.facts["uses"] = sorted(found.uses)
        if found.committed or found.signals or found.plans:
            self.facts["extras"] = self.may_depend_on_order = True
            for extra in chain(found.committed, sorted(found.signals)):
                self.output.write(extra)
            self.reports = reports.Reports()
        return found.plans

    def messages_of(self, kind: bytes) -> bytes:
        """Return only these messages of the output."""
        messages = wire.read_messages(self.output.pages())
        return b"".join(wire.message(kind, body) for found, body in messages if found == kind)

    def prepend(self, data: bytes) -> None:
        """Insert messages before the output."""
        rest, self.output = self.output, Spool()
        for page in chain([data], rest.pages()):
            self.output.write(page)

    def add_row(self, message: bytes) -> None:
        """Keep a DataRow or CopyData until `end_rows`."""
        self._row_count += 1
        if self._row_count == 1:
            self._first_row, self._more_rows = message, None
            return
        self._more_rows, self.may_depend_on_order = self._more_rows or Spool(), True
        self._more_rows.write(message)
        if self._more_rows.size > self._limits.page_bytes:
            self._require_turn()

    def end_rows(self, text: bytes, index: int, description: bytes) -> None:
        """Write the rows of the statement that is at `index` in `text`."""
        if self._skip_warnings:
            self._write_skip_warnings()
        count, self._row_count, kind = self._row_count, 0, self._first_row[:1]
        report, self._order.current = self._order.current, b""
        if not count:
            return
        description = description if kind == ToClient.DATA_ROW else b""
        masks = _masks(description, self._local_columns)
        is_plan = description.startswith(reports.PLAN_COLUMN) and reports.is_unvoted(text, index)
        if count == 1 and not masks and not is_plan:
            self.output.write(self._first_row)
            return
        pages = chain([self._first_row], self._more_rows.pages() if self._more_rows else ())
        if is_plan:
            self.output.write(self.reports.withhold_plan(pages))
            return
        rows: Iterator[bytes] = (body for _, body in wire.read_messages(pages))
        if masks:
            unmasked = (enumerate(wire.values(row)) for row in rows)
            rows = (wire.encode_row([value and masks.get(at, value) for at, value in row]) for row in unmasked)
        for row in self._order.arrange(rows, report, text, index, description):
            self.output.write(wire.message(kind, row))

    def add_report(self, kind: bytes, body: bytes) -> None:
        """Add an error or a notice, without its place in the server's source code."""
        fields = wire.report_fields(_TEMPORARY_SCHEMA.sub(b"pg_temp", body))
        if fields[Field.CODE] == _NEEDS_INPUT and fields[Field.MESSAGE] in extras.INPUTS:
            raise Repeat(fields[Field.MESSAGE])
        if fields[Field.CODE] in (_LOCK_CALL, _LOCK_CONFLICT):
            self._add_lock_call(fields[Field.MESSAGE].decode(errors="replace"), fields[Field.CODE] == _LOCK_CONFLICT)
        elif fields[Field.SEVERITY] not in (b"DEBUG", b"LOG"):
            self.may_depend_on_order = True
            if kind == ToClient.ERROR:  # Which rows precede an error depends on their order.
                self._row_count, self.facts["failed_at"] = 0, self.done_count
                self._order.current = b""
            fields[Field.FILE] = b""
            fields[Field.LINE] = b""
            fields[Field.WHERE] = _OWN_CONTEXT.sub(b"", fields.get(Field.WHERE, b"")).strip()
            if fields[Field.MESSAGE] == CHANGED_RESULT.text.encode():
                # By this, drivers know to prepare the statement again.
                fields[Field.ROUTINE] = b"RevalidateCachedQuery"
            if fields[Field.MESSAGE].endswith(b'"spare_capture" is a system trigger'):
                fields.update({Field.CODE: b"0A000", Field.MESSAGE: b"TRIGGER ALL is not supported; use TRIGGER USER"})
            if fields[Field.CODE] == b"42501" and _CREATES_LARGE_OBJECT.fullmatch(fields[Field.MESSAGE]):
                fields.update({Field.CODE: b"0A000", Field.MESSAGE: b"large objects are not supported; use bytea"})
            kept = b"".join(name + value + b"\0" for name, value in fields.items() if value or name == Field.MESSAGE)
            if fields.get(Field.ROUTINE, b"").startswith(b"vacuum_is_"):
                self._skip_warnings.append(wire.message(kind, kept + b"\0"))
            else:
                self._write_skip_warnings()
                self.output.write(wire.message(kind, kept + b"\0"))

    def add_shim_report(self, body: bytes) -> bool:
        """Take a notice, or return False if it is not one of the shim."""
        if body.startswith(row_order.REPORT):
            self._order.add(body)
        elif body.startswith(reports.WRITTEN):
            effects = b"%d" % self.commits if body == reports.WRITTEN else body
            self._written = hashlib.blake2b(self._written + effects).digest()
        elif body.startswith(reports.OPEN_CURSOR):
            self.open_cursors.add(body[len(reports.OPEN_CURSOR) :].decode(errors="replace"))
        elif body.startswith(reports.SUBTRANSACTION):
            self.locks.follow(body)
        elif body.startswith(reports.REPORT):
            self.reports.add(body)
        else:
            return False
        return True

    def _add_lock_call(self, call: str, must_wait: bool) -> None:
        """Note a call of an advisory lock function for the proxy. Outside a round, one that must wait ends the step."""
        self._require_turn()
        if must_wait:
            self.awaited = call if self._is_in_round or self.revision > 1 else ""
            if not self._is_in_round:
                raise Repeat(requests.LOCKED)
            return
        if "unlock" not in call:
            self.reports.uses.add(owners.LOCKS)
        if "xact" in call and self.revision > 1:
            self.locks.add(call.partition(" ")[2])
        if call not in self._lock_calls or "xact" not in call:
            self._lock_calls.add(call)
            self.facts.setdefault("locks", []).append(call)

    def report_locks(self) -> None:
        """After the step, tell the proxy if a rollback may have released advisory locks."""
        if self.locks.may_have_shrunk and self.status != requests.IDLE:
            self.facts["xact_locks"] = sorted(self.locks.held)

    def _write_skip_warnings(self) -> None:
        """Write the warnings of VACUUM or ANALYZE about skipped tables. Sort them if they cover a whole database."""
        warnings, self._skip_warnings = self._skip_warnings, []
        if any(b'"pg_database"' in warning for warning in warnings):
            warnings.sort()
        self.output.write(b"".join(warnings))

    def _require_turn(self) -> None:
        if not self._has_turn:
            raise Repeat(requests.NEEDS_TURN)


CHANGED_RESULT = SqlError("0A000", "cached plan must not change result type")


@lru_cache(256)
def _masks(description: bytes, local_columns: frozenset[int]) -> dict[int, bytes]:
    """Return the constant for each column that describes the files of one replica."""
    masks = {}
    for at, column in enumerate(wire.columns(description)):
        if _TABLEOID < column.number < 0:  # ctid, xmin, cmin, xmax or cmax
            raise SqlError(
                "0A000", "system columns are not supported in a result, because they differ between replicas"
            )
        if column.table << 16 | column.number in local_columns:
            unknown = (b"-1", struct.pack(">f", -1)) if column.type == _FLOAT4 else (b"0", bytes(column.size))
            masks[at] = unknown[column.is_binary]
    return masks
