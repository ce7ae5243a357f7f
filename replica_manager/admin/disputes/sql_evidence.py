"""Turns the binary requests, replies and updates of a cell that serves PostgreSQL into text, for `evidence`. Pure.

It masks the credentials that only SQL's structure reveals, and whatever it cannot decode. The caller masks the rest.
"""

import re
import struct
from collections.abc import Iterable, Iterator
from itertools import islice, zip_longest

from exec_wrapper.protocol.sql import requests, rounds, wire
from exec_wrapper.stores.labels import describe_update
from replica_manager.admin.masking import KNOWN_BYTES, KNOWN_MAX, marker, names_credential

LINE_PREFIX = "SQL: "
"""Begins the first line of a request's text."""
LINES_MAX = 100_000
_STAGED = "spare_capture.staged"
"""This table holds compressed statements, in which no credential would be recognized."""
_FIRST_LITERAL = re.compile(rb"'|\$(?!\d)")
_INTEGER_TYPES = (20, 21, 23)
"""The type OIDs of bigint, smallint and integer."""
_ACTIONS = {
    requests.STAGE: b"(store a part of a long transaction)",
    requests.UNSTAGE: b"(remove the parts of a long transaction)",
    requests.PIN: b"(keep the state for open readers)",
    requests.CANCEL: b"(cancel a statement)",
    requests.VERIFIER: b"(look up a role for a login)",
}


def is_sql(request: bytes, results: Iterable[tuple[bytes, bytes]] = ()) -> bool:
    """Return whether the request is from the PostgreSQL listener. If it is empty, its replies and updates decide."""
    if request:
        head = request.partition(b"\r\n\r\n")[0]
        return head.startswith((requests.READ_PREFIX, requests.WRITE_PREFIX)) and b"\nHost: sql\r" in head
    return any(bytes(reply[:18]) == b"HTTP/1.1 200 SQL\r\n" for reply, _ in results)


class SqlEvidence:
    """The texts of one request and its results."""

    def __init__(self, request: bytes, key: bytes) -> None:
        """`request` may be cut, or empty if it is unknown. `key` is that of the markers."""
        self._key = key
        self._hidden: list[bytes] = []
        self._is_sensitive = not request
        """Whether a value without a column name may be a credential."""
        statements = self._lines(self._statements(request), request) or [b"(no statement)"]
        self.line = LINE_PREFIX.encode() + b" ".join(statements[-1].split())
        self.request = self.line + b"\r\n" + b"\n".join(statements)
        """The last statement in one line, and then those of the transaction so far."""
        self.known = [value for value in self._hidden if len(value) in KNOWN_BYTES][:KNOWN_MAX]
        """The values that were masked in the request."""

    def reply(self, payload: bytes) -> bytes:
        """Return a line for each row, command tag and error."""
        return b"\n".join(self._lines(self._messages(payload), payload))

    def update(self, update: bytes) -> bytes:
        """Return a line for each row that is removed or added."""
        rows = (
            b"%b: %b" % (label.encode().removeprefix(b"postgresql: "), self._value(row, _STAGED in label))
            for label, row in describe_update(update)
        )
        return b"\n".join([*self._lines(rows, update), b"digest " + marker(update, self._key)])

    def _lines(self, lines: Iterator[bytes], data: bytes) -> list[bytes]:
        found: list[bytes] = []
        try:
            found.extend(islice(lines, LINES_MAX))
        except Exception:  # noqa: BLE001 - the data may come from a faulty domain
            found.append(b"not decoded: " + marker(data, self._key))
        return found

    def _statements(self, payload: bytes) -> Iterator[bytes]:
        if (request := requests.decode_request(payload)) is None:
            raise ValueError
        if request.action in _ACTIONS:
            yield _ACTIONS[request.action]
            return
        if request.sharing == requests.IN_ROUND:
            self._is_sensitive = True  # The earlier steps of its transactions are unknown.
            for step in rounds.read_steps(request.tail[request.staged_bytes :]):
                yield from self._transcript(step.data)
            return
        if request.staged_bytes:
            self._is_sensitive = True
            yield b"(%d bytes of the transaction were sent earlier)" % request.staged_bytes
        yield from self._transcript(request.tail)
        if request.action == requests.BATCH:
            yield b"(the queries of several clients)"

    def _transcript(self, data: bytes) -> Iterator[bytes]:
        """Yield the statements in a client's messages: Q is Query, P is Parse and B is Bind."""
        prepared: dict[bytes, bytes] = {}
        for kind, body in _cut_messages(data):
            if kind == b"Q":
                yield self._statement(body.rstrip(b"\0"), [])
            elif kind in (b"P", requests.REPARSE):
                name, text, *_ = body.split(b"\0", 3)[kind == requests.REPARSE :]
                prepared[name] = text
            elif kind == b"B":
                _, name, rest = body.split(b"\0", 2)
                yield self._statement(prepared.get(name), list(_parameters(rest)))

    def _statement(self, text: bytes | None, parameters: list[bytes | None]) -> bytes:
        """Return a statement with its parameters. `text` is None if the statement was prepared in an earlier request.

        If it names a credential, everything from its first string on is masked, so that no form of quoting matters.
        """
        is_secret = text is None or names_credential(text) or b"crypt" in text.lower()
        text = b"(a prepared statement)" if text is None else text
        if is_secret:
            self._is_sensitive = True
            self._hidden += [*text.split(b"'")[1::2], *filter(None, parameters)]
            if literal := _FIRST_LITERAL.search(text):
                text = text[: literal.start()] + marker(text[literal.start() :], self._key)
        values = (b"$%d = %b" % (number, self._value(value, is_secret)) for number, value in enumerate(parameters, 1))
        return text + (b" -- " + b", ".join(values) if parameters else b"")

    def _messages(self, payload: bytes) -> Iterator[bytes]:
        """Yield the lines of a reply. T describes columns, D is a row, d a row of COPY, C a tag, E and N a report."""
        if (reply := requests.decode_reply(payload)) is None:
            raise ValueError
        columns: list[wire.Column] = []
        replies = rounds.read_replies(reply.output) if reply.status == requests.EXECUTED_ROUND else [reply]
        for kind, body in wire.read_messages(reply.output for reply in replies):
            if kind == b"T":
                columns = wire.columns(body)
            elif kind == b"D":
                yield b"row " + b", ".join(self._field(*pair) for pair in zip_longest(columns, wire.values(body)))
            elif kind == b"d":
                yield b"row " + self._field(None, body.rstrip(b"\n"))
            elif kind == b"C":
                columns = []
                yield body.rstrip(b"\0")
            elif kind in b"EN":
                fields = wire.report_fields(body)
                yield b"%b %b: %b" % (fields[b"S"], fields[b"C"], self._field(None, fields[b"M"]))
        yield b"digest " + marker(payload, self._key)  # Replies may differ in something that is not shown.

    def _field(self, column: wire.Column | None, value: bytes | None) -> bytes:
        if column is None:
            return self._value(value, self._is_sensitive)
        if value and column.is_binary and column.type in _INTEGER_TYPES:
            value = b"%d" % int.from_bytes(value, signed=True)
        # Not `name=value`: `mask` would take the rest of the row for a part of a credential.
        return b"(%b) %b" % (column.name, self._value(value, names_credential(column.name)))

    def _value(self, value: bytes | None, is_secret: bool) -> bytes:
        return b"NULL" if value is None else marker(value, self._key) if is_secret else value


def _cut_messages(data: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Like `wire.read_messages`, but the last message may be incomplete."""
    start = 0
    while start + wire.HEAD.size <= len(data):
        kind, length = wire.HEAD.unpack_from(data, start)
        yield kind, data[start + wire.HEAD.size : start + 1 + length]
        start += 1 + length


def _parameters(bind: bytes) -> Iterator[bytes | None]:
    """Yield the values in what follows the two names of a Bind message."""
    # A count of format codes and the codes come first, then the count of values. Each takes 2 bytes.
    start = 4 + 2 * int.from_bytes(bind[:2])
    for _ in range(int.from_bytes(bind[start - 2 : start])):
        if start + 4 > len(bind):
            return
        (length,) = struct.unpack_from(">i", bind, start)
        yield None if length < 0 else bind[start + 4 : start + 4 + length]
        start += 4 + max(length, 0)
