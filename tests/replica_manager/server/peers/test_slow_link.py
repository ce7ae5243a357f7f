"""Agreement over a link that needs seconds for what a member has to say; with the real codec and queue, no sockets."""

from collections import deque

import pytest

from agreement.identifiers import MemberId
from agreement.paxos.messages import Message
from agreement.paxos.settings import AgreementSettings
from replica_manager.server.peers.codec import PeerCodec
from replica_manager.server.peers.connection import WRITE_BUFFER_BYTES
from replica_manager.server.peers.send_queue import SendQueue
from replica_manager.server.peers.transport import FRAME_BYTES_MAX, QUEUE_BYTES_MAX
from tests.agreement.local_cell import S0, S1, W0, LocalCell

STEP_MS = 10
VOTES = 150
"""Of 200 KB each: more than half of what waits for a member at most."""


class SlowLink:
    """One direction of a link."""

    def __init__(self, cell: LocalCell, sender: MemberId, receiver: MemberId, bytes_per_ms: int) -> None:
        self._cell, self._sender, self._receiver = cell, sender, receiver
        self._bytes_per_ms = bytes_per_ms
        self._codec: PeerCodec[Message] = PeerCodec(Message, FRAME_BYTES_MAX)
        self._queue = SendQueue(QUEUE_BYTES_MAX)
        self._wire: deque[tuple[float, bytes]] = deque()
        self._free_ms = 0.0
        self.sent_byte_count = 0

    def take_posted(self) -> None:
        """Queue what the sender has said since the last time."""
        is_ours = [flight[:2] == (self._sender, self._receiver) for flight in self._cell.pool]
        posted = [self._codec.encode(flight[2]) for flight, ours in zip(self._cell.pool, is_ours, strict=True) if ours]
        self._cell.pool = [flight for flight, ours in zip(self._cell.pool, is_ours, strict=True) if not ours]
        for frame in self._codec.frames(posted):
            self._queue.push(frame)

    def move(self) -> None:
        """Carry what the time allows; a frame arrives as a whole."""
        now_ms = self._cell.now_ms
        while self._queue and self._free_ms <= now_ms:
            for frame in self._queue.take(WRITE_BUFFER_BYTES):
                self._free_ms = max(self._free_ms, now_ms) + len(frame) / self._bytes_per_ms
                self._wire.append((self._free_ms, frame))
                self.sent_byte_count += len(frame)
        while self._wire and self._wire[0][0] <= now_ms:
            for message in self._codec.decode(self._wire.popleft()[1]):
                self._cell.cores[self._receiver].receive(self._sender, message, now_ms)
            self._cell.pump(self._receiver)


@pytest.mark.slow
def test_a_leader_is_found_over_a_slow_link_to_a_witness_with_many_votes() -> None:
    """It also makes progress, because no message is repeated before the link has carried it.

    30 MB take 15 seconds here, in either direction. Repeating them four times a second would fill the queue, which
    would then always drop the same oldest frames.
    """
    cell = LocalCell(settings=AgreementSettings(declares_crashes=False))
    cell.elect()
    cell.advance(1_000)
    cell.cut.add(S1)
    cell.advance(cell.settings.witness_timeout_ms + 100)
    for number in range(VOTES):
        cell.propose(S0, b"%d" % number * 70_000)
        cell.run()
    assert len(cell.payloads(S0)) == VOTES
    cell.crash(S0)
    cell.cut.clear()
    cell.sent.clear()
    links = [SlowLink(cell, W0, S1, 2_000), SlowLink(cell, S1, W0, 2_000)]
    end_ms = cell.now_ms + 60_000
    while len(cell.payloads(S1)) < VOTES:
        assert cell.now_ms < end_ms, f"{cell.node(S1).role}, {len(cell.payloads(S1))} of {VOTES}"
        cell.now_ms += STEP_MS
        cell.fire_timers()
        for link in links:
            link.move()
        while cell.pool or cell.tokens:
            for member in sorted(cell.tokens):
                cell.sync(member)
            for link in links:
                link.take_posted()
            if cell.pool:
                cell.deliver(0)
    assert cell.payloads(S1) == cell.payloads(S0)
    for link in links:
        assert link.sent_byte_count < 1.5 * sum(map(len, cell.payloads(S0)))
