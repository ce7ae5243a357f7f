"""A live server that stands still: what the others keep for it is bounded.  Pure.

Votes, requests and values are dropped when every live server has them stable.  Who is silent leaves the cell soon; but
a server whose agreement stage answers, and whose stable prefix does not advance, would have the others keep everything
until their memory is full.  It is given up like one that crashed, and comes back with agreed state.

In:     what this server keeps, and what each live one reported in `Progress`.
Out:    servers that are to leave.
Never:  gives up a server without which the rest could not answer, or whose departure could make a wrong answer
        stable: then the others take no requests at twice the bound (`intake/gate.py`).
Source: design 8.1 ("a server more than `max_lag` behind is declared crashed"; `L12`, `S2` of its list of traps).
"""

from dataclasses import dataclass

from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.request_log import RequestLog
from replica_manager.core.output import CoreOutput, NamedEvent
from replica_manager.protocol.roles import Role


@dataclass(frozen=True, slots=True)
class LagSettings:
    """How far a live server may be behind."""

    requests_max: int = 20_000
    """Requests with their values that are kept because not every live server has them stable."""
    bytes_max: int = 512 * 1024 * 1024
    """Bytes of these."""
    patience_ms: int = 10_000
    """Beyond either bound, a server that has not reached yet what was stable here so long ago is too far behind."""


class LagMonitor:
    """Watches the other servers of one cell."""

    def __init__(self, server: int, settings: LagSettings, cell: CellState, requests: RequestLog) -> None:
        """Nobody is behind."""
        self._server = server
        self._settings = settings
        self._cell = cell
        self._requests = requests
        self._mark = 0
        """A number that was stable here at `_mark_ms`; 0: none yet."""
        self._mark_ms = 0

    def on_timer(self, now_ms: int, stable_request: int, output: CoreOutput) -> None:
        """A tick of a server that serves.

        `stable_request`: the newest request of the stable prefix, which every server that keeps up reports soon.
        """
        if now_ms - self._mark_ms < self._settings.patience_ms:
            return
        reached, self._mark, self._mark_ms = self._mark, stable_request, now_ms
        if not self._is_too_much:
            return
        behind = [server for server in self._others if self._cell.members[server].stable < reached]
        # One at a time: what follows from a departure is seen by all before the next one.
        if behind and self._server == min({self._server, *self._others}.difference(behind)):
            self._give_up(min(behind, key=lambda server: self._cell.members[server].stable), output)

    @property
    def _is_too_much(self) -> bool:
        requests, settings = self._requests, self._settings
        return requests.kept_count > settings.requests_max or requests.kept_bytes > settings.bytes_max

    @property
    def _others(self) -> list[int]:
        return [server for server in self._cell.live_servers if server != self._server]

    def _give_up(self, server: int, output: CoreOutput) -> None:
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
        """Return why the cell cannot go on without it; empty if it can."""
        cell = self._cell
        if any(not member.is_live and not member.is_fenced for member in cell.members.values()):
            # Two that are in truth alive are more than the higher threshold makes up for (`S2`).
            return "another server has left without being fenced"
        if cell.restarting is not None:
            return "the cell restarts"
        threshold = cell.mode.threshold(cell.f_prime - 1, has_unfenced_departure=True)
        able = [
            record
            for record in (*cell.domains_in(Role.ACTIVE), *cell.domains_in(Role.PASSIVE))
            if record.server != server and not record.suspicion
        ]
        if len(able) < threshold:
            return f"only {len(able)} of {threshold} domains would be there to vote"
        return ""
