"""Resends votes and stable digests to a lagging peer.

Messages are lost when a connection fails or a queue is full. Without resending, every lost vote would cause a stall.

See docs/internals/rules.md, L12: keep what a lagging server needs.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.request_log import RequestLog
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.peer_messages import StableNotice, Votes

RESENT_MAX = 512
"""Maximum number of requests that one resend covers; later resends continue from the peer's new prefix."""


@dataclass(slots=True)
class _Peer:
    stable: int = 0
    advanced_at_ms: int = 0


class CatchUp:
    """Monitors the stable prefix of every peer."""

    def __init__(self, timeout_ms: int, *, is_helping: bool = True) -> None:
        """Start with no known peer.

        Args:
            timeout_ms: resend to a peer whose stable prefix has not advanced for this long.
            is_helping: whether to resend at all; False in a mode where each server uses only its own domain's result.
        """
        self._timeout_ms = timeout_ms
        self._is_helping = is_helping
        self._peers: dict[int, _Peer] = {}

    def on_position(self, server: int, stable: int, now_ms: int) -> None:
        """Record the stable prefix that a peer has reported."""
        peer = self._peers.get(server)
        if peer is None:
            peer = self._peers[server] = _Peer(advanced_at_ms=now_ms)
        if stable > peer.stable:
            peer.stable = stable
            peer.advanced_at_ms = now_ms

    def stable_of(self, server: int) -> int:
        """Return the last known stable prefix of a peer."""
        peer = self._peers.get(server)
        return 0 if peer is None else peer.stable

    def forget(self, server: int) -> None:
        """Forget a learner that has disconnected."""
        self._peers.pop(server, None)

    def forget_peers_except(self, live_servers: Iterable[int]) -> None:
        """Forget the peers that are no longer members of the cell."""
        live = set(live_servers)
        self._peers = {server: peer for server, peer in self._peers.items() if server in live}

    def on_timer(
        self,
        now_ms: int,
        requests: RequestLog,
        buffer: UpdateBuffer,
        feeds: Mapping[DomainId, Feed],
        output: CoreOutput,
    ) -> None:
        """Resend to each peer whose stable prefix is behind the log and has not advanced within the timeout."""
        for server, peer in self._peers.items():
            if peer.stable >= requests.last:
                peer.advanced_at_ms = now_ms  # the peer is up to date, so the timeout starts with the next entry
            elif now_ms - peer.advanced_at_ms >= self._timeout_ms:
                peer.advanced_at_ms = now_ms
                self.resend(server, requests, feeds, output)

    def resend(self, server: int, requests: RequestLog, feeds: Mapping[DomainId, Feed], output: CoreOutput) -> None:
        """Send the stable digests and the local domains' votes above the peer's stable prefix."""
        if not self._is_helping:
            return
        stable: list[tuple[int, bytes]] = []
        votes: dict[DomainId, list[tuple[int, bytes]]] = {}
        for count, record in enumerate(requests.records(self.stable_of(server) + 1)):
            if count >= RESENT_MAX:
                break
            # Never announce a skip as stable: a peer that has not delivered it would send it to a client as a reply.
            if record.stable_digest is not None and not record.is_skipped:
                stable.append((record.sequence, record.stable_digest))
            for domain in feeds:
                digest = record.votes.get(domain)
                if digest is not None:
                    votes.setdefault(domain, []).append((record.sequence, digest))
        if stable:
            output.sends.append((server, StableNotice([s for s, _ in stable], b"".join(d for _, d in stable))))
        for domain, own in votes.items():
            output.sends.append((server, Votes(domain, [s for s, _ in own], b"".join(d for _, d in own))))
