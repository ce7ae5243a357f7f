"""What a PostgreSQL client sends, and everything that parses it before the server does."""

from exec_wrapper.protocol.sql.requests import Reply
from exec_wrapper.protocol.sql.spool import Spool
from exec_wrapper.protocol.sql.wire import message, read_messages
from replica_manager.proxy.postgresql.listener import parse_startup
from replica_manager.proxy.postgresql.local_replies import HeldCursors
from replica_manager.proxy.postgresql.steps import Steps, take_message

STARTUPS = [
    b"\0\3\0\0user\0app\0\0",
    b"\0\3\0\0user\0app\0database\0app\0options\0-c search_path=a\0\0",
    b"\0\3\0\2user\0app\0_pq_.more\0on\0replication\0off\0\0",
]
_TEXTS = [
    b"BEGIN ISOLATION LEVEL SERIALIZABLE; UPDATE t SET a = E'\\'' /* /* */ */; COMMIT; LISTEN a",
    b'DECLARE c CURSOR FOR SELECT t.a AS b, $x$;$x$ FROM "t", (TABLE u) v ORDER BY t.a DESC, 1 -- last\n',
    b"CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT CASE WHEN true THEN 1 END; END",
    b"FETCH FORWARD 2 FROM c",
    b"DEALLOCATE s",
]
_USE = [(b"B", b"p\0s\0" + bytes(6)), (b"D", b"Ss\0"), (b"E", b"p\0" + bytes(4)), (b"C", b"Ss\0"), (b"S", b"")]
STREAMS = [
    *(message(b"Q", text + b"\0") + message(b"d", b"1\n") + message(b"H") for text in _TEXTS),
    *(b"".join(message(*one) for one in [(b"P", b"s\0%s\0\0\0" % text), *_USE]) for text in _TEXTS),
]


def parse_startup_packet(data: bytes) -> None:
    assert parse_startup(int.from_bytes(data[:4]), data[4:])[0]["user"]


def parse_messages(data: bytes) -> None:
    """A step is well framed, ends at most one transaction, and has nothing that only a transcript may have."""
    unread, steps, cursors = bytearray(data), Steps(), HeldCursors()
    (output := Spool()).write(message(b"T", b"\0\0") + message(b"D", b"\0\0") * 3)
    cursors.add([("c", 0)], output)
    while received := take_message(unread):
        for step in steps.feed(*received):
            messages = list(read_messages([bytes(step.data)]))
            assert b"".join(message(*one) for one in messages) == step.data
            assert all(kind in b"QPBDECSHpir" for kind, _ in messages)
            assert not any(one.ends for one in step.executed[:-1])
            list(cursors.answer(step) or ())
            steps.finish(step, Reply(facts={"failed_at": 1} if len(data) % 2 else {}))
