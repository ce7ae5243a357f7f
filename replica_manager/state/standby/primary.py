"""The follower's connections to the servers of the primary. Each server has its own thread, and delays no other."""

import contextlib
import threading
import time
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from agreement.identifiers import MemberId
from replica_manager.admin.connections import connect
from replica_manager.admin.control_client import ControlClient
from replica_manager.admin.members import ask_all, start_thread
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ControlTimeout, RequestRefused
from replica_manager.protocol.control_methods import Call, Control
from replica_manager.protocol.following import OFFER_BYTES, POLL_S, Offer, Question
from replica_manager.records.archive.chain import Link
from replica_manager.records.archive.offers import Collector
from replica_manager.records.archive.segment import Segment
from replica_manager.records.standby_pair import Pair

ASK_S, ANSWER_S = 3.0, 30.0
"""How long a round waits for a server, and how long a connection does."""
RETRY_S = 0.25
GATHER_S = 0.1
"""If no reply waits, updates gather for this long, so that both cells have less work."""


class Voters(NamedTuple):
    """The servers of a cell, and how many of them must agree."""

    servers: tuple[int, ...]
    needed: int


class Connections:
    """One lasting connection to each server of a cell."""

    def __init__(self, config: Config, timeout_s: float = ANSWER_S) -> None:
        self._config, self._timeout_s, self._is_closed = config, timeout_s, False
        self._idle: dict[int, ControlClient | None] = dict.fromkeys(server.id for server in config.server)
        """Each server's connection, or None if it has none. A server has no entry while a call to it is open."""
        self.everyone = Voters(tuple(self._idle), 1)
        self.errors: dict[int, ControlError] = {}
        """The error of each server that gave no answer in the last `call_all`."""

    def call[ResultT](self, server: int, call: Call[ResultT]) -> ResultT:
        """Call one server. Raises `ControlError`."""
        with self._lend(self._config, MemberId.server(server), self._timeout_s) as client:
            return client.call(call)

    def call_all[ResultT](self, voters: Voters, call: Call[ResultT], limit_s: float = ASK_S) -> dict[int, ResultT]:
        """Return the answers that come in time."""
        results, self.errors = ask_all(
            self._config, call, voters.servers, timeout_s=self._timeout_s, limit_s=limit_s, connector=self._lend
        )
        return results

    @contextlib.contextmanager
    def _lend(self, config: Config, server: MemberId, timeout_s: float) -> Iterator[ControlClient]:
        try:
            client, is_usable = self._idle.pop(server.number), False
        except KeyError:
            raise ControlTimeout(f"server {server.number} has not answered the previous call") from None
        try:
            client = client or connect(config, server, timeout_s)
            client.response_bytes_max = 2 * OFFER_BYTES
            yield client
            is_usable = True
        except RequestRefused:
            is_usable = True
            raise
        finally:
            self._idle[server.number] = client if is_usable else None
            if client is not None and (self._is_closed or not is_usable):
                client.close()

    def close(self) -> None:
        """Close the connections; one with an open call, once that ends."""
        self._is_closed = True
        for client in filter(None, list(self._idle.values())):
            client.close()


class Updates:
    """Keeps a poll open at each server, and collects the updates after a link."""

    def __init__(self, config: Config, voters: Voters, pair: Pair, start: Link) -> None:
        self._connections, self._pair, self._collector = Connections(config), pair, Collector(start, voters.needed)
        self._changed, self._is_closed, self._is_held = threading.Condition(), False, False
        self._threads = [start_thread(partial(self._poll, server)) for server in voters.servers]

    def take(self, limit_s: float) -> tuple[Link, Segment]:
        """Return the next range and the link before it. The range is empty if there is none after `limit_s`."""
        collector = self._collector
        for thread in self._threads:
            if thread.done():
                thread.result()
        with self._changed:
            if self._is_held:
                self._is_held = False
                self._changed.notify_all()
            self._changed.wait_for(lambda: collector.end != collector.start, limit_s)
            self._is_held = collector.is_full  # Only one large update is in memory at a time.
            return collector.start, collector.take()

    def close(self) -> None:
        """Let the threads end."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        self._connections.close()

    def _poll(self, server: int) -> None:
        while question := self._next_question(server):
            began_s = time.monotonic()
            try:
                offer = self._connections.call(server, Control.follow_poll(question))
            except ControlError:
                offer = Offer(question.after)  # `follow_check` finds the reason
            with self._changed:
                self._collector.add(server, offer)
                is_kept = self._collector.has_offer(server)
                if has_moved := (question.after, question.offset) != self._place:
                    self._changed.notify_all()
            # Pause if the offer was of no use. After a small one, let updates gather, unless a reply waits for them.
            if offer.through <= question.after or not (is_kept or has_moved):
                time.sleep(max(0.0, began_s + RETRY_S - time.monotonic()))
            elif not question.is_urgent and sum(piece.size for piece in offer.pieces) < OFFER_BYTES // 8:
                time.sleep(GATHER_S)

    @property
    def _place(self) -> tuple[int, int]:
        return self._collector.end.through, self._collector.offset

    def _next_question(self, server: int) -> Question | None:
        collector = self._collector
        with self._changed:
            self._changed.wait_for(lambda: self._is_closed or not collector.has_offer(server), POLL_S)
            self._changed.wait_for(lambda: self._is_closed or not (collector.is_full or self._is_held))
            question = Question(self._pair.history, *collector.end, collector.offset, self._pair.waits)
            return None if self._is_closed else question
