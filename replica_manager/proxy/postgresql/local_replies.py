"""Answers the steps that need no replica, such as BEGIN, or FETCH from a cursor WITH HOLD whose rows were voted on."""

import re
from collections.abc import Iterable, Iterator
from itertools import islice

from exec_wrapper.protocol.sql.kinds import Target, ToClient, ToServer
from exec_wrapper.protocol.sql.requests import Reply
from exec_wrapper.protocol.sql.spool import Spool
from exec_wrapper.protocol.sql.statements import name_of
from exec_wrapper.protocol.sql.wire import HEAD, SqlError, columns, decode_error, message, read_messages
from replica_manager.proxy.postgresql.steps import Step

CURSORS_MAX = 64
_ACKNOWLEDGEMENTS = {
    ToServer.PARSE: message(ToClient.PARSE_COMPLETE),
    ToServer.BIND: message(ToClient.BIND_COMPLETE),
    ToServer.CLOSE: message(ToClient.CLOSE_COMPLETE),
}
_FORMATS = ("client_encoding", "DateStyle", "IntervalStyle", "TimeZone")
_SETS_FORMAT = re.compile(rf"SELECT pg_catalog\.set_config\('({'|'.join(_FORMATS)})'")
_TIMELESS_TYPES = {16, 17, 19, 20, 21, 23, 25, 26, 114, 700, 701, 1042, 1043, 1700, 2950, 3802}
"""Of `_FORMATS`, only the first affects numbers, strings, booleans, JSON and UUIDs."""
_FORWARD = re.compile(rb"(?:next |(?:forward )?(all |[1-9]\d{0,17} )?)(?:from |in )?")


def sole_statement(step: Step) -> list[bytes]:
    """Return the first tokens of the only statement that a step parses and executes, if there is just one."""
    is_sole = (
        len(step.executed) == 1
        and step.parse_count == (step.last_kind == ToServer.SYNC)
        and step.last_kind != ToServer.FLUSH
    )
    return step.executed[0].head if is_sole else [b""]


def answer(step: Step, tag: bytes, description: bytes = b"", rows: Iterable[bytes] = ()) -> Iterator[bytes]:
    """Yield the replies to a step with a sole statement. A `%d` in the tag becomes the number of rows."""
    for kind, body in read_messages([bytes(step.data)]):
        if kind == ToServer.DESCRIBE:
            yield (message(ToClient.PARAMETER_DESCRIPTION, bytes(2)) if body.startswith(Target.STATEMENT) else b"") + (
                description or message(ToClient.NO_DATA)
            )
        elif kind in (ToServer.QUERY, ToServer.EXECUTE):
            yield description if kind == ToServer.QUERY else b""
            count = 0
            for row in rows:
                count += 1
                yield row
            yield message(ToClient.COMMAND_COMPLETE, tag.replace(b"%d", b"%d" % count) + b"\0")
        else:
            yield _ACKNOWLEDGEMENTS.get(kind, b"")


class HeldCursors:
    """The cursors of a session that have outlived their transactions."""

    def __init__(self) -> None:
        self.by_name: dict[bytes, tuple[bytes, Iterator[bytes]] | str] = {}
        """The description and the remaining rows, or why the replicas could not read them."""
        self._formats: dict[str, str] = {}
        """The statements that set `_FORMATS` in the session."""
        self._read_with: dict[bytes, dict[str, str]] = {}
        self.changed_formats: set[str] = set()
        """Those that the open transaction has set."""

    def follow(self, reply: Reply, output: Iterable[bytes]) -> None:
        """Note what a step has done that would make the kept rows wrong."""
        if "setup" in reply.facts:
            found = (_SETS_FORMAT.match(one) for one in reply.facts["setup"] if isinstance(one, str))
            self._formats = {one[1]: one.string for one in found if one}
        elif self.by_name and "is_stateful" in reply.facts:
            reports = (body for kind, body in read_messages(output) if kind == ToClient.PARAMETER_STATUS)
            self.changed_formats.update(one.partition(b"\0")[0].decode() for one in reports)
        for name in reply.facts.get("portals", ()):
            if name.encode() in self.by_name:
                self.by_name[name.encode()] = "another cursor has been opened with its name"

    def add(self, cursors: list[tuple[str, int]], output: Spool, *, may_have_failed: bool = True) -> None:
        """Keep the cursors that a reply lists."""
        for (name, start), (_, end) in zip(cursors, [*cursors[1:], ("", output.size)], strict=True):
            messages = (
                message(*one)
                for one in read_messages(output.pages(start, end))
                if one[0] in (ToClient.ROW_DESCRIPTION, ToClient.DATA_ROW)
            )
            error = error_in(output.pages(start, end)) if may_have_failed else None
            self.by_name[name.encode()] = error.text if error else (next(messages, b""), messages)
            self._read_with[name.encode()] = self._formats
        self._read_with = {name: self._read_with[name] for name in self.by_name}

    def name_conflict(self, step: Step) -> SqlError | None:
        """Return the error for a step that declares one of these cursors again. The server no longer knows them."""
        for one in step.executed:
            match one.head:
                case [b"close" | b"discard", b"all"]:
                    break
                case [b"declare", name, *_] if name_of(name) in self.by_name:
                    return SqlError("42P03", f'cursor "{name_of(name).decode(errors="replace")}" already exists')
        return None

    def answer(self, step: Step) -> Iterator[bytes] | None:
        """Return the replies to a step that concerns such a cursor. Raises `SqlError` for an unsupported use."""
        for name in self.by_name:
            if step.data == message(ToServer.DESCRIBE, Target.PORTAL + b"%s\0" % name) + message(ToServer.SYNC):
                return iter([self._readable(name)[0]])
        command, *words = sole_statement(step)
        if (
            command not in (b"fetch", b"move", b"close")
            or not words
            or (name := name_of(words.pop())) not in self.by_name
        ):
            return None
        if command == b"close":
            del self.by_name[name]
            return answer(step, b"CLOSE CURSOR")
        direction = _FORWARD.fullmatch(b"".join(word + b" " for word in words))
        binds = [body for kind, body in read_messages([bytes(step.data)]) if kind == ToServer.BIND]
        if direction is None or step.keeps_portals or any(body.endswith(b"\1") for body in binds):
            raise SqlError("0A000", "after its transaction, a cursor WITH HOLD supports only FETCH FORWARD, as text")
        description, rows = self._readable(name)
        rows = rows if direction[1] == b"all " else islice(rows, int(direction[1] or 1))
        return (
            answer(step, b"FETCH %d", description, rows)
            if command == b"fetch"
            else answer(step, b"MOVE %d", b"", (b"" for _ in rows))
        )

    def _readable(self, name: bytes) -> tuple[bytes, Iterator[bytes]]:
        if isinstance(cursor := self.by_name[name], str):
            raise SqlError("0A000", f"this cursor WITH HOLD cannot be read after its transaction: {cursor}")
        is_timeless = all(one.type in _TIMELESS_TYPES for one in columns(cursor[0][HEAD.size :]))
        for setting in _FORMATS[:1] if is_timeless else _FORMATS:
            if setting in self.changed_formats or self._formats.get(setting) != self._read_with[name].get(setting):
                raise SqlError("0A000", f"{setting} has changed since this cursor WITH HOLD was read; set it back")
        return cursor


def error_in(output: Iterable[bytes]) -> SqlError | None:
    """Return the error among the server's messages, if there is one."""
    return next((decode_error(body) for kind, body in read_messages(output) if kind == ToClient.ERROR), None)
