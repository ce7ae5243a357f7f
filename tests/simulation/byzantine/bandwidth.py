"""Links with a bandwidth, and the number of times that large requests cross them."""

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import msgspec

from agreement.pbft.messages import Decided, Fetched, Forward, PrePrepare, Request
from replica_manager.byzantine.client_messages import Submit
from tests.simulation.cell.rules import require

if TYPE_CHECKING:
    from tests.simulation.byzantine.cell import Cell

QUEUE_US_MAX = 5_000_000
"""A packet is dropped while this much waits for its link."""


class Bandwidth:
    """Each direction of a link carries one packet after the other."""

    def __init__(self, cell: Cell) -> None:
        self._cell = cell
        self._free_us: dict[tuple[str, str], int] = {}
        self.copied_bytes: Counter[str] = Counter()
        """The bytes of clients' requests that were sent, by the kind of message."""

    def send(self, sender: Any, address: str, messages: list[Any]) -> None:
        """Pass a packet to the network once its last byte has left. It is lost if its sender stops before."""
        cell, link = self._cell, (sender.address, address)
        wait_us = max(self._free_us.get(link, 0) - cell.world.now_us, 0)
        if wait_us > QUEUE_US_MAX:
            return
        for message in messages:
            for request in _requests_in(message):
                self.copied_bytes[type(message).__name__] += request.size if request.command is None else 0
        wait_us += len(msgspec.msgpack.encode(messages)) * 1000 // cell.options.bytes_per_ms
        self._free_us[link] = cell.world.now_us + wait_us
        after = sender.later if sender.address in cell.servers else cell.world.after
        after(wait_us, lambda: cell.network.send(*link, messages))

    def check(self) -> None:
        """Without faults, each server gets a request about once. Small ones are repeated more freely."""
        cell, options = self._cell, self._cell.options
        is_calm = not (options.faults or options.adversary or options.loss or options.spike)
        if is_calm and options.has_large_requests:
            cell.note("large requests in a calm cell")
            needed = len(options.weights) * sum([len(one.payload) for one in cell.order.operations])
            copied = self.copied_bytes
            require(copied.total() <= 1.5 * needed, "each server gets a large request once", f"{needed}: {copied}")


def _requests_in(message: Any) -> Iterator[Request]:
    if isinstance(message, Submit | Forward):
        yield message.request
    elif isinstance(message, PrePrepare | Decided | Fetched) and message.batch is not None:
        yield from message.batch.requests
    for decided in message.decisions if isinstance(message, Fetched) else ():
        yield from decided.batch.requests
