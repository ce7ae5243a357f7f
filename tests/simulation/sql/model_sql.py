"""A model of one transaction in a replica: what each statement of the workload does, reports and refuses."""

import copy
import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from exec_wrapper.protocol.sql import extras, owners, requests, tables, wire
from exec_wrapper.protocol.sql.kinds import ToClient, ToServer
from exec_wrapper.protocol.sql.requests import ABORTED, IDLE, IN_BLOCK, Reply, Request, Timeouts
from exec_wrapper.protocol.sql.wire import SqlError, message
from tests.simulation.sql import statements as sql
from tests.simulation.sql.statements import READ_COMMITTED, Lock, Statement

State = dict[str, tuple]
"""The content of each row of `ROWS`, and of each other table. A commit replaces it."""
_GROWING = ("copies", "deferred", "versions", "schemas", "dropped")
"""The last two list the temporary schemas that were created and dropped."""
EMPTY: State = dict.fromkeys((*sql.ROWS["a"], *sql.ROWS["b"], *_GROWING), ()) | {"eras": (0,)}
_TABLES = ["a", "b", "copies", "deferred", "versions", "eras"]
_MODES = ["", *sql.TABLE_MODES]
_TABLE_LOCKS = {
    "era": Lock("eras", "ACCESS SHARE"),
    "truncate": Lock("eras", "ACCESS EXCLUSIVE"),
    "analyze": Lock("copies", "SHARE UPDATE EXCLUSIVE"),
    "copies": Lock("copies", "ACCESS SHARE"),
    "deferred": Lock("deferred", "ROW EXCLUSIVE"),
    **dict.fromkeys(["version", "migrate"], Lock("versions", "ROW EXCLUSIVE")),
}
_EXCLUSIVE = ("analyze", "truncate", "migrate", "temporary", "drop_temporary")
_SEQUENCE_OID = 1
_OF_PROXY = {"SELECT": "empty", "BEGIN": "begin"}
_GREETING = b"".join(
    message(ToClient.PARAMETER_STATUS, one) for one in (b"application_name\0\0", b"client_encoding\0UTF8\0")
)
_PATTERNS = {
    kind: (re.compile(re.sub(r"\\{\w+\\}", r"((?:(?! NOWAIT)[\\w ])+)", re.escape(text))), re.findall(r"{(\w+)}", text))
    for kind, text in sorted(sql.TEXTS.items(), key=lambda one: one[0] == "unordered_cursor")
}


@lru_cache(4096)
def _parse(query: bytes) -> list[Statement]:
    text = query.rstrip(b"\0").decode()
    if text in _OF_PROXY or text.startswith("CALL pg_catalog.spare_raise"):
        return [Statement(_OF_PROXY.get(text, "error"))]
    for kind, (pattern, names) in _PATTERNS.items():
        if found := pattern.fullmatch(text.upper().strip() if kind == "begin" else text):
            fields = {name: int(one) if one.isdigit() else one for name, one in zip(names, found.groups(), strict=True)}
            return [Statement(kind, **{"table": fields.get("row", "")[:1]} | fields)]
    assert "; " in text, f"the model does not know {text}"
    return [one for part in query.split(b"; ", 1) for one in _parse(part)]


class Refusal(Exception):
    """The step has no effect."""

    def __init__(self, status: bytes | SqlError, **facts) -> None:
        self.reply = (
            Reply(status, facts=facts) if isinstance(status, bytes) else Reply(requests.FAILED, status.encode())
        )


class Place:
    """What a step finds in the replica."""

    def __init__(self, request: Request, state: State, counter: int, shared_rows_max: int, revision: int) -> None:
        self.revision = revision
        self.request, self.state, self.counter, self.shared_rows_max = request, state, counter, shared_rows_max
        self.members: Mapping[bytes, Transaction] = {}
        """The other transactions of the rounds."""
        self.is_probe = self.forbids_locks = False
        self.busy_s = 0.0


class Effects(NamedTuple):
    """What a rollback to a savepoint undoes."""

    writes: tuple[tuple[str, tuple], ...] = ()
    locks: tuple[Lock, ...] = ()
    advisory: tuple[str, ...] = ()
    extras: bytes = b""
    cursors: tuple[Statement, ...] = ()
    timeouts: Timeouts = Timeouts()
    schema: int = 0
    """The temporary schema that it has created."""


class Transaction:
    """All attributes are replaced instead of changed, so that `after` needs only a shallow copy."""

    def __init__(self) -> None:
        self.status, self.mode, self.effects = IDLE, READ_COMMITTED, Effects()
        self.unread: dict[int, list] = {}
        """The remaining rows of each cursor."""
        self._savepoints: tuple[Effects, ...] = ()
        self._context: dict = {}

    def applied_to(self, state: State) -> State:
        for name, value in self.effects.writes:
            state = state | {name: state[name] + value if name in _GROWING else value}
        return state

    def after(self, step: list[tuple[bytes, bytes]], place: Place) -> tuple[Transaction, Reply]:
        """Raises `Refusal`."""
        return (changed := copy.copy(self)), changed._run(step, place)

    def _run(self, step: list[tuple[bytes, bytes]], place: Place) -> Reply:
        self._place, self._facts, self._has_read, before, output = place, {}, False, self.effects, b""
        facts, request, counter = self._facts, place.request, place.counter
        for kind, body in step:
            if kind == requests.CONTEXT:
                self._context = json.loads(body)
            output += self._query(body) if kind == ToServer.QUERY else _GREETING * (kind == requests.GREET)
        if self.status == IDLE and self.effects.extras:
            facts["extras"], output = True, output + self.effects.extras
        if self.status == IDLE and self.effects.schema:
            facts |= {"setup": [], "schema": self.effects.schema}
        if self.status != IDLE:
            facts["has_locks"] = any(one.is_explicit for one in self.effects.locks)
            facts["has_cursors"] = bool(before.cursors or self.effects.cursors)
            if self.effects.cursors:
                facts["portals"] = [f"c{one.n}" for one in self.effects.cursors]
            if "xact_locks" in facts or len(self.effects.advisory) < len(before.advisory):
                facts["xact_locks"] = sorted(set(self.effects.advisory))
            if not self._writes:
                facts |= {"is_strict": self._is_strict} | ({"has_read": self._has_read} if request.sharing else {})
        if self.status != IDLE or request.action == requests.PROBE:
            facts["timeouts"] = Timeouts() if self.status == IDLE else self.effects.timeouts
        if request.sharing == requests.IN_ROUND and counter != place.counter:
            facts["drawn"] = drawn(counter, place.counter)
        if place.revision > 1 and (uses := self._uses(before)):
            facts["uses"] = uses
        hidden = self.effects.writes[len(before.writes) :], self.effects.extras[len(before.extras) :]
        if place.revision < 2:
            hidden, facts = (), {name: one for name, one in facts.items() if name not in ("xact_locks", "portals")}
        digest = hashlib.blake2b(output + repr(hidden).encode(), digest_size=requests.DIGEST_BYTES).digest()
        return Reply(self.status, output, digest, facts)

    def _uses(self, before: Effects) -> list[int]:
        locks = any("unlock" not in call for call in self._facts.get("locks", ()))
        locks |= any(tables.mode_of(one) > tables.ACCESS_SHARE for one in self._facts.get("tables", ()))
        locks |= any(one.is_explicit and one[0] in _TABLES for one in self.effects.locks[len(before.locks) :])
        return [owners.LOCKS] * locks + [owners.CHANNELS] * ("extras" in self._facts)

    @property
    def _is_strict(self) -> bool:
        return not self.mode.startswith(READ_COMMITTED)

    @property
    def _writes(self) -> bool:
        return self._place.request.action in (requests.TRY, requests.COMMIT)

    def _query(self, text: bytes) -> bytes:
        output = b""
        try:
            for statement in _parse(text):
                if self.status == ABORTED and statement.kind not in ("commit", "rollback", "rollback_to", "empty"):
                    raise SqlError("25P02", "current transaction is aborted")
                self._admit(statement)
                for row in self._execute(statement) or ():
                    values = [" ".join(map(str, one)) if isinstance(one, tuple) else str(one) for one in row]
                    output += message(ToClient.DATA_ROW, wire.encode_row([one.encode() for one in values]))
                output += message(ToClient.COMMAND_COMPLETE, b"\0")
        except SqlError as error:
            self.effects, self._facts["failed_at"] = (Effects(), *self._savepoints)[-1], 0
            self.status = IDLE if self.status == IDLE else ABORTED
            return output + error.encode()
        return output

    def _add(self, **added) -> None:
        self.effects = self.effects._replace(**{name: getattr(self.effects, name) + one for name, one in added.items()})

    # ── refusals and locks ──

    def _stop_if(self, condition: object, status: bytes, statement: Statement, **facts) -> None:
        if condition:
            raise Refusal(status, timeouts=self.effects.timeouts, is_nowait="nowait" in statement.kind, **facts)

    def _admit(self, statement: Statement) -> None:
        place, request, kind = self._place, self._place.request, statement.kind
        locks = [_TABLE_LOCKS[kind]] if kind in _TABLE_LOCKS else statement.locks if statement.table else []
        locks = [*locks, Lock("copies", "ROW EXCLUSIVE")] if kind == "copy" else locks
        is_in_proxy = (
            kind == "lock_table" and not self._writes and self._context.get("tables", "").startswith(tables.HOLD)
        )
        level = _MODES.index(statement.mode) if kind == "lock_table" and not is_in_proxy else 0
        is_in_round = request.sharing == requests.IN_ROUND
        is_query = sql.TEXTS.get(kind, "").startswith(("SELECT", "DECLARE")) or "advisory" in kind
        self._stop_if(locks and place.is_probe, requests.WRITES, statement)
        self._stop_if(kind == "temporary" and place.is_probe, requests.WRITES, statement)
        is_exclusive = kind in _EXCLUSIVE or level > _MODES.index("ROW EXCLUSIVE")
        is_exclusive |= kind in sql.WRITES and len(self.effects.writes) >= place.shared_rows_max
        self._stop_if(not self._writes and (kind in sql.WRITES or level > 1), requests.WRITES, statement)
        self._stop_if(is_exclusive and request.sharing, requests.NEEDS_ALL, statement)
        self._stop_if(is_query and self._is_strict and request.pin == requests.LATEST, requests.NEEDS_PIN, statement)
        self._stop_if(is_in_round and (kind == "deferred" or self._is_strict), requests.NEEDS_TURN, statement)
        for lock in locks:
            holders = [
                key.hex() for key, one in place.members.items() if any(map(lock.conflicts_with, one.effects.locks))
            ]
            self._stop_if(holders, requests.BLOCKED, statement, holders=holders)
        if locks and not is_in_proxy:
            self._add(locks=tuple(locks))
            self._has_read |= kind != "lock_table"
        if "tables" in self._context and kind not in (
            "begin",
            "rollback",
            "savepoint",
            "rollback_to",
            "empty",
            "error",
        ):
            self._check_tables(statement, self.effects.locks if self._writes else locks)

    def _check_tables(self, statement: Statement, locks: Sequence[Lock]) -> None:
        """Compare locks with those that the proxy holds for other transactions (C11)."""
        duty, *others = self._context["tables"].split()
        for name, mode, _ in locks if self.status != ABORTED else ():
            if name in _TABLES:
                lock = f"{_TABLES.index(name)}:{_MODES.index(mode)}"
                self._stop_if(set(others) & set(tables.conflicting(lock)), requests.LOCKED, statement, awaited=lock)
                if duty != tables.CHECK and self.status != IDLE and not self._writes:
                    self._facts["tables"] = [lock]

    def _call_lock_function(self, statement: Statement) -> bool:
        request, kind = self._place.request, statement.kind
        may_lock = request.has_turn or request.action == requests.PROBE
        self._stop_if(self._place.forbids_locks, requests.POSTPONED, statement)
        lock = f"{statement.key}{'s' if kind == 'shared_advisory' else 'x'}"
        is_held = any(one[:-1] == lock[:-1] and "x" in one + lock for one in self._context["others"])
        if is_held and kind == "try_advisory":
            return False
        if not may_lock and request.pin in (requests.NO_PIN, requests.LATEST):
            raise Refusal(requests.NEEDS_TURN)
        is_named = self._place.revision > 1 or request.sharing == requests.IN_ROUND
        self._stop_if(is_held, requests.LOCKED, statement, awaited=lock * is_named)
        call = {"unlock": "unlock_all ", "session_advisory": f"lock {lock}"}.get(kind, f"xact_lock {lock}")
        self._facts.setdefault("locks", []).append(call)
        if kind == "caught_advisory":
            self._facts["xact_locks"] = []
        elif "xact" in call:
            self._add(advisory=(lock,))
        return True

    # ── statements ──

    def _execute(self, statement: Statement) -> list[tuple] | None:
        kind, place = statement.kind, self._place
        if "advisory" in kind or kind == "unlock":
            return [("ft"[self._call_lock_function(statement)],)]
        if statement.rows or kind in _TABLE_LOCKS:
            return self._use_table(statement, self.applied_to(place.state))
        match kind:
            case "level":
                return [(self.mode.partition(" READ ONLY")[0].lower(),)]
            case "draw":
                place.counter += 1
                return [(place.counter,)]
            case "fetch" if statement.key not in self.unread:
                raise SqlError("34000", "the cursor does not exist")
            case "fetch":
                rows = self.unread[statement.key]
                self.unread = self.unread | {statement.key: rows[1:]}
                return rows[:1]
            case "slow" | "timeout":
                place.busy_s += statement.key / 1000
                if kind == "timeout":
                    raise Refusal(wire.STATEMENT_TIMEOUT())
            case "lock_timeout" | "idle_timeout":
                name = "lock_ms" if kind == "lock_timeout" else "idle_in_transaction_session_ms"
                self.effects = self.effects._replace(timeouts=self.effects.timeouts._replace(**{name: statement.key}))
                self._facts["is_stateful"] = True
            case "temporary" if not (self.effects.schema or schema_of(place.request)):
                self._add(writes=(("schemas", (statement.n,)),), schema=statement.n)
            case "drop_temporary":
                self._add(writes=(("dropped", (statement.key,)),))
            case "listen":
                self._add(extras=message(extras.LISTEN, b"seen"))
            case _:
                self._control(statement)
        return None

    def _control(self, statement: Statement) -> None:
        match statement.kind:
            case "begin":
                self.status, self.mode = IN_BLOCK, statement.mode or self.mode
            case "commit" | "rollback":
                commits = statement.kind == "commit" and self.status == IN_BLOCK
                self.status, self.effects = IDLE, self.effects if commits else Effects()
            case "savepoint":
                self._savepoints += (self.effects,)
            case "rollback_to" if self._savepoints:
                self.status, self.effects = IN_BLOCK, self._savepoints[-1]
            case "rollback_to":
                raise SqlError("3B001", "the savepoint does not exist")
            case "error":
                raise SqlError("22012", "division by zero")

    def _use_table(self, statement: Statement, state: State) -> list[tuple] | None:
        kind, n, _, row, *_ = statement
        if kind in sql.APPENDS:
            self._add(writes=((row, (*state[row], n)),))
            return [self.effects.writes[-1]] if kind == "append_returning" else None
        if kind == "copy":
            self._add(writes=(("copies", ((n, row, state[row]),)),))
        elif kind in ("truncate", "deferred", "version", "migrate"):
            self._add(writes=((_TABLE_LOCKS[kind].name, (n,)),))
        elif kind == "notify":
            payload = f"seen\0{n}:{row}:{' '.join(map(str, state[row]))}"
            self._add(extras=message(ToClient.NOTIFICATION, payload.encode()))
            self._facts["is_stateful"] = True
        elif kind in sql.CURSORS:
            self._add(cursors=(statement,))
            self.unread = self.unread | {n: [(one, state[one]) for one in statement.rows]}
        elif kind in ("era", "copies"):
            return [state["eras"]] if kind == "era" else sorted(state["copies"])
        else:
            return [(one, state[one]) for one in statement.rows]
        return None


def schema_of(request: Request) -> int:
    """Return the temporary schema of the request's session, or 0."""
    return json.loads(request.session)[2] if request.session else 0


def drawn(before: int, after: int) -> list[requests.Drawn]:
    return [(_SEQUENCE_OID, str(before), str(after))] if before != after else []
