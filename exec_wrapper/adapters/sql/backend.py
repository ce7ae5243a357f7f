"""One connection to the domain's PostgreSQL, which executes steps for any client whose session is in the same state.

A *step* is a client's messages up to a Query, Sync or Flush. A *session* is JSON: the startup parameters, the *setup*
that restores settings and prepared statements, and the OID of the temporary schema. An item of the setup is an SQL
statement or, for PREPARE, a list of name, text and optionally signature. A *signature* is a digest of a statement's
types, which shows whether preparing it again has given the same statement.
"""

import hashlib
import json
import os
import re
import select
import signal
import socket
import struct
import time
from collections import deque
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from exec_wrapper.adapters.shim import Shim, SqlFields
from exec_wrapper.adapters.sql.limits import Limits
from exec_wrapper.adapters.sql.reports import TransactionLocks
from exec_wrapper.adapters.sql.results import CHANGED_RESULT, Repeat, Result
from exec_wrapper.adapters.sql.roles import Roles
from exec_wrapper.protocol.sql import extras, requests, wire
from exec_wrapper.protocol.sql.kinds import Field, Target, ToClient, ToServer
from exec_wrapper.protocol.sql.wire import HEAD, SESSION_LOST, SqlError, message

_BUFFER_BYTES, _HEAD_BYTES = 1 << 16, HEAD.size
_REDEFINES = re.compile(rb"(?:alter|create|drop|call|reset|role|schema|search_path)\b")
_SETS_ROLE = "SELECT pg_catalog.set_config('role', "
_STAND_IN = "PREPARE %s AS SELECT pg_catalog.spare_fail('0A000', '%s') -- stands for %s"
_CHANGED_INPUTS = (
    "a parameter type or standard_conforming_strings has changed since PREPARE; prepare the statement again"
)
_OWN_PORTAL = b"spare portal\0"
_LAST_REPLIES = {
    ToServer.PARSE: (ToClient.PARSE_COMPLETE,),
    ToServer.BIND: (ToClient.BIND_COMPLETE,),
    ToServer.CLOSE: (ToClient.CLOSE_COMPLETE,),
    ToServer.DESCRIBE: (ToClient.ROW_DESCRIPTION, ToClient.NO_DATA),
    ToServer.EXECUTE: (ToClient.COMMAND_COMPLETE, ToClient.EMPTY_QUERY, ToClient.PORTAL_SUSPENDED),
    ToServer.SYNC: (ToClient.READY_FOR_QUERY,),
    ToServer.QUERY: (ToClient.READY_FOR_QUERY,),
}
"""For each kind of message that has a reply, the kinds that can end this reply."""
_ROWS = {ToClient.DATA_ROW, ToClient.COPY_DATA}
_ENDS_OF_ROWS = {ToClient.COMMAND_COMPLETE, ToClient.COPY_DONE, ToClient.PORTAL_SUSPENDED}
_UNREQUESTED = {
    ToClient.ERROR,
    ToClient.NOTICE,
    ToClient.PARAMETER_STATUS,
    ToClient.BACKEND_KEY_DATA,
    ToClient.NOTIFICATION,
    ToClient.CUSTOM_SETTING,
    ToClient.SIGNATURE,
}
_COMPLETIONS = {
    ToClient.PARSE_COMPLETE,
    ToClient.CLOSE_COMPLETE,
    ToClient.COMMAND_COMPLETE,
    ToClient.EMPTY_QUERY,
    ToClient.PORTAL_SUSPENDED,
}


class Lane(NamedTuple):
    """The shim's page of one connection."""

    number: int
    shim: Shim
    sql: SqlFields


class Backend:
    """Methods raise `OSError` if the connection breaks. After an exception, it must be closed unless `is_ready`."""

    def __init__(self, lane: Lane, socket_directory: str, limits: Limits, revision: int) -> None:
        self.lane, self.limits, self.revision = lane, limits, revision
        self.interruption: Exception | None = None
        """Why the running step is being stopped."""
        self._interrupted_s, self._status, self._locks = 0.0, requests.IDLE, TransactionLocks()
        self.session = b""
        self.process_id = self.temporary_schema = 0
        self.custom_settings: set[str] = set()
        """Their names, which the shim sends in messages of its own."""
        self._signatures: dict[str, str] = {}
        """By name: what each statement of PREPARE was when its client created it."""
        self.on_wait: Callable[[], None] = lambda: None
        self._directory = socket_directory
        self._socket = socket.socket(socket.AF_UNIX)
        self._context_file, self._context = -1, b""
        self._unsent, self._unread = bytearray(), bytearray()
        self._awaited: deque[tuple[bytes, bool, bytes]] = deque()
        """Each message without a complete reply: its kind, whether the client gets the reply, and its SQL text."""
        self._result = Result(self.limits)
        self._is_synced = False
        self._is_skipping = False
        """After an error, the server ignores all messages until a Sync."""
        self._parameters: dict[bytes, bytes] = {}
        self._defaults: dict[str, str] = {}
        self._portals: dict[bytes, bytes] = {}
        self._parsed = self._description = self._parameter_types = b""
        self._statement_index = 0
        self._unchanged: set[int] = set()
        """The hash of each `REPARSE` whose signature was checked since the last schema change."""
        self._may_have_redefined = False
        """The open transaction may have changed what names refer to, so `_unchanged` does not apply."""

    def connect(self, session: bytes, database: str, temporary_schemas: Container[int], roles: Roles) -> None:
        """Log in, and restore a session. Raises `SqlError` if the server refuses that."""
        parameters, setup, self.temporary_schema = json.loads(session)
        parameters.pop(requests.OPTIONS, None)
        defaults = parameters.pop(requests.DEFAULTS, None)
        if role := requests.options_of(session).role:
            parameters["user"], self._defaults = roles.name_of(role), roles.defaults_of(role)
            if defaults and self.revision > 1 and (options := roles.restoring_options(role, json.loads(defaults))):
                parameters["options"] = options + parameters.get("options", "")
        if parameters["database"] != database:
            raise SqlError("3D000", 'database "{}" does not exist; use "{}"'.format(parameters["database"], database))
        if self.temporary_schema and self.temporary_schema not in temporary_schemas:
            raise SESSION_LOST()  # Its statements could otherwise reach permanent tables with the same names.
        self.lane.sql.temporary_schema = self.temporary_schema
        if "post_auth_delay" in str(parameters).lower().replace("-", "_"):  # Only some replicas connect again.
            parameters["post_auth_delay"] = "0"
        self.lane.sql.revision = self.revision
        self.lane.sql.shared_bytes_max = self.limits.shared_bytes_max
        self.lane.sql.notification_bytes_max = self.limits.notification_bytes_max
        self.lane.sql.kept_plans_max = self.limits.kept_plans_max
        self._socket.bind(f"\0spare-lane-{self.lane.number}-{os.urandom(8).hex()}")
        timeout = struct.pack("ll", 0, int(self.limits.poll_s * 1e6))
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeout)
        self._socket.connect(self._directory + "/.s.PGSQL.5432")
        pairs = "".join("{}\0{}\0".format(*pair) for pair in parameters.items()).encode(errors="surrogateescape")
        self._unsent += struct.pack(">IHH", len(pairs) + 9, 3, 0) + pairs + b"\0"
        self._awaited.append((ToServer.SYNC, False, b""))
        self._exchange()
        self._context_file = os.open(self._context_path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o644)
        if setup:
            self._restore(setup)
        else:
            self.query(b"")  # The shim then reports the custom settings of the login, as it has on older connections.
        self.session = session

    def reset(self, setup: list[Any]) -> list[Any]:
        """Between transactions, make the session equal to that of a new connection with these statements.

        Return the statements that restore it. They also leave a role that the login sets, unless they set another.
        """
        role = self.query(b"CLOSE ALL; RESET ROLE; RESET ALL; DEALLOCATE ALL; SHOW role")
        if role != b"none" and not any(isinstance(item, str) and item.startswith(_SETS_ROLE) for item in setup):
            setup = [_SETS_ROLE + "'none', false)", *setup]
        known = self._signatures
        setup = [[*item[:2], known[item[0]]] if isinstance(item, list) and item[0] in known else item for item in setup]
        self._restore(setup)
        self.session = json.dumps([json.loads(self.session)[0], setup, self.temporary_schema]).encode()
        self.forget_signatures()
        return setup

    def _restore(self, setup: list[Any]) -> None:
        """Run a setup. A PREPARE whose signature has changed gets a stand-in that fails, as in `install.sql`."""
        self._signatures, replacements = {}, []
        self.call("restore_session", [item[:2] if isinstance(item, list) else item for item in setup])
        for name, text, expected in [item for item in setup if isinstance(item, list) and item[2:]]:
            found, self._signatures[name] = self._signatures.get(name, str(expected)), expected
            if found != expected:
                reason = _CHANGED_INPUTS if found.split("/")[0] == expected.split("/")[0] else CHANGED_RESULT.text
                quoted = '"{}"'.format(name.replace('"', '""'))
                replacements += ["DEALLOCATE " + quoted, _STAND_IN % (quoted, reason, text.encode().hex())]
        if replacements:
            self.call("restore_session", replacements)

    def forget_signatures(self) -> None:
        """Check again whether the client's prepared statements still have their result types."""
        self._unchanged = set()

    @property
    def has_own_objects(self) -> bool:
        """Whether the session has a temporary schema, or statements of PREPARE."""
        has_prepared = any(isinstance(item, list) for item in json.loads(self.session)[1])
        return bool(has_prepared or self.temporary_schema or self.lane.sql.temporary_schema)

    @property
    def timeouts(self) -> requests.Timeouts:
        """The settings of the running statement, or of the next."""
        return requests.Timeouts(*self.lane.sql.timeouts_ms[:])

    @property
    def is_ready(self) -> bool:
        """Whether the server has answered everything, up to a ReadyForQuery."""
        return self._is_synced and not self._awaited

    @property
    def is_reusable(self) -> bool:
        """False if the server has taken a temporary schema that is not its session's, or marked objects as writable."""
        fields = self.lane.sql
        return fields.temporary_schema == self.temporary_schema and not fields.effects & SqlFields.MARKED_TEMPORARY

    def interrupt(self, error: Exception) -> None:
        """Stop the running step. In a round, try to keep the connection. Otherwise, raise the error."""
        if self.lane.sql.sharing != requests.IN_ROUND or self.revision < 2:
            raise error
        if self.interruption is None:
            self.interruption, self._interrupted_s = error, time.monotonic()
        elif time.monotonic() > self._interrupted_s + self.limits.exit_s:
            os.kill(self.process_id, signal.SIGKILL)  # It would ignore SIGTERM as well.
            raise error
        self.lane.sql.stop = requests.FAILED[0]
        os.kill(self.process_id, signal.SIGINT)

    def close(self) -> None:
        """Return when the server's process has exited, and has thus rolled back its transaction."""
        with self._socket, suppress(OSError):
            self._socket.settimeout(self.limits.exit_s)
            if self._awaited and self.process_id:
                os.kill(self.process_id, signal.SIGTERM)
            else:
                self._socket.sendall(message(ToServer.TERMINATE))
            try:
                while self._socket.recv(_BUFFER_BYTES):
                    pass
            except TimeoutError:  # Some functions check for no signal. Others would wait for its locks without a limit.
                if self.process_id:
                    os.kill(self.process_id, signal.SIGKILL)
        if self._context_file >= 0:
            os.close(self._context_file)
            self._context_path.unlink(missing_ok=True)

    def call(self, function: str, argument: Any, writes: bool = False) -> Any:
        """Call a function of `install.sql` between transactions. JSON in hexadecimal is valid in every encoding."""
        statement = f"SELECT pg_catalog.spare_{function}('{json.dumps(argument).encode().hex()}')"
        if writes:  # The session's default may be read-only.
            statement = "SET TRANSACTION READ WRITE;" + statement
        return json.loads(bytes.fromhex(self.query(statement.encode()).decode()))

    def query(self, statement: bytes) -> bytes:
        """Execute a statement of the adapter, and return its one value, if it has any."""
        return self._ask([(ToServer.QUERY, statement + b"\0")])

    def queue(self, statement: bytes, keeps_portal: bool = False) -> None:
        """Within a transaction block, send a statement of the adapter together with the next step. It must not fail."""
        for kind, body in _in_own_portal(statement) if keeps_portal else [(ToServer.QUERY, statement + b"\0")]:
            self._send(kind, body, is_visible=False)

    def take_sequence_values(self, oids: list[int]) -> dict[str, int]:
        """Return the `currval` of sequences; see `install.sql`. This may be called within a transaction."""
        text = b"SELECT pg_catalog.spare_take_sequence_values('%s')" % json.dumps(oids).encode().hex().encode()
        found = self._ask([*_in_own_portal(text), (ToServer.SYNC, b"")])
        self.lane.sql.sequences.count = 0
        return dict(json.loads(bytes.fromhex(found.decode())))

    def set_context(self, context: bytes | None) -> None:
        """Give `spare_context` the body of a `CONTEXT`, if there is one."""
        if context is not None and context != self._context:
            os.pwrite(self._context_file, extras.context_text(context) + b"\n", 0)
            self._context = context

    def _ask(self, messages: list[tuple[bytes, bytes]]) -> bytes:
        result = self.run(messages, Result(self.limits))
        replies = dict(wire.read_messages(result.output.pages()))
        if ToClient.ERROR in replies:
            raise wire.decode_error(replies[ToClient.ERROR])
        return replies.get(ToClient.DATA_ROW, b"")[6:]  # Skips the number of columns and the value's length.

    def fetch_all(self, cursor: str, declaration: bytes, result: Result) -> None:
        """Add the remaining rows of a cursor to a result."""
        self._result = result
        self._send(ToServer.QUERY, b'FETCH ALL "%s"\0' % cursor.replace('"', '""').encode(), text=declaration)
        self._exchange()

    def run(self, step: Iterable[tuple[bytes, bytes]], result: Result) -> Result:
        """Execute the messages of a step, and return `result` with the replies."""
        self._result, result.revision, result.locks = result, self.revision, self._locks
        # The proxy has seen no reply to the failing step that it adds after an error of its own.
        self._locks.may_have_shrunk = self._locks.is_used and self._status != requests.IN_BLOCK
        for kind, body in step:
            if kind in (requests.STEP, requests.PLAIN_STEP):
                self.lane.shim.begin(int.from_bytes(body[:8], "big"), body[8:])
                result.reports.step = body
            elif kind == requests.CONTEXT:
                self.set_context(body)
            elif kind == requests.GREET:
                result.output.write(b"".join(sorted(self._parameters.values())))
                if self.revision > 1 and self.lane.sql.is_probe:
                    result.facts["defaults"] = self._defaults
            else:
                self._forward(kind, body)
        self._exchange()
        if result.status != requests.IDLE and self.lane.sql.effects & SqlFields.CHANGED_SESSION:
            self._may_have_redefined = True
        return result

    @property
    def _context_path(self) -> Path:
        return Path(self._directory, f"context-{self.process_id}")

    # ── sending ──

    def _forward(self, kind: bytes, body: bytes) -> None:
        """Send one message of a transcript. The kinds that PostgreSQL does not know become hidden messages."""
        if kind == ToServer.QUERY:
            self._send(kind, body, text=body[:-1])
        elif kind == ToServer.EXECUTE:
            portal = body.partition(b"\0")[0]
            if not self._unsent.endswith(message(ToServer.DESCRIBE, Target.PORTAL + b"%s\0" % portal)):
                self._send(ToServer.DESCRIBE, Target.PORTAL + b"%s\0" % portal, is_visible=False)
            self._send(kind, body, text=self._portals.get(portal, b""))
        elif kind == requests.INSPECT:
            if signature := self._inspect():
                self._result.facts.setdefault("inspected", []).append([self._parameter_types.hex(), signature])
        elif kind == requests.REPARSE:
            expected, _, parse = body.partition(b"\0")
            if parse[0]:  # A DEALLOCATE that has failed has left the name in use.
                self._send(ToServer.CLOSE, Target.STATEMENT + b"%s\0" % parse.partition(b"\0")[0], is_visible=False)
            self._send(ToServer.PARSE, parse, is_visible=False)
            if expected and (self._may_have_redefined or hash(body) not in self._unchanged):
                self._check_signature(expected.decode(), hash(body))
        elif kind == requests.RAISE:
            self._send(ToServer.PARSE, b"\0%s\0\0\0" % body, is_visible=False)
            self._send(ToServer.BIND, bytes(8), is_visible=False)
            self._send(ToServer.EXECUTE, bytes(5), is_visible=False)
        else:
            self._send(kind, body)

    def _check_signature(self, expected: str, key: int) -> None:
        if self._inspect() == expected:
            if len(self._unchanged) < self.limits.signatures_max and not self._may_have_redefined:
                self._unchanged.add(key)
        else:
            self._forward(requests.RAISE, CHANGED_RESULT.statement())

    def _inspect(self) -> str:
        """Return a digest of the unnamed statement's result type; nothing after an error."""
        self._send(ToServer.DESCRIBE, Target.STATEMENT + b"\0", is_visible=False)
        self._send(ToServer.FLUSH, b"")
        self._exchange()
        types = [(column.name, column.type, column.modifier) for column in wire.columns(self._description)]
        return "" if self._is_skipping else hashlib.sha256(repr(types).encode()).hexdigest()[:12]

    def _send(self, kind: bytes, body: bytes, is_visible: bool = True, text: bytes = b"") -> None:
        if self._is_skipping and kind != ToServer.SYNC:
            return
        self._is_skipping = self._is_synced = False
        if kind == ToServer.PARSE:
            name, self._parsed, _ = body.split(b"\0", 2)
            if name:  # for DEALLOCATE, which may fail
                self.lane.sql.effects |= SqlFields.CHANGED_SESSION
                self.lane.sql.is_irreversible = True
        elif kind == ToServer.BIND:
            portal, statement, _ = body.split(b"\0", 2)
            self._portals[portal] = b"" if statement else self._parsed
        elif text and _REDEFINES.search(text.lower()):
            self._may_have_redefined = True
        if b"set_limit" in text:  # This function of pg_trgm changes a setting, unnoticed by the shim.
            self.lane.sql.effects |= SqlFields.CHANGED_SESSION
        if kind in _LAST_REPLIES:
            self._awaited.append((kind, is_visible, text))
        self._unsent += message(kind, body)
        if len(self._unsent) > _BUFFER_BYTES:
            self._flush()

    def _flush(self) -> None:
        """Send all that is queued. Read meanwhile, because the server may stop reading until its replies are read."""
        while self._unsent:
            try:
                del self._unsent[: self._socket.send(self._unsent, socket.MSG_DONTWAIT)]
            except BlockingIOError:
                if select.select([self._socket], [self._socket], [], self.limits.poll_s)[0]:
                    self._receive()
                self.on_wait()

    # ── receiving ──

    def _exchange(self) -> None:
        self._flush()
        while self._awaited and self._result.status != requests.COPYING:
            self._receive()

    def _receive(self) -> None:
        unread, start, kind = self._unread, 0, b""
        try:
            if not (data := self._socket.recv(_BUFFER_BYTES)):
                self._awaited.clear()
                raise ConnectionResetError("PostgreSQL has closed the connection")
            unread += data
        except BlockingIOError:
            pass
        size = len(unread)
        # What follows a CopyInResponse belongs to the next step, however early it arrives.
        while start + _HEAD_BYTES <= size and kind != ToClient.COPY_IN_RESPONSE:
            kind, length = HEAD.unpack_from(unread, start)
            if start + length >= size:
                break
            whole, start = bytes(unread[start : start + 1 + length]), start + 1 + length
            if kind in _ROWS:
                self._result.add_row(whole)
            elif kind not in _UNREQUESTED:
                self._on_reply(kind, whole)
            elif kind != ToClient.NOTICE or not self._result.add_shim_report(whole[_HEAD_BYTES:]):
                self._on_unrequested(kind, whole)
        del unread[:start]
        if self._awaited:
            self.on_wait()

    def _on_unrequested(self, kind: bytes, whole: bytes) -> None:
        body = whole[HEAD.size :]
        if kind == ToClient.PARAMETER_STATUS:
            self._parameters[body.partition(b"\0")[0]] = whole
            self._result.output.write(whole)
        elif kind == ToClient.CUSTOM_SETTING:
            self.custom_settings.add(body.decode())
        elif kind == ToClient.SIGNATURE:
            signature, _, name = body.decode().partition(" ")
            self._signatures[name] = signature
        elif kind == ToClient.BACKEND_KEY_DATA:
            self.process_id = int.from_bytes(body[:4], "big")
        elif kind == ToClient.ERROR and wire.report_fields(body).get(Field.SEVERITY) != b"ERROR":
            error: SqlError = wire.decode_error(body)
            raise ConnectionResetError(error.text) if error.code.startswith(("57", "25")) else error
        elif kind != ToClient.NOTIFICATION:
            if kind == ToClient.ERROR and self.interruption and self._awaited[0][:2] == (ToServer.QUERY, False):
                raise self.interruption  # It has hit a statement of `queue`, so the step has no savepoint.
            try:
                self._result.add_report(kind, body)
            except Repeat as repeat:
                self.interrupt(repeat)
            # In the extended protocol, the server skips all messages from an error to the next Sync.
            if kind == ToClient.ERROR and self._awaited and self._awaited[0][0] != ToServer.QUERY:
                while self._awaited and self._awaited[0][0] != ToServer.SYNC:
                    self._awaited.popleft()
                self._is_skipping = not self._awaited

    def _on_reply(self, kind: bytes, whole: bytes) -> None:
        sent, is_visible, text = self._awaited[0]
        result = self._result
        if kind in _LAST_REPLIES[sent]:
            self._awaited.popleft()
        if kind == ToClient.READY_FOR_QUERY:
            result.status, self._statement_index = whole[HEAD.size :], 0
            result.ends.append(result.output.size)
            self._is_synced, self._status = not self._awaited, result.status
            if result.status == requests.IDLE:
                self._portals, self._may_have_redefined, self._locks.is_used = {}, False, False
            return
        if kind in _ENDS_OF_ROWS:
            result.end_rows(text, self._statement_index, self._description)
            result.has_suspended |= kind == ToClient.PORTAL_SUSPENDED
            self._statement_index += sent == ToServer.QUERY and kind == ToClient.COMMAND_COMPLETE
        elif kind in (ToClient.ROW_DESCRIPTION, ToClient.NO_DATA):
            self._description = whole[HEAD.size :]
        elif kind == ToClient.PARAMETER_DESCRIPTION:
            self._parameter_types = whole[HEAD.size :]
        elif kind == ToClient.COPY_IN_RESPONSE:
            result.status = requests.COPYING
        if is_visible:
            result.output.write(whole)
            result.done_count += kind in _COMPLETIONS


def _in_own_portal(statement: bytes) -> list[tuple[bytes, bytes]]:
    """Unlike a Query, these messages leave the client's unnamed portal alone."""
    return [
        (ToServer.PARSE, b"\0%s\0\0\0" % statement),
        (ToServer.BIND, _OWN_PORTAL + bytes(7)),
        (ToServer.EXECUTE, _OWN_PORTAL + bytes(4)),
        (ToServer.CLOSE, Target.PORTAL + _OWN_PORTAL),
    ]
