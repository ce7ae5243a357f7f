"""The connections of a server to its peers and clients: who is behind each, whose turn it is, and who is shut out.

A TLS certificate only admits a connection, or *link*. A link gets its *name* from a signed *proof* that *fits* the
membership of the current epoch; see `byzantine.link_proof`. A name or certificate that misbehaves is *shut out*: it is
refused for a pause. Received frames are processed in *turns* of limited time, so that no link can starve the others.

Links are lossy. A message to someone who is not connected, or who reads too slowly, is dropped; heartbeats and the
clients' repetitions recover it.
"""

import asyncio
import ssl
import time
from collections.abc import Callable, Collection
from typing import Any, Protocol, cast

import msgspec

from agreement.identifiers import MemberId
from agreement.pbft.epochs import Epochs
from agreement.pbft.membership import client_name_of
from agreement.pbft.messages import Handover
from replica_manager.byzantine.client_messages import (
    NAME_TAKEN,
    Confirmed,
    Ordered,
    ReadOffer,
    Reply,
    ToClient,
    ToServer,
)
from replica_manager.byzantine.link_proof import (
    CLIENT_PROTOCOL_WITH_SEQUENCES,
    CLIENT_PROTOCOLS,
    PEER_PROTOCOL,
    UNPROVEN_FRAME_BYTES_MAX,
    Admission,
    LinkProof,
    admission,
    prove,
)
from replica_manager.byzantine.messages import PeerMessage
from replica_manager.byzantine.signing import Ed25519Signer
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.version import TOO_OLD
from replica_manager.server.peers.connection import ConnectionOwner, PeerConnection
from replica_manager.server.peers.errors import LinkRefused, RefusalReason
from replica_manager.server.peers.interface import PeerCounters
from replica_manager.server.peers.link import LENGTH, PeerLink, split_frames
from replica_manager.server.peers.tls import peer_identity

# -- one connection: TLS, frames, and the limits on what it buffers in either direction ------------------------

HANDSHAKE_TIMEOUT_S = 10.0
"""The time allowed from connecting to the first proof."""
READ_AHEAD_BYTES = 256 * 1024
"""A link is not read while it has a whole frame and more than this to process."""


class _Session(PeerLink):
    """A TLS session without a greeting. Its frames stay in `plain` until it is the link's turn."""

    def __init__(self, context: ssl.SSLContext, *, is_dialer: bool, is_of_client: bool) -> None:
        super().__init__(context, is_dialer=is_dialer, accept=cast(Callable[[str], MemberId], None), frame_bytes_max=0)
        self.plain = self._plain
        self._protocols = CLIENT_PROTOCOLS if is_of_client else (PEER_PROTOCOL,)
        self.identity = ""
        self.binding = b""
        self.wants_sequences = False

    def _greet(self) -> None:
        self.identity, self.binding = peer_identity(self._tls), self._tls.get_channel_binding() or b""
        protocol = self._tls.selected_alpn_protocol()
        if protocol not in self._protocols:
            raise LinkRefused(RefusalReason.VERSION, f"{self.identity} {TOO_OLD}")
        self.wants_sequences = protocol == CLIENT_PROTOCOL_WITH_SEQUENCES
        self.is_open = True

    def _take_frames(self) -> list[bytes]:
        return []


class Link(PeerConnection):
    """A connection, and what its other end has proved."""

    def __init__(
        self,
        owner: ConnectionOwner,
        context: ssl.SSLContext,
        on_frame: Callable[[Link], None],
        *,
        is_of_client: bool,
        dialed: tuple[str, Address] | None = None,
    ) -> None:
        """`on_frame` is called when a frame waits. `dialed` is the name and address of a server that this one calls."""
        self.session = _Session(context, is_dialer=dialed is not None, is_of_client=is_of_client)
        super().__init__(owner, self.session, HANDSHAKE_TIMEOUT_S)
        self._on_frame = on_frame
        self.is_of_client, self.dialed = is_of_client, dialed
        self.began_s = time.monotonic()
        self.proof: LinkProof | None = None
        """The last proof, which is valid or unsigned."""
        self.name = ""
        """Who is speaking; empty unless the proof fits the current membership."""
        self.must_fit = False
        """Whether only a proof that fits is kept, because the certificate is shut out."""
        self.unfit_epoch = -1
        """With `must_fit`: the epoch of the last proof, after which one of the ends has to catch up."""
        self.epoch = 0
        """The other end has, or was sent, the handovers up to this epoch."""
        self.frame_bytes_max = UNPROVEN_FRAME_BYTES_MAX
        self._is_reading = True
        self._queued: list[bytes] = []
        self._queued_bytes = 0

    def buffer_updated(self, nbytes: int) -> None:
        """Decrypt what has arrived, and stop reading if enough waits."""
        super().buffer_updated(nbytes)
        if self.is_open and self._has_frame():
            self._set_reading(len(self.session.plain) <= READ_AHEAD_BYTES)
            self._on_frame(self)

    def _has_frame(self) -> bool:
        """An oversized frame counts as soon as its length is known, so that `take_frame` refuses it."""
        plain = self.session.plain
        if len(plain) < LENGTH.size:
            return False
        length: int = LENGTH.unpack_from(plain)[0]
        return length > self.frame_bytes_max or len(plain) >= LENGTH.size + length

    def take_frame(self) -> bytes | None:
        """Return the next frame, if it is complete.

        Raises:
            LinkRefused: the frame is empty or too large.
        """
        if not self.is_open:
            return None
        if not self._has_frame():
            self._set_reading(True)
            return None
        return split_frames(self.session.plain, self.frame_bytes_max, count_max=1)[0]

    def _set_reading(self, is_reading: bool) -> None:
        assert self._transport is not None
        if is_reading != self._is_reading:
            self._is_reading = is_reading
            (self._transport.resume_reading if is_reading else self._transport.pause_reading)()

    @property
    def unsent_bytes(self) -> int:
        """What waits for `flush` or for the socket."""
        return self._queued_bytes + cast(asyncio.Transport, self._transport).get_write_buffer_size()

    def post(self, frame: bytes) -> None:
        """Queue a frame until `flush`."""
        self._queued.append(frame)
        self._queued_bytes += len(frame)

    def flush(self) -> int:
        """Send the queued frames in one write, and return the number of encrypted bytes."""
        frames, self._queued, self._queued_bytes = self._queued, [], 0
        return self.send(frames) if frames and self.is_open else 0


# -- all connections -------------------------------------------------------------------------------------------

TURN_S = 0.005
"""In one iteration of the event loop, each server gets this much time, and all other links get as much together."""
FRAME_BYTES_MAX = 16 * 1024 * 1024
"""Between servers. The limits on batches, `NewView` and `Update` follow from it."""
QUEUE_BYTES_MAX, CLIENT_QUEUE_BYTES_MAX = 4 * FRAME_BYTES_MAX, 16 * 1024 * 1024
"""While this much waits for a server, or for a client, further messages to it are dropped."""
HANDSHAKES_MAX = 64
"""Connections per port that have sent no proof yet. One more displaces the oldest."""
PAUSE_S_MIN, PAUSE_S_MAX = 0.25, 60.0
"""The pause after a violation doubles with each. It is reset after `PAUSE_S_MAX` without one."""
PROOF_BYTES_MAX = 1024
"""The limit for the first frame under a certificate that is shut out."""

_SERVER_IDS = {client_name_of(server): server for server in range(256)}


class LinkHandler(Protocol):
    """Receives the messages. `flush` follows each round of turns."""

    def on_peer_message(self, server: int, message: PeerMessage) -> None:
        """A server has sent this under its key of the current epoch."""

    def on_client_message(self, client: str, message: ToServer) -> None:
        """A client has sent this under its key of the current epoch."""

    def on_handover(self, handover: Handover) -> None:
        """Someone claims that the current epoch has ended. If that is true, the epochs advance during the call."""

    def flush(self) -> None:
        """Carry out the work that the messages have caused."""


class Links:
    """The owner of all connections. `ports` creates them."""

    def __init__(
        self, own: int, epochs: Epochs, signer: Ed25519Signer, handler: LinkHandler, record: Callable[..., None]
    ) -> None:
        """`epochs` is the core's own object; `record` logs an event."""
        self._own, self._epochs, self._signer = client_name_of(own), epochs, signer
        self._handler, self._record = handler, record
        self._membership = epochs.membership
        self._loop = asyncio.get_running_loop()
        self._peer_decoder = msgspec.msgpack.Decoder(LinkProof | PeerMessage)
        self._client_decoder = msgspec.msgpack.Decoder(LinkProof | ToServer)
        self.connections: dict[Link, None] = {}
        """Oldest first."""
        self._named: dict[str, Link] = {}
        self._waiting: dict[Link, None] = {}
        """The links with frames to process, in the order of their turns."""
        self._is_round_due = self._is_closed = False
        self._dirty: dict[Link, None] = {}
        self._encoded: tuple[object, bytes] = (None, b"")
        """The last message, since a broadcast is a series of equal sends."""
        self._pauses: dict[str, tuple[float, float]] = {}
        """The end and the length of the last pause, by proven name or else by the identity in the certificate."""
        self._offer = ReadOffer(0, ())
        self._confirmed: Confirmed | None = None
        self.counters, self.client_counters = PeerCounters(), PeerCounters()

    def is_up(self, server: int) -> bool:
        """Return whether a server is connected under its current key."""
        return client_name_of(server) in self._named

    @property
    def clients(self) -> list[str]:
        """The clients that are connected under their current keys."""
        return [name for name, link in self._named.items() if link.is_of_client]

    def close(self) -> None:
        """End all connections, and accept no more."""
        self._is_closed = True
        for link in list(self.connections):
            link.end()

    # -- sending -----------------------------------------------------------------------------------------------

    def send(self, name: str, message: object) -> None:
        """Queue a message for a client or server until `flush`."""
        link = self._named.get(name)
        if link is not None and link.unsent_bytes < (CLIENT_QUEUE_BYTES_MAX if link.is_of_client else QUEUE_BYTES_MAX):
            self._post(link, message)
        else:
            (self.counters if name in _SERVER_IDS else self.client_counters).dropped_frame_count += 1

    def reply(self, client: str, message: ToClient) -> None:
        """Like `send`. Servers submit requests too, but read the results from their logs, and would refuse a reply."""
        if client not in _SERVER_IDS:
            self.send(client, message)

    def reply_with_sequence(self, client: str, message: ToClient, sequence_of: Callable[[bytes], int | None]) -> None:
        """Like `reply`. A client that wants sequence numbers first gets that of the request."""
        link = self._named.get(client)
        must_wait = self._membership.pairing.awaits is not None
        is_wanted = client not in _SERVER_IDS and link is not None and (link.session.wants_sequences or must_wait)
        if is_wanted and isinstance(message, Reply) and message.results and (sequence := sequence_of(message.request)):
            self.send(client, Ordered(message.request, sequence))
        self.reply(client, message)

    def offer_reads(self, offer: ReadOffer) -> None:
        """Send an offer to all clients, and keep it for those that connect later."""
        self._offer = offer
        for client in self.clients:
            self.send(client, offer)

    def confirm(self, confirmed: Confirmed) -> None:
        """Like `offer_reads`, for the position of a standby."""
        self._confirmed = confirmed
        for client in self.clients:
            self.send(client, confirmed)

    def _post(self, link: Link, message: object) -> None:
        if self._encoded[0] is not message:
            self._encoded = (message, msgspec.msgpack.encode(message))
        link.post(self._encoded[1])
        self._counters(link).sent_frame_count += 1
        self._dirty[link] = None

    def flush(self) -> None:
        """Write the queued messages, with one write per link."""
        dirty, self._dirty, self._encoded = self._dirty, {}, (None, b"")
        for link in dirty:
            counters = self._counters(link)
            counters.sent_byte_count += link.flush()
            counters.write_count += 1

    def _counters(self, link: Link) -> PeerCounters:
        return self.client_counters if link.is_of_client else self.counters

    # -- taking turns ------------------------------------------------------------------------------------------

    def on_frame(self, link: Link) -> None:
        """Give a link a turn in the next round."""
        self._waiting.setdefault(link)
        if not self._is_round_due:
            self._is_round_due = True
            self._loop.call_soon(self._run_round)

    def _run_round(self) -> None:
        self._is_round_due = False
        servers = [link for link in self._waiting if link.name and not link.is_of_client]
        others = [link for link in self._waiting if not link.name or link.is_of_client]
        for link in servers:
            self._take_turn(link, time.monotonic() + TURN_S)
        end_s = time.monotonic() + TURN_S
        for link in others:
            if time.monotonic() < end_s:
                self._take_turn(link, end_s)
            else:
                self.on_frame(link)  # it keeps its place, ahead of those that have had their turn
        self._handler.flush()

    def _take_turn(self, link: Link, end_s: float) -> None:
        del self._waiting[link]
        counters = self._counters(link)
        try:
            while (frame := link.take_frame()) is not None:
                counters.received_frame_count += 1
                counters.received_byte_count += len(frame)
                self._receive(link, self._decode(link, frame))
                if time.monotonic() >= end_s:
                    self.on_frame(link)
                    return
        except LinkRefused as refusal:
            if link.must_fit:
                link.end()  # without an event, so that the pause limits those
            else:
                self._shut_out(link, refusal)

    def _decode(self, link: Link, frame: bytes) -> Any:
        try:
            return (self._client_decoder if link.is_of_client else self._peer_decoder).decode(frame)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise LinkRefused(RefusalReason.MESSAGE, str(error)[:200]) from error

    def _receive(self, link: Link, message: Any) -> None:
        if isinstance(message, LinkProof):
            self._on_proof(link, message)
        elif link.proof is None and not (isinstance(message, Handover) and link.unfit_epoch >= 0):
            raise LinkRefused(RefusalReason.PROTOCOL, "the first message is not a proof")
        elif isinstance(message, Handover):
            self._on_handover(message)
            if link.must_fit and self._epochs.membership.epoch >= link.unfit_epoch:
                link.end()  # The next link begins with a proof that can fit.
        elif link.name and link.is_of_client:
            self._handler.on_client_message(link.name, message)
        elif link.name:
            self._handler.on_peer_message(_SERVER_IDS[link.name], message)
        if self._epochs.membership is not self._membership:
            self.follow_epoch()

    def _on_handover(self, handover: Handover) -> None:
        self._handler.on_handover(handover)  # The core can add the operator's signature, if that is missing.
        if self._epochs.is_next(handover):
            raise LinkRefused(RefusalReason.MESSAGE, "the handover is not certified")

    # -- proofs ------------------------------------------------------------------------------------------------

    def _on_proof(self, link: Link, proof: LinkProof) -> None:
        """Check a proof, and judge the link by it. Raises `LinkRefused` if it is unexpected, repeated or invalid."""
        expected = link.proof.name if link.proof else link.dialed[0] if link.dialed else proof.name
        if proof.name != expected or proof.name == self._own or (proof.name in _SERVER_IDS) == link.is_of_client:
            raise LinkRefused(RefusalReason.IDENTITY, f"{proof.name!r} is not expected at this end of the link")
        if link.proof is not None and proof.epoch <= link.proof.epoch:
            raise LinkRefused(RefusalReason.PROTOCOL, "a proof is repeated")
        if link.must_fit and (verdict := admission(proof, self._membership)) is not Admission.ADMIT:
            if verdict is Admission.CLOSE or proof.epoch <= link.unfit_epoch:
                raise LinkRefused(RefusalReason.IDENTITY, "the certificate is shut out, and the proof does not fit")
            self._catch_up(link, proof.epoch)
            return
        if proof.signature and not proof.is_valid(self._membership, self._signer, link.session.binding):
            raise LinkRefused(RefusalReason.IDENTITY, "the proof is invalid; are the files membership.json equal?")
        link.proof, link.epoch, link.must_fit = proof, max(link.epoch, proof.epoch), False
        self._send_handovers(link)
        self._judge(link)
        if not link.name and link.is_open and proof.epoch == self._membership.epoch:
            self._record("link_unproven", name=proof.name, address=link.address, epoch=proof.epoch)

    def _catch_up(self, link: Link, epoch: int) -> None:
        """Exchange handovers under a certificate that is shut out. The link still counts as one without a proof."""
        if link.unfit_epoch > self._membership.epoch:
            raise LinkRefused(RefusalReason.PROTOCOL, "a proof is repeated")
        link.unfit_epoch, link.epoch = epoch, max(link.epoch, epoch)
        if epoch > self._membership.epoch:
            link.frame_bytes_max = UNPROVEN_FRAME_BYTES_MAX
        self._send_handovers(link)

    def _send_handovers(self, link: Link) -> None:
        for handover in self._epochs.handovers[link.epoch :]:
            self._post(link, handover)
        link.epoch = max(link.epoch, self._membership.epoch)

    def _judge(self, link: Link) -> None:
        """Give the link its name if its proof fits. Keep one link per name, and one unnamed link per certificate."""
        proof = link.proof
        assert proof is not None
        if not (proof.signature and proof.fits(self._membership)):
            self._take_name(link)
            for other in self.connections:
                is_twin = other is not link and other.session.identity == link.session.identity
                if is_twin and other.proof is not None and not other.name and other.dialed == link.dialed:
                    other.end()
        elif self.is_paused(proof.name):
            link.end()
        elif not link.name:
            if (former := self._named.get(proof.name)) is not None:
                if former.is_of_client:
                    self._post(former, NAME_TAKEN)
                    self.client_counters.sent_byte_count += former.flush()
                self._take_name(former)
                former.end()
            link.name, self._named[proof.name] = proof.name, link
            request_bytes_max = self._membership.rules.request_bytes_max + UNPROVEN_FRAME_BYTES_MAX
            link.frame_bytes_max = request_bytes_max if link.is_of_client else FRAME_BYTES_MAX
            self._counters(link).link_count += 1
            self._record("peer_up", member=link.name)
            if link.is_of_client and self._offer.prefixes:
                self._post(link, self._offer)
            if link.is_of_client and self._confirmed is not None:
                self._post(link, self._confirmed)

    def _take_name(self, link: Link) -> None:
        """Take the name away from a link, so that its messages no longer count."""
        if link.name:
            del self._named[link.name]
            if not self._is_closed:
                self._record("peer_down", member=link.name)
            link.name = ""

    def follow_epoch(self) -> None:
        """If an epoch has begun, tell everyone, prove the new key and judge all links. Call this before `send`."""
        if self._epochs.membership is self._membership:
            return
        self._membership = self._epochs.membership
        for link in [link for link in self.connections if link.is_open]:
            if link.proof is not None and link.is_open:
                self._send_handovers(link)
                self._judge(link)
            self._prove(link)

    def _prove(self, link: Link) -> None:
        self._post(link, prove(self._membership, self._signer, self._own, link.session.binding))

    # -- violations --------------------------------------------------------------------------------------------

    def shut_out(self, name: str, reason: str) -> None:
        """Close the link of a server or client that has misbehaved, and refuse it for a while."""
        if (link := self._named.get(name)) is not None:
            self._shut_out(link, LinkRefused(RefusalReason.MESSAGE, reason))

    def _shut_out(self, link: Link, refusal: LinkRefused) -> None:
        """End a link, and pause its proven name or its certificate. Anyone could claim a correct server's name."""
        who, now_s = link.name or link.session.identity, time.monotonic()
        end_s, pause_s = self._pauses.get(who, (now_s, 0.0))
        pause_s = max(PAUSE_S_MIN, min(PAUSE_S_MAX, 2 * pause_s if now_s < end_s + PAUSE_S_MAX else 0.0))
        self._pauses[who] = (now_s + pause_s, pause_s)
        self._record("link_shut_out", name=who, address=link.address, reason=refusal.detail, pause_s=pause_s)
        self._take_name(link)
        link.end()

    def disconnect_keys(self, revoked: Collection[str]) -> None:
        """Close every connection whose certificate has a key with one of these ids."""
        for link in [link for link in self.connections if link.key_id in revoked]:
            link.refuse(LinkRefused(RefusalReason.IDENTITY, "its key was revoked"))

    def is_paused(self, who: str) -> bool:
        """Return whether a name, or the identity in a certificate, is shut out now."""
        return who in self._pauses and time.monotonic() < self._pauses[who][0]

    def close_silent(self) -> None:
        """Close the connections that have sent no proof in time. Call this periodically."""
        for link in list(self.connections):
            if link.proof is not None or time.monotonic() - link.began_s <= HANDSHAKE_TIMEOUT_S:
                continue
            if link.must_fit:
                link.end()
            else:
                link.refuse(LinkRefused(RefusalReason.HANDSHAKE_TIMEOUT, f"no proof in {HANDSHAKE_TIMEOUT_S:g} s"))

    # -- ConnectionOwner ---------------------------------------------------------------------------------------

    def connection_begun(self, connection: PeerConnection) -> None:
        """Limit the connections without a proof. Each port counts its own, so clients cannot displace servers."""
        link = cast(Link, connection)
        silent = [
            other for other in self.connections if other.proof is None and other.is_of_client == link.is_of_client
        ]
        if len(silent) >= HANDSHAKES_MAX:
            silent[0].refuse(LinkRefused(RefusalReason.TOO_MANY_HANDSHAKES, "too many connections have sent no proof"))
            del self.connections[silent[0]]
        self.connections[link] = None
        if self._is_closed:
            link.end()

    def connection_opened(self, connection: PeerConnection) -> None:
        """Send the first proof. A certificate that is shut out may be stolen, so its owner can still prove its key."""
        link = cast(Link, connection)
        if self.is_paused(link.session.identity):
            link.must_fit, link.frame_bytes_max = True, PROOF_BYTES_MAX
        self._prove(link)
        self.flush()

    def connection_frames(self, connection: PeerConnection, frames: list[bytes]) -> None:
        """Never called: frames wait for the link's turn."""

    def connection_drained(self, connection: PeerConnection) -> None:
        """Do nothing: the socket's buffer is the only queue."""

    def connection_refused(self, connection: PeerConnection, refusal: LinkRefused) -> None:
        """Log a failed handshake."""
        self._record("peer_refused", address=connection.address, reason=str(refusal.reason), detail=refusal.detail)

    def connection_closed(self, connection: PeerConnection, error: Exception | None) -> None:
        """Forget the link."""
        link = cast(Link, connection)
        self.connections.pop(link, None)
        self._take_name(link)
