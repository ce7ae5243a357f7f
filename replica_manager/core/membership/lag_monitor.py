"""Evicts a lagging server, so that the data that the others keep for it stays bounded. Pure.

Votes, requests and values are dropped once they are stable on every live server. A silent server is soon removed from
the cell. But if a server's agreement stage answers while its stable prefix does not advance, the others would keep
everything until they run out of memory. Such a server is evicted as if it had crashed, and rejoins.

In: the amount of data that this server keeps, and each live server's `Progress` entries.
Out: servers to evict.
Never: evicts a server if the rest could not answer without it, or if a wrong reply could then become stable. In that
       case the servers refuse new requests at twice the limit (`core.admission.gate`).

See docs/internals/rules.md, L12: keep what a lagging server needs, and S2: one more vote after an unfenced departure.
"""

from dataclasses import dataclass

from replica_manager.core.cell.copies import copies
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.request_log import RequestLog
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput


@dataclass(frozen=True, slots=True)
class LagSettings:
    """How far a live server may lag."""

    requests_max: int = 20_000
    """Limit on the requests that are kept, with their values, because they are not stable on every live server."""
    bytes_max: int = 512 * 1024 * 1024
    """Limit on the size of those requests and values."""
    timeout_ms: int = 10_000
    """Beyond either limit, a server is lagging if it has not reached what was stable here this long ago."""


class LagMonitor:
    """Monitors how far the other live servers lag behind this one."""

    def __init__(self, server: int, settings: LagSettings, cell: CellState, requests: RequestLog) -> None:
        """Start with no lagging server."""
        self._server = server
        self._settings = settings
        self._cell = cell
        self._requests = requests
        self._mark = 0
        """A sequence number that was stable here at `_mark_ms`; 0: none yet."""
        self._mark_ms = 0

    def on_timer(self, now_ms: int, stable_request: int, output: CoreOutput) -> None:
        """Check for a lagging server. Called only while this server is serving.

        `stable_request` is the newest request in the local stable prefix. A server that keeps up reports it soon.
        """
        if now_ms - self._mark_ms < self._settings.timeout_ms:
            return
        reached, self._mark, self._mark_ms = self._mark, stable_request, now_ms
        if not self._is_too_much:
            return
        behind = [server for server in self._others if self._cell.members[server].stable < reached]
        # Evict one server at a time, so that all servers see the effect of a departure before the next one.
        if behind and self._server == min({self._server, *self._others}.difference(behind)):
            self._evict(min(behind, key=lambda server: self._cell.members[server].stable), output)

    @property
    def _is_too_much(self) -> bool:
        requests, settings = self._requests, self._settings
        return requests.kept_count > settings.requests_max or requests.kept_bytes > settings.bytes_max

    @property
    def _others(self) -> list[int]:
        return [server for server in self._cell.live_servers if server != self._server]

    def _evict(self, server: int, output: CoreOutput) -> None:
        objection = self._objection(server)
        data = {
            "lagging": server,
            "stable": self._cell.members[server].stable,
            "kept_requests": self._requests.kept_count,
            "kept_bytes": self._requests.kept_bytes,
            "objection": objection,
        }
        output.events.append(NamedEvent("server_lags", data))
        if not objection:
            output.departures.append(server)

    def _objection(self, server: int) -> str:
        """Return why the cell cannot continue without `server`; an empty string if it can."""
        cell = self._cell
        if any(not member.is_live and not member.is_fenced for member in cell.members.values()):
            # An evicted server is not fenced and has used up no fault, yet `f'` drops. The extra vote in `T` makes up
            # for one such server. With two, the faulty domains that remain could reach `T`.
            return "another server has left without being fenced"
        if cell.restarting is not None:
            return "the cell is restarting"
        threshold = cell.mode.threshold(cell.f_prime - 1, has_unfenced_departure=True)
        able = cell.table.count_distinct(one for one in copies(cell) if one.server != server and not one.suspicion)
        if able < threshold:
            return f"only {able} of the {threshold} domains needed for a vote would remain"
        return ""
