"""What the proxy must know about a statement before it sends it. No I/O."""

import re
from functools import lru_cache
from typing import NamedTuple

from exec_wrapper.protocol.sql.statements import WORD, shape, split
from exec_wrapper.protocol.sql.tables import ACCESS_EXCLUSIVE, MODES
from exec_wrapper.protocol.sql.wire import SqlError

_QUERIES = frozenset([b"select", b"show", b"values", b"table", b"with", b"("])
_HARMLESS = frozenset(
    b"begin start commit end rollback abort savepoint release set reset prepare execute deallocate discard declare"
    b" fetch move close explain listen unlisten copy".split()
)
"""The commands, besides queries, that count as reads unless they have one of the `_SIGNS_OF_WRITING`."""
_SIGNS_OF_WRITING = frozenset(
    [b"insert", b"update", b"delete", b"nextval", b"stdin", b"transaction_read_only", b"'transaction_read_only'"]
)
_SIGNALS = (b"pg_cancel_backend", b"pg_terminate_backend")
_ABOUT_SESSIONS = frozenset([b"pg_stat_activity", b"pg_stat_ssl", *_SIGNALS])
_TABLE = rb"(?:only )?(?:\S+ \. )*\S+ (?:\* )?"
_EXCLUDES_READERS = re.compile(
    rb"(?:(?:alter|drop|refresh) (?:table|(?:materialized )?view)|(?:truncate|lock)(?: table)?|cluster) (?:if exists )?"
    rb"(?P<tables>%s(?:, %s)*)(?P<weaker_mode>in (?!access exclusive ))?" % (_TABLE, _TABLE)
)
_LOCKS_AS_READER = re.compile(rb"lock .* in access share mode (nowait )?$")
_READ_ONLY = re.compile(rb"(begin|start transaction|set transaction) .*read only ")
_CONTROLS = re.compile(rb"(begin|start|commit|end|rollback|abort|savepoint|release) |set (session |local )?transaction")
_DEFINING = frozenset(b"create alter drop grant revoke comment truncate vacuum analyze reindex cluster refresh".split())
_FREQUENT = frozenset(b"select insert update delete with begin commit end".split())
"""The traits of these commands do not depend on their numbers."""
_NUMBER = re.compile(rb"(?<![\w$\x80-\xff])\d+")
_CACHED_BYTES_MAX = 4096
_DIFFERS = "is not supported, because its result differs between replicas"
_COMMANDS = {
    rb"(prepare transaction '|(commit|rollback) prepared )": "two-phase commit is not supported",
    rb"(commit|end|rollback|abort) (\w+ )?and chain ": "AND CHAIN is not supported; send BEGIN instead",
    rb"(create|drop) (database|tablespace) ": "a cell has one database and one tablespace; use schemas instead",
    rb"create (\w+ )?temp.* on commit delete rows ": "ON COMMIT DELETE ROWS is not supported; use ON COMMIT DROP",
    rb"(create|alter) (publication|subscription) ": "logical replication is not supported",
    rb"(create|alter) (role|user|database) .*connection limit \d": "CONNECTION LIMIT is not supported",
    rb"explain (?=(\([^)]*)?analy[sz]e ).* (create|(?<!insert )(?<!merge )into) ": (
        "EXPLAIN ANALYZE cannot create a table; explain only its query"
    ),
    rb"(vacuum|analy[sz]e|cluster|reindex) (\([^)]*|(full |freeze )*)\bverbose (?!false |off |0 )": (
        f"VERBOSE {_DIFFERS}"
    ),
    rb"set (session |local )?seed (=|to) ": "SET seed is not supported, because the proxy seeds each statement",
    rb"reindex (?=.*concurrently )(\([^)]*\) )?database ": "REINDEX DATABASE is supported only without CONCURRENTLY",
    rb"set transaction snapshot ": "snapshots cannot be shared; run pg_dump without --jobs",
}
"""The unsupported commands: a pattern for the `shape` of each, and the reason that the client gets."""
_COMMAND = re.compile(b"|".join(b"(?P<n%d>%s)" % pair for pair in enumerate(_COMMANDS)))
_MODE = rb"(isolation level (serializable|repeatable read|read (un)?committed)|read (only|write)|(not )?deferrable) "
_BEGIN = re.compile(rb"(begin (work |transaction )?|start transaction )(%s((, )?%s){0,3})?" % (_MODE, _MODE))


class Traits(NamedTuple):
    """The properties of one statement."""

    head: list[bytes]
    """The first tokens."""
    is_query: bool = False
    may_write: bool = False
    """Only a hint: a domain refuses the writes of a statement that was sent as a read."""
    begins: bool = False
    is_valid_begin: bool = False
    ends: bool = False
    awaits_data: bool = False
    locked: frozenset[bytes] = frozenset()
    """Words that may name a table which others cannot read until the transaction ends."""
    form: int = 0
    """For a query: a hash of all but its constants."""
    refusal: SqlError | None = None
    is_exclusive: bool = False
    """Only a hint: a domain refuses such a statement beside other transactions."""
    is_read_only: bool = False
    """It declares that its transaction will not write."""
    is_strict: bool = False
    """It begins a transaction above READ COMMITTED."""
    controls_transaction: bool = False
    beginning: bytes = b""
    """For a valid BEGIN: its text."""
    work: int = 0
    """Like `form`, for any statement but a transaction command, whose savepoint may have a new name each time."""
    sees_sessions: bool = False
    """It lists or signals sessions, so it should not wait for one of them."""
    lock_mode: int = 0
    """For LOCK TABLE: the number of its mode."""


NO_STATEMENT = Traits([b""], is_query=True)


def traits_of(tokens: list[bytes]) -> Traits:
    """Examine the tokens of a statement."""
    first, outline, reason = tokens[0], shape(tokens), ""
    if found := _COMMAND.match(outline):
        reason = list(_COMMANDS.values())[int(str(found.lastgroup)[1:])]
    if reason:
        return Traits([b""], refusal=SqlError("0A000", reason))
    is_query, begins = first in _QUERIES, first in (b"begin", b"start")
    form = hash(tuple(token for token in tokens if token[0] not in b"'0123456789"))
    controls_transaction = _CONTROLS.match(outline) is not None
    return Traits(
        tokens[:6],
        is_query,
        may_write=not (is_query or first in _HARMLESS or _LOCKS_AS_READER.match(outline) or _sends_signals(tokens))
        or not _SIGNS_OF_WRITING.isdisjoint(tokens)
        or (outline.startswith(b"set transaction ") and b"write" in tokens),
        form=form if is_query else 0,
        work=0 if controls_transaction else form,
        sees_sessions=not _ABOUT_SESSIONS.isdisjoint(tokens) if is_query else _sends_signals(tokens),
        lock_mode=_lock_mode(outline) if first == b"lock" else 0,
        begins=begins,
        is_valid_begin=begins and _BEGIN.fullmatch(outline) is not None,
        ends=first in (b"commit", b"end", b"rollback", b"abort") and b"to" not in tokens,
        awaits_data=first == b"copy" and b" from std" in outline,
        locked=frozenset() if is_query else _excluded_tables(tokens),
        controls_transaction=controls_transaction,
        is_strict=begins and (b"serializable" in tokens or b"repeatable" in tokens),
        is_exclusive=first in _DEFINING,
        is_read_only=_READ_ONLY.match(outline) is not None,
        beginning=outline if begins and _BEGIN.fullmatch(outline) else b"",
    )


def cached_traits(text: bytes) -> Traits | None:
    """Return the traits of a short text with one frequent statement. Return None for any other text."""
    return _frequent_traits(_NUMBER.sub(b"0", text)) if len(text) <= _CACHED_BYTES_MAX else None


@lru_cache(1024)
def _frequent_traits(text: bytes) -> Traits | None:
    statements = split(text)
    traits = traits_of(statements[0].tokens) if len(statements) == 1 else NO_STATEMENT
    return traits if traits.head[0] in _FREQUENT else None


def _lock_mode(outline: bytes) -> int:
    return next((at for at, mode in enumerate(MODES, 1) if b" in %s mode " % mode in outline), ACCESS_EXCLUSIVE)


def _sends_signals(tokens: list[bytes]) -> bool:
    """Return whether a DO block signals sessions, and cannot commit. As a write, it would wait for its own target."""
    words = set(WORD.findall(b" ".join(tokens).lower()) if tokens[0] == b"do" else ())
    return not words.isdisjoint(_SIGNALS) and words.isdisjoint((b"commit", b"rollback", b"call"))


def _excluded_tables(tokens: list[bytes]) -> frozenset[bytes]:
    """Return the last word of the name of each table that a statement locks against readers."""
    found = _EXCLUDES_READERS.match(b"".join(b"-".join(token.split()) + b" " for token in tokens[:200]))
    names = found["tables"].lower().split(b" , ") if found and not found["weaker_mode"] else ()
    return frozenset(word for name in names for word in WORD.findall(name)[-1:])
