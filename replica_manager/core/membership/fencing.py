"""Decides when a server fences a silent peer, in a cell without witnesses. Pure.

Without witnesses, a crashed server cannot be told from one that is cut off and still running. If both sides continued
alone, the cell would have two histories. A silent server therefore blocks the cell until the fencing command has
confirmed that it is stopped. Two rules keep fencing itself safe:

1. Only a serving member fences. A server that has just started may have been fenced itself. If it fenced the survivor
   and continued from its old log, acknowledged requests would be lost.
2. Servers that suspect each other act in order of their ids: the lowest at once, each further one a delay later. Two
   servers that powered each other off at the same moment would leave none.

See docs/internals/rules.md, S5: only a serving server fences.
"""

from collections.abc import Sequence
from dataclasses import dataclass

RETRY_MS_MIN, RETRY_MS_MAX = 2_000, 60_000
"""Bounds of the backoff after a failed fencing attempt."""
STANDSTILL_MS = 1_000
"""A gap this long between two checks means that this process was paused and could not receive messages."""


@dataclass(slots=True)
class Suspicion:
    """The fencing state of one silent server."""

    server: int
    since_ms: int
    """When it was first suspected."""
    renewed_ms: int
    """When the agreement stage last reported it; the report is repeated while the server is silent."""
    failures: int = 0
    """Number of failed attempts to fence it."""
    last_failure: str = ""
    is_running: bool = False
    """Whether an attempt is in progress."""
    is_fenced: bool = False
    """Whether it is confirmed to be stopped, so that its removal is proposed."""
    not_before_ms: int = 0
    doubted_ms: int = 0
    """It is fenced only if reported again since this time: it may have answered during a pause or a failed attempt."""


class Fencing:
    """Tracks the peers that one server suspects, and schedules their fencing."""

    def __init__(self, server: int, delay_ms: int, stale_ms: int) -> None:
        """Start with no suspicion.

        Args:
            server: this server's id.
            delay_ms: the delay before fencing, for each live server with a lower id.
            stale_ms: a suspicion expires if it is not renewed within this time.
        """
        self._server = server
        self._delay_ms = delay_ms
        self._stale_ms = stale_ms
        self._suspicions: dict[int, Suspicion] = {}
        self._looked_ms: int | None = None

    @property
    def suspicions(self) -> Sequence[Suspicion]:
        """The current suspicions."""
        return list(self._suspicions.values())

    def on_suspected(self, server: int, now_ms: int) -> None:
        """Record that the agreement stage is blocked because `server` does not answer."""
        known = self._suspicions.get(server)
        if known is None:
            self._suspicions[server] = Suspicion(server, now_ms, now_ms)
        else:
            known.renewed_ms = now_ms

    def on_leader(self) -> None:
        """Drop pending suspicions once there is a leader: without witnesses, every unfenced server has answered it."""
        for server, suspicion in list(self._suspicions.items()):
            if not (suspicion.is_running or suspicion.is_fenced):
                del self._suspicions[server]

    def take_due(self, now_ms: int, live_servers: Sequence[int], *, may_fence: bool) -> list[int]:
        """Return the servers to fence now. The caller must report each attempt to `on_result`.

        `may_fence`: whether this server is serving. One that is starting may already have been removed.
        """
        self._discount_pause(now_ms)
        self._forget(now_ms, live_servers)
        if not may_fence or self._server not in live_servers:
            return []
        wait_ms = self._delay_ms * sorted(live_servers).index(self._server)
        due = []
        for suspicion in self._suspicions.values():
            is_waiting = not (suspicion.is_running or suspicion.is_fenced)
            is_renewed = suspicion.renewed_ms >= suspicion.doubted_ms
            due_ms = max(suspicion.since_ms + wait_ms, suspicion.not_before_ms)
            if is_waiting and is_renewed and now_ms >= due_ms:
                suspicion.is_running = True
                due.append(suspicion.server)
        return due

    def _discount_pause(self, now_ms: int) -> None:
        """Do not count a pause of this process as silence: the peer's answer may be waiting to be read."""
        looked_ms, self._looked_ms = self._looked_ms, now_ms
        if looked_ms is None or now_ms - looked_ms < STANDSTILL_MS:
            return
        for suspicion in self._suspicions.values():
            suspicion.since_ms = now_ms - max(0, looked_ms - suspicion.since_ms)
            suspicion.doubted_ms = now_ms

    def _forget(self, now_ms: int, live_servers: Sequence[int]) -> None:
        for server, suspicion in list(self._suspicions.items()):
            is_stale = now_ms - suspicion.renewed_ms > self._stale_ms and not suspicion.is_fenced
            if not suspicion.is_running and (server not in live_servers or is_stale):
                del self._suspicions[server]

    def on_result(self, server: int, failure: str, now_ms: int) -> None:
        """Record the end of an attempt. An empty `failure` means that the server is confirmed to be stopped."""
        suspicion = self._suspicions[server]
        suspicion.is_running = False
        if not failure:
            suspicion.is_fenced = True
            return
        suspicion.failures += 1
        suspicion.last_failure = failure
        suspicion.doubted_ms = now_ms + 1
        suspicion.not_before_ms = now_ms + min(RETRY_MS_MAX, RETRY_MS_MIN * 2 ** (suspicion.failures - 1))
