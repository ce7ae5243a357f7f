"""Publish and subscribe as a part of the state. See docs/internals/rules/daemons.md, Z10.

The state has the number of each daemon's subscriptions to each *topic*, and the number of messages so far. A replica
that lacks a daemon thus gives the same reply to `PUBLISH`. The records have `PLACE` instead of a database:

    SUBSCRIBERS name kind daemon count
    MESSAGE name kind channel payload      for the daemons that are frozen; it has the present number
    NUMBER number                          the messages after that one are undone

The server itself matches patterns and counts receivers, also in scripts. For that, the relay has *taps*: connections of
which the first N subscribe to a topic that has N subscribers.
"""

import select
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.redis.protocol import UNREAD_BYTES_MAX, Connection, encode_push
from exec_wrapper.stores.redis.server import COMMAND_TIMEOUT_S

PLACE = b"channels"
CHANNEL, PATTERN, SHARD = b"", b"p", b"s"
"""The kinds of topics. Each begins the names of its commands and its replies."""
_MESSAGE_BYTES = 200
"""What a waiting message needs besides its payload."""


class Topic(NamedTuple):
    """What a connection can subscribe to."""

    name: bytes
    kind: bytes


class _Message(NamedTuple):
    topic: Topic
    channel: bytes
    payload: bytes

    @property
    def size(self) -> int:
        return len(self.channel) + len(self.payload) + _MESSAGE_BYTES


class Subscriber:
    """One connection's topics, and the messages that wait for it."""

    def __init__(self, daemon: int, descriptor: int) -> None:
        """`daemon` is 0 for any other process. Its subscriptions end with its request, and are not in the state."""
        self.daemon, self.descriptor = daemon, descriptor
        self.topics: dict[Topic, None] = {}
        self.kinds: Counter[bytes] = Counter()
        self.seen = 0
        """The number of messages at the end of its daemon's last run. Those can be replayed, but not undone."""
        self._waiting: deque[tuple[int, _Message]] = deque()
        self._size = 0

    @property
    def has_overflowed(self) -> bool:
        """Whether the connection must be closed, unless the last message is undone."""
        return self._size > UNREAD_BYTES_MAX

    def add(self, number: int, message: _Message) -> None:
        """Let a message wait. The one that exceeds the limit is the last, so undoing it also undoes all that follow."""
        if not self.has_overflowed:
            self._waiting.append((number, message))
            self._size += message.size

    def drop_after(self, number: int) -> None:
        """Forget the messages that are undone."""
        while self._waiting and self._waiting[-1][0] > max(number, self.seen):
            self._size -= self._waiting.pop()[1].size

    def take(self, protocol: int, enough_bytes: int) -> bytearray:
        """Remove and encode the first messages. After an overflow, there are none."""
        data = bytearray()
        while self._waiting and len(data) < enough_bytes and not self.has_overflowed:
            (name, kind), channel, payload = message = self._waiting.popleft()[1]
            self._size -= message.size
            data += encode_push([kind + b"message", *[name] * (kind == PATTERN), channel, payload], protocol)
        return data


class Channels:
    """The subscriptions and the messages. Every method may raise `ConnectionLost`."""

    def __init__(self, socket_path: str) -> None:
        """Begin with an empty state."""
        self._socket_path = socket_path
        self._taps: list[Connection] = []
        self._counts: dict[Topic, Counter[int]] = {}
        """The number of subscribers, by daemon."""
        self._number = 0
        self._subscribers: dict[Topic, list[Subscriber]] = {}
        self._open: dict[int, Subscriber] = {}
        """Those that have subscribed, by their descriptors."""
        self._closed: list[Subscriber] = []
        """A kill is not ordered, so these stay in the state until their daemon runs, or until `end_life`."""
        self._hangups = select.poll()
        self._earlier_counts: dict[tuple[Topic, int], int] = {}
        self._earlier_number = 0
        self._sent: list[bytes] = []

    @property
    def has_subscribers(self) -> bool:
        """Whether a message may reach anyone."""
        return bool(self._counts)

    # ── connections ──

    def subscribe(self, subscriber: Subscriber, topic: Topic) -> None:
        """Add a topic, unless the subscriber has it."""
        if topic not in subscriber.topics:
            subscriber.topics[topic] = None
            subscriber.kinds[topic.kind] += 1
            self._subscribers.setdefault(topic, []).append(subscriber)
            self._open[subscriber.descriptor] = subscriber
            self._hangups.register(subscriber.descriptor, select.POLLRDHUP)
            self._change(topic, subscriber.daemon, 1)

    def unsubscribe(self, subscriber: Subscriber, topic: Topic) -> None:
        """Remove a topic, if the subscriber has it."""
        if topic in subscriber.topics:
            del subscriber.topics[topic]
            subscriber.kinds[topic.kind] -= 1
            self._subscribers[topic].remove(subscriber)
            if not self._subscribers[topic]:
                del self._subscribers[topic]
            self._change(topic, subscriber.daemon, -1)

    def close(self, subscriber: Subscriber) -> None:
        """A connection has ended."""
        if self._open.get(subscriber.descriptor) is subscriber:
            del self._open[subscriber.descriptor]
            self._hangups.unregister(subscriber.descriptor)
            self._closed.append(subscriber)

    def settle(self, daemon: int) -> None:
        """End the subscriptions that the running daemon has closed, even if the relay has not read that yet."""
        for descriptor, _ in self._hangups.poll(0):
            self.close(self._open[descriptor])
        for subscriber in [one for one in self._closed if one.daemon in (0, daemon)]:
            self._closed.remove(subscriber)
            for topic in list(subscriber.topics):
                self.unsubscribe(subscriber, topic)

    def retain(self, living: Collection[int]) -> None:
        """End the subscriptions of all other daemons. They have crashed, or are no longer in the description."""
        for daemon in sorted({daemon for counts in self._counts.values() for daemon in counts} - {0, *living}):
            self.end_life(daemon)

    def end_life(self, daemon: int) -> None:
        """End the subscriptions of the daemon's last life, whether this replica has had it or not."""
        for subscriber in [one for one in self._open.values() if one.daemon == daemon]:
            self.close(subscriber)
        self.settle(daemon)
        for topic, counts in list(self._counts.items()):
            self._change(topic, daemon, -counts[daemon])

    def end_run(self, daemon: int) -> None:
        """The daemon is frozen. If a message up to here is undone, it is killed."""
        self.settle(daemon)
        for subscriber in self._open.values():
            if subscriber.daemon == daemon:
                subscriber.seen = self._number

    def _change(self, topic: Topic, daemon: int, difference: int) -> None:
        count = self._counts.get(topic, Counter())[daemon]
        if daemon:
            self._earlier_counts.setdefault((topic, daemon), count)
        self._set_count(topic, daemon, max(count + difference, 0))

    def _set_count(self, topic: Topic, daemon: int, count: int) -> None:
        counts = self._counts.pop(topic, Counter())
        before, counts[daemon] = counts.total(), count
        if after := counts.total():
            self._counts[topic] = +counts
        while len(self._taps) < after:
            self._taps.append(Connection(self._socket_path, COMMAND_TIMEOUT_S))
            self._taps[-1].call(b"HELLO", b"3")
        for tap in self._taps[min(before, after) : max(before, after)]:
            tap.call(topic.kind + (b"subscribe" if after > before else b"unsubscribe"), topic.name)

    # ── messages ──

    def collect(self, daemon: int) -> None:
        """Distribute the messages of the command that has just run, in a run of this daemon."""
        messages = [*_read_tap(self._taps[0])] if self._counts else []
        for tap in self._taps[1 : max((self._counts[one.topic].total() for one in messages), default=0)]:
            deque(_read_tap(tap), 0)
        for message in _in_order(messages):
            daemons = self._counts[message.topic].keys() - {0}
            self._number += bool(daemons)
            if daemons - {daemon}:
                self._sent += [_record(b"NUMBER", self._number), _record(b"MESSAGE", *message.topic, *message[1:])]
            for subscriber in self._subscribers.get(message.topic, ()):
                subscriber.add(self._number, message)

    # ── the state ──

    def take_change(self) -> tuple[bytes, bytes]:
        """Return the update and the undo data since the last call."""
        update, undo = self._sent, []
        if self._number != self._earlier_number:
            update.append(_record(b"NUMBER", self._number))
            undo.append(_record(b"NUMBER", self._earlier_number))
        for (topic, daemon), earlier in sorted(self._earlier_counts.items()):
            if (count := self._counts.get(topic, Counter())[daemon]) != earlier:
                update.append(_record(b"SUBSCRIBERS", *topic, daemon, count))
                undo.append(_record(b"SUBSCRIBERS", *topic, daemon, earlier))
        self._sent, self._earlier_counts, self._earlier_number = [], {}, self._number
        return pack_fields(update), pack_fields(undo)

    def records(self) -> list[bytes]:
        """Return the state."""
        counts = sorted((topic, *one) for topic, counts in self._counts.items() for one in counts.items() if one[0])
        records = [_record(b"SUBSCRIBERS", *topic, daemon, count) for topic, daemon, count in counts]
        return records + [_record(b"NUMBER", self._number)] * bool(self._number)

    def clear(self) -> None:
        """Empty the state before a snapshot is applied. Messages go on waiting, since a rebuild may not replay them."""
        for topic, counts in list(self._counts.items()):
            for daemon in counts.keys() - {0}:
                self._set_count(topic, daemon, 0)
        self._number = self._earlier_number = 0

    def apply(self, records: Iterable[bytes]) -> None:
        """Apply the records of an update, of undo data or of a snapshot."""
        for _, action, *fields in map(unpack_fields, records):
            if action == b"NUMBER":
                self._number = self._earlier_number = int(fields[0])
                self.drop_undone()
            elif action == b"SUBSCRIBERS":
                self._set_count(Topic(*fields[:2]), int(fields[2]), int(fields[3]))
            else:
                message = _Message(Topic(*fields[:2]), *fields[2:])
                for subscriber in self._subscribers.get(message.topic, ()):
                    if subscriber.daemon and self._number > subscriber.seen:
                        subscriber.add(self._number, message)

    def drop_undone(self) -> None:
        """Forget the waiting messages that the state does not include."""
        for subscriber in self._open.values():
            subscriber.drop_after(self._number)


def _record(*fields: bytes | int) -> bytes:
    return pack_fields([PLACE, *(b"%d" % field if isinstance(field, int) else field for field in fields)])


def _read_tap(tap: Connection) -> Iterator[_Message]:
    tap.send([[b"PING"]])
    while isinstance(frame := tap.read(), list):
        yield _Message(Topic(frame[1], frame[0].removesuffix(b"message")), *frame[-2:])


def _in_order(messages: list[_Message]) -> Iterator[_Message]:
    """Sort the patterns that each publication has matched, since their order depends on the server's hash seed."""
    matches: dict[Topic, _Message] = {}
    for message in messages:
        first = next(iter(matches.values()), message)
        if message.topic.kind != PATTERN or message.topic in matches or message[1:] != first[1:]:
            yield from sorted(matches.values())
            matches.clear()
        if message.topic.kind == PATTERN:
            matches[message.topic] = message
        else:
            yield message
    yield from sorted(matches.values())
