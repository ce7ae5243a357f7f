"""A cell of any mode as a measured system."""

from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from benchmarks.evaluation.matrix import SystemKey
from benchmarks.evaluation.meter import Component
from benchmarks.evaluation.samples import Refresh
from benchmarks.evaluation.system import Bytes
from benchmarks.harness.cell import MeasuredCell
from benchmarks.harness.usage import Traffic, traffic_beside
from replica_manager.lab.cell import wait_until
from replica_manager.lab.network.topology import PRIVATE, PUBLIC
from replica_manager.protocol.addresses import Address
from replica_manager.records.processes import ProcessRecord

ResultT = TypeVar("ResultT")
READY_TIMEOUT_S = 600.0
"""Allows for replacing a domain that was suspected under load, which can take six minutes with the small data set."""
_CARD_SUFFIX = "-card"


class CellSystem:
    """A cell of any mode. Implements `System`."""

    def __init__(self, key: SystemKey, cell: MeasuredCell) -> None:
        """Wrap a running cell."""
        self.key = key
        self._cell = cell

    @property
    def cell(self) -> MeasuredCell:
        """The underlying cell, for operations that `System` does not offer."""
        return self._cell

    @property
    def addresses(self) -> list[Address]:
        """See `System`."""
        return self._cell.client_addresses

    def among_clients(self, action: Callable[[], ResultT]) -> ResultT:
        """See `System`."""
        return self._cell.among_clients(action)

    def components(self) -> list[Component]:
        """See `System`."""
        found = [_member(record) for record in self._cell.records()]
        for name, row in sorted(self._cell.rows().items()):
            # A domain without a process has just exited or is about to boot.
            with suppress(LookupError):
                if row["role"] != "retired":
                    pid = self._cell.domain_process(name).pid
                    found.append(Component(name, row["role"], row["server"], pid, is_family=True))
        return found

    def carried(self) -> Bytes:
        """See `System`. Loopback counters mix all traffic, so on loopback this returns the managers' own counters."""
        if self._cell.config.cell.network == "loopback":
            sent = {f"manager {s['server']}": int(s["counters"]["peer_bytes_sent"]) for s in self._cell.statuses()}
            return Bytes(None, sent)
        public: dict[str, int] = {}
        private: dict[str, int] = {}
        for record in self._cell.records():
            name = _member(record).name
            cards = {card.removesuffix(_CARD_SUFFIX): both for card, both in _cards(record).items()}
            if PRIVATE in cards:
                private[name] = cards[PRIVATE].sent
            if PUBLIC in cards:
                public[name] = cards[PUBLIC].sent + cards[PUBLIC].received
        return Bytes(public, private)

    def refreshes(self, since_us: int) -> list[Refresh]:
        """See `System`."""
        found = ((s["server"], s.get("last_refresh")) for s in self._cell.statuses())
        return [
            Refresh(server, last["updates"], round(last["duration_ms"], 3))
            for server, last in found
            if last is not None and last["duration_ms"] is not None and last["at_us"] >= since_us
        ]

    def is_done(self) -> bool:
        """See `System`."""
        return self._cell.is_done()

    def wait_until_ready(self) -> None:
        """See `System`."""
        wait_until(self._cell.is_whole, f"{self.key.key} serves with all its domains", READY_TIMEOUT_S)


def _member(record: ProcessRecord) -> Component:
    role = "manager" if record.kind == "server" else record.kind
    server = record.member if record.kind == "server" else -1
    return Component(f"{role} {record.member}", role, server, record.identity.pid, is_family=False)


def _cards(record: ProcessRecord) -> dict[str, Traffic]:
    """Return the counters of the veth interfaces into a member's namespace. Bridges would count the bytes twice."""
    found = traffic_beside(record.identity.pid)
    wanted = (PUBLIC, PRIVATE) if record.kind == "witness" else (PUBLIC + _CARD_SUFFIX, PRIVATE + _CARD_SUFFIX)
    return {name: both for name, both in found.items() if name in wanted}
