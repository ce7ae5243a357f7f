"""The process between the service and the server: `relay HOST SOCKET_DIRECTORY DATA_DIRECTORY RUN_DIRECTORY`.

It serves the service's connections and the store's control connection in one thread. Any failure of the server ends it,
so that the adapter restarts both and rebuilds the store.
"""

import hashlib
import os
import select
import selectors
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from exec_wrapper.adapters.shim import LANES_MAX, NO_DATABASE, READ_WRITE, LanePage
from exec_wrapper.stores.redis.protocol import OK, UNREAD_BYTES_MAX, Command, CommandFailed, encode, parse_command
from exec_wrapper.stores.redis.recorder import Recorder
from exec_wrapper.stores.redis.server import CONTROL_SOCKET, PORT
from exec_wrapper.stores.redis.session import ScriptCaches, Session
from exec_wrapper.stores.sql_servers import PASSWORD_VARIABLE
from exec_wrapper.stores.store import StoreError

CONNECTIONS_MAX = 256
_BATCH_BYTES = 16 << 10
"""Of messages. So many reach a daemon in one piece, so what it finds in one read is the same on all replicas."""
_DRAIN_ROUNDS_MAX = 1000
"""A timer of the service may never stop sending."""
_RECEIVE_BYTES = 1 << 18
_NOTHING = (b"*-1\r\n", b"$-1\r\n", b"_\r\n")
"""The replies of a blocking command that has found no data."""
_MOVES = (b"BLMOVE", b"BRPOPLPUSH")
_HTTP_WORDS = (b"POST", b"HOST:")
"""As Redis does, the relay closes a connection that speaks HTTP, since a user may have chosen the URL and the body."""


class _OwnRequest(NamedTuple):
    """The `Lane` of a command that the adapter runs itself."""

    time_us: int
    access: int = READ_WRITE
    daemon: int = 0
    keeps_server: bool = False

    def draw(self) -> bytes:
        return hashlib.sha256(b"%d" % self.time_us).digest()

    def note_refusal(self) -> None:
        raise AssertionError("no write of the adapter is refused")


class _Peer:
    """An accepted connection. `page` describes its current request. The store's connection has no page or session."""

    def __init__(self, connection: socket.socket, page: LanePage | None, session: Session | None) -> None:
        self.socket, self.page, self.session = connection, page, session
        self.daemon = page.daemon if page else 0
        """The number of the daemon in whose run it was opened."""
        self.blocked_until_us: int | None = None
        """If set, the first command in `received` waits for data. 0 means that it has no timeout."""
        self.blocked: Command = []
        """That command, as `Session.fixed` has returned it."""
        self.keys: frozenset[bytes] = frozenset()
        """The keys for which it waits."""
        self.popped: bytes | None = None
        """Its reply, if it has got its data while another thread was working."""
        self.received, self.unsent = bytearray(), bytearray()

    def is_running(self) -> bool:
        """Return whether it belongs to the daemon that runs, or to no daemon while none does."""
        return self.page is not None and self.daemon == self.page.daemon

    def may_pop(self) -> bool:
        """Return whether it is running, and may take data."""
        return self.is_running() and not (self.page and self.page.holds_pops)

    def wants_data(self) -> bool:
        """Return whether its blocked command is to be tried. The client may have gone, unnoticed by the relay."""
        hangups = select.poll()
        hangups.register(self.socket, select.POLLRDHUP)
        return self.popped is None and self.may_pop() and not hangups.poll(0)

    def has_open_transaction(self) -> bool:
        """For a daemon, a `WATCH` counts as a transaction too."""
        session = self.session
        return session is not None and (session.is_in_transaction or (session.is_watching and bool(self.daemon)))


def _attempt(peer: _Peer) -> bytes:
    """Run a blocking command. Once it waits, it goes on if its only key gets another type."""
    assert peer.session is not None
    reply = peer.session.answer(peer.blocked)
    is_waiting = peer.blocked_until_us is not None and len(peer.keys) == 1
    return peer.session.no_data if is_waiting and reply.startswith(b"-WRONGTYPE") else reply


class Relay:
    """The sockets of the relay."""

    def __init__(self, host: str, socket_directory: Path, data_directory: Path, run_directory: Path) -> None:
        """Listen. The control socket comes last, because it shows that the relay is ready."""
        self._recorder = Recorder(socket_directory, data_directory)
        self._run_directory = run_directory
        self._password = os.fsencode(os.environ.get(PASSWORD_VARIABLE, ""))
        self._scripts: ScriptCaches = {}
        self._pages: dict[int, LanePage] = {}
        self._peers: list[_Peer] = []
        self._blocked: list[_Peer] = []
        """Those that wait for data, in the order in which they began to."""
        self._selector = selectors.DefaultSelector()
        for listener in (
            socket.create_server((host, PORT), backlog=CONNECTIONS_MAX),
            socket.create_server(str(socket_directory / CONTROL_SOCKET), family=socket.AF_UNIX),
        ):
            listener.setblocking(False)
            self._selector.register(listener, selectors.EVENT_READ, listener)

    def serve(self) -> None:
        """Serve until the server fails."""
        while True:
            for key, _ in self._selector.select():
                self._handle(key.data)

    def _drain(self) -> None:
        """Run the commands that the service has sent without waiting for their replies."""
        for _ in range(_DRAIN_ROUNDS_MAX):
            ready = [key.data for key, _ in self._selector.select(0)]
            ready = [source for source in ready if not isinstance(source, _Peer) or source.session is not None]
            if not ready:
                return
            for source in ready:
                self._handle(source)

    def _handle(self, ready: Any) -> None:
        """Serve a ready listener or peer. The event may be stale, because a control command serves peers too."""
        if not isinstance(ready, _Peer):
            with suppress(BlockingIOError):
                self._accept(*ready.accept())
        elif ready.socket.fileno() >= 0:
            is_open = self._receive(ready)
            self._send(ready)
            if not is_open:
                self._close(ready)
            if not ready.daemon and self._recorder.channels.has_subscribers:  # Nobody asks to wake these.
                self._deliver([peer for peer in self._peers if not peer.daemon], UNREAD_BYTES_MAX)

    def _accept(self, connection: socket.socket, address: Any) -> None:
        connection.setblocking(False)
        page = session = None
        if connection.family == socket.AF_INET:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            page = self._page(address[0])
            if len(self._peers) > CONNECTIONS_MAX:
                page.note_refusal()  # Other lanes may hold the connections.
                with connection, suppress(OSError):
                    connection.send(b"-ERR max number of clients reached\r\n")
                return
            session = Session(self._recorder, self._scripts, page, 0, self._password, connection.fileno())
        self._peers.append(_Peer(connection, page, session))
        self._selector.register(connection, selectors.EVENT_READ, self._peers[-1])

    def _page(self, source: str) -> LanePage:
        """Return the page of the lane that has connected. The shim makes lane N connect from 127.0.1.N."""
        network, _, number = source.rpartition(".")
        lane = int(number) if network == "127.0.1" and int(number) < LANES_MAX else 0
        if lane not in self._pages:
            self._pages[lane] = LanePage(self._run_directory, lane)
        return self._pages[lane]

    def _receive(self, peer: _Peer) -> bool:
        """Answer the commands that have arrived. Return whether the connection stays open."""
        try:
            data = peer.socket.recv(_RECEIVE_BYTES)
        except OSError as error:
            return isinstance(error, BlockingIOError)
        if peer.page is not None:
            peer.page.note_message()
            if data and peer.page.access == NO_DATABASE:
                peer.page.note_refusal()
                return False
        peer.received += data
        return (peer.blocked_until_us is not None or self._answer(peer)) and bool(data)

    def _answer(self, peer: _Peer) -> bool:
        """Answer the complete commands, up to one that blocks. Return whether the connection stays open."""
        while True:
            try:
                parsed = parse_command(peer.received, 0)
            except CommandFailed as error:
                peer.unsent += encode(error)
                return False
            if parsed is None:
                return True
            command, end = parsed
            if command and command[0].upper() in _HTTP_WORDS:
                return False
            if peer.session and peer.is_running():  # A reply must not overtake a message.
                peer.unsent += peer.session.take_messages(UNREAD_BYTES_MAX)
                if peer.session.subscriber.has_overflowed:
                    return False
                if peer.blocked_until_us is None:
                    self._pop_for_blocked()
            reply = self._reply(peer, command) if command else b""
            if reply is None:
                return True
            del peer.received[:end]
            peer.unsent += reply
            if peer.session and (peer.session.has_quit or len(peer.unsent) > UNREAD_BYTES_MAX):
                return False

    def _reply(self, peer: _Peer, command: Command) -> bytes | None:
        """Return the reply, or None if the command blocks. Only a daemon's may: any other would hold up its request."""
        page, session = peer.page, peer.session
        if page is None or session is None:
            return self._control(peer, command)
        timeout_us = session.timeout_us(command) if peer.daemon and peer.daemon == page.daemon else None
        if timeout_us is None:
            return session.answer(command)
        until_us = peer.blocked_until_us
        if until_us is None:
            until_us = page.time_us + timeout_us if timeout_us else 0
            peer.blocked = session.fixed(command)
            peer.keys = frozenset(self._recorder.keys([command[0].upper(), *command[1:]]))
        reply, peer.popped = peer.popped or (None if page.holds_pops else _attempt(peer)), None
        is_blocked = reply is None or (reply in _NOTHING and not 0 < until_us <= page.time_us)
        if is_blocked and peer.blocked_until_us is None:
            self._blocked.append(peer)
        elif not is_blocked and peer.blocked_until_us is not None:
            self._blocked.remove(peer)
        peer.blocked_until_us = until_us if is_blocked else None
        return None if is_blocked else reply

    def _pop_for_blocked(self) -> None:
        """As in Redis, a blocked command gets new data before any later command does. Its reply waits for `_wake`.

        Sending it now would wake a thread at a point that depends on real time.
        """
        awaited = self._recorder.awaited
        while stirred := [peer for peer in self._blocked if not peer.keys <= awaited and peer.wants_data()]:
            for peer in stirred:
                if (reply := _attempt(peer)) not in _NOTHING:
                    peer.popped = reply
                    break  # An earlier one may wait for a list that this has filled.
            else:
                awaited.update(*(peer.keys for peer in stirred))

    def _wake(self) -> list[int]:
        """See `RedisStore.wake`."""
        count, waiting = 0, self._blocked[::-1]
        while waiting:
            if (peer := waiting.pop()).may_pop() or (peer.popped and peer.is_running()):
                size, moves = len(peer.received), peer.blocked[0].upper() in _MOVES
                is_open = self._answer(peer)
                self._send(peer)
                if not is_open:
                    self._close(peer)
                count += (is_served := len(peer.received) != size)
                if is_served and moves:  # An earlier one may wait for the list that this has filled.
                    waiting = self._blocked[::-1]
        count += self._deliver(self._peers[:], _BATCH_BYTES)
        due = [peer.blocked_until_us for peer in self._blocked if peer.blocked_until_us and peer.may_pop()]
        return [count, min(due, default=0)]

    def _deliver(self, peers: list[_Peer], enough_bytes: int) -> int:
        """Send messages to those that are running and have taken all earlier ones. Return how many got any."""
        count = 0
        for peer in peers:
            if peer.session is None or not peer.session.subscriber.topics or not peer.is_running():
                continue
            if peer.session.subscriber.has_overflowed:
                self._close(peer)
                count += 1
            elif not peer.unsent and (messages := peer.session.take_messages(enough_bytes)):
                peer.unsent += messages
                self._send(peer)
                count += 1
        return count

    def _send(self, peer: _Peer) -> None:
        """Send without blocking, because a client may send a whole pipeline before it reads."""
        try:
            if peer.unsent:
                del peer.unsent[: peer.socket.send(peer.unsent)]
        except BlockingIOError:
            pass
        except OSError:
            peer.unsent.clear()  # Commands that it has sent before it left are still to be read.
        events = selectors.EVENT_READ | (selectors.EVENT_WRITE if peer.unsent else 0)
        self._selector.modify(peer.socket, events, peer)

    def _close(self, peer: _Peer) -> None:
        if peer.session is not None:
            peer.session.unwatch()
            self._recorder.channels.close(peer.session.subscriber)
        if peer.blocked_until_us is not None:
            self._blocked.remove(peer)
        self._peers.remove(peer)
        self._selector.unregister(peer.socket)
        peer.socket.close()

    def _control(self, store: _Peer, command: Command) -> bytes:
        """Answer a command of `RedisStore`."""
        self._drain()
        name, channels = command[0], self._recorder.channels
        if name == b"CALL":
            time_us, database = map(int, command[1:3])
            return Session(self._recorder, self._scripts, _OwnRequest(time_us), database).answer(command[3:])
        if name == b"CAPTURE":
            return encode([self._end_transactions(), *self._recorder.take_change()])
        if name == b"SESSIONS":
            return encode([peer.socket.fileno() for peer in self._peers if peer.session is not None])
        if name == b"WAKE":
            return encode(self._wake())
        if name == b"OPEN":
            return encode(sum(peer.has_open_transaction() for peer in self._peers))
        if name == b"CHANNELS":
            return encode(channels.records())
        if name == b"FLUSH":
            self._recorder.flush()
        elif name == b"BEGIN":
            self._scripts.pop(int(command[1]), None)
            channels.end_life(int(command[1]))
        elif name == b"RETAIN":
            channels.retain([*map(int, command[1:])])
        elif name == b"END":
            self._recorder.awaited.clear()  # An update may fill them, and replicas must agree on the next attempts.
            channels.end_run(int(command[1]))
        elif name == b"APPLY":
            channels.apply(command[1:])
        elif name == b"CLEAR":
            channels.clear()
        elif name == b"LOADED":
            channels.drop_undone()
        elif name == b"DISCONNECT":
            for peer in [peer for peer in self._peers if peer.session and b"%d" % peer.socket.fileno() not in command]:
                self._close(peer)
        elif name == b"HOLD":  # Until the store sends anything, or leaves.
            self._recorder.stand_aside()
            store.socket.setblocking(True)
            with suppress(OSError):
                store.socket.sendall(OK)
                store.socket.recv(1, socket.MSG_PEEK)
            store.socket.setblocking(False)
            self._recorder.skip_log()
            return b""
        return OK

    def _end_transactions(self) -> int:
        """No transaction or watch may outlast a request, since other replicas lack it. Count the transactions."""
        count = 0
        for peer in self._peers[:]:
            if peer.session is not None:
                peer.session.unwatch()
                if peer.session.is_in_transaction:
                    self._close(peer)
                    count += 1
        return count


def main(host: str, *directories: str) -> None:
    """Run the relay."""
    try:
        Relay(host, *map(Path, directories)).serve()
    except (StoreError, OSError) as error:
        sys.stderr.write(f"E: the relay of Redis stops: {error}\n")
        sys.stderr.flush()
        os._exit(1)  # The adapter must see the exit as soon as a connection closes.


if __name__ == "__main__":
    main(*sys.argv[1:])
