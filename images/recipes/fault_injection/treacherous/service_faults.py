"""Injects faults into the service by wrapping its `ServiceAdapter`."""

import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, cast

from exec_wrapper.service_adapter import (
    ConcurrentReader,
    Outcome,
    RequestContext,
    Selective,
    SequencedUpdate,
    ServiceAdapter,
)

from .orders import FaultKind, FaultOrder, encode_order, find_orders
from .treachery import FaultInjector

CRASH_EXIT_CODE = 86
_STATE_KINDS = (FaultKind.WRONG_PART, FaultKind.SHORT_STATE, FaultKind.ENDLESS_STATE)
_REQUEST_KINDS = (
    *(FaultKind.WRONG_REPLY, FaultKind.HANG, FaultKind.SLOW, FaultKind.SLOWER, FaultKind.CRASH),
    *(FaultKind.FLOOD, FaultKind.GARBAGE, FaultKind.EQUIVOCATION),
)
"""The kinds for which a request that changes nothing is an occasion."""

_logger = logging.getLogger("treacherous")


class OrderFile:
    """The file in which a domain stores its fault commands, one per line, so that they survive a restart.

    Occasions are not stored, so their counts restart with each process.
    """

    def __init__(self, path: Path | None) -> None:
        """`path` need not exist yet. With `None`, the commands are lost when the process exits."""
        self._path = path

    def read(self) -> bytes:
        """Return the stored commands in their text form."""
        if self._path is None or not self._path.exists():
            return b""
        return self._path.read_bytes()

    def append(self, order: FaultOrder) -> None:
        """Append a command and sync the file."""
        if self._path is None:
            return
        with self._path.open("ab") as file:
            file.write(encode_order(order) + b"\n")
            file.flush()
            os.fsync(file.fileno())


class FaultyAdapter:
    """Delegates to the real adapter, and alters its behavior as the fault commands specify.

    A command takes effect after the request that carries it, so all domains return the same reply to that request.
    """

    def __init__(self, honest: ServiceAdapter, treachery: FaultInjector, orders: OrderFile) -> None:
        """Wrap `honest`, and load the fault commands that an earlier process of this domain stored."""
        self._honest = honest
        self._injector = treachery
        self._orders = orders
        treachery.take_orders(orders.read())

    def __getattr__(self, name: str) -> Any:
        """Delegate every other attribute to the real adapter."""
        return getattr(self._honest, name)

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        """Execute the request, then inject the faults that are due."""
        return self._run(self._honest.execute, request, context)

    def try_request(self, request: bytes, context: RequestContext) -> Outcome:
        """Try the request, with the same faults as `execute`."""
        return self._run(cast(Selective, self._honest).try_request, request, context)

    def _run(self, run: Callable[[bytes, RequestContext], Outcome], request: bytes, context: RequestContext) -> Outcome:
        begin_s = time.monotonic()
        self._crash_or_hang()
        outcome = self._changed(run(request, context))
        self._delay(begin_s)
        self._injector.stage(context.sequence, FaultKind.GARBAGE, FaultKind.EQUIVOCATION, FaultKind.FLOOD)
        self._take_orders(request)
        return outcome

    def read(self, lane: int, request: bytes, context: RequestContext) -> bytes | None:
        """Decline a read if it carries a fault command or one could act on it, so that `execute` injects the faults."""
        if self._injector.will_act(*_REQUEST_KINDS) or find_orders(request):
            return None
        return cast(ConcurrentReader, self._honest).read(lane, request, context)

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        """Apply the batch, unless a `FALSE_APPLIED` fault is due, and inject the other faults that are due."""
        begin_s = time.monotonic()
        self._crash_or_hang()
        is_false = bool(updates) and self._injector.due(FaultKind.FALSE_APPLIED) is not None
        self._honest.apply_updates([] if is_false else updates, up_to)
        self._delay(begin_s)
        self._injector.stage(up_to, FaultKind.GARBAGE, FaultKind.FLOOD)
        for update in updates:
            self._take_orders(update.update)

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        """Return the real snapshot, altered by any snapshot faults."""
        parts = self._honest.take_state(point, state_format, part_bytes_max)
        return changed_parts(parts, self._injector) if self._injector.is_armed(*_STATE_KINDS) else parts

    def _take_orders(self, data: bytes) -> None:
        for order in self._injector.take_orders(data):
            _logger.warning("received a fault command: %s", order)
            self._orders.append(order)

    def _crash_or_hang(self) -> None:
        if self._injector.due(FaultKind.CRASH) is not None:
            os._exit(CRASH_EXIT_CODE)
        if self._injector.due(FaultKind.HANG) is not None:
            _logger.warning("the wrapper hangs because of a fault command")
            threading.Event().wait()

    def _delay(self, begin_s: float) -> None:
        slow, slower = self._injector.due(FaultKind.SLOW), self._injector.due(FaultKind.SLOWER)
        if slow is not None:
            time.sleep(max(slow.amount, 0) / 1000)
        if slower is not None:
            time.sleep(max(slower.amount - 1, 0) * (time.monotonic() - begin_s))

    def _changed(self, outcome: Outcome) -> Outcome:
        due = self._injector.due
        if outcome.reply and due(FaultKind.WRONG_REPLY) is not None:
            outcome = outcome._replace(reply=with_flipped_bit(outcome.reply))
        if outcome.update:
            is_wrong, is_hidden = due(FaultKind.WRONG_UPDATE), due(FaultKind.HIDDEN_UPDATE)
            if is_wrong is not None:
                outcome = outcome._replace(update=with_flipped_bit(outcome.update))
            if is_hidden is not None:
                outcome = outcome._replace(update=b"")
        return outcome


def changed_parts(parts: Iterator[bytes], treachery: FaultInjector) -> Iterator[bytes]:
    """Yield the parts of a snapshot, altered by the fault commands. Closes `parts`."""
    part = b""
    try:
        for part in parts:
            if treachery.due(FaultKind.WRONG_PART) is not None:
                part = with_flipped_bit(part)
            if treachery.due(FaultKind.SHORT_STATE) is not None:
                yield part[: len(part) // 2]
                return
            yield part
        while treachery.due(FaultKind.ENDLESS_STATE) is not None:
            yield part
    finally:
        close: Callable[[], None] = getattr(parts, "close", lambda: None)
        close()


def with_flipped_bit(data: bytes) -> bytes:
    """Return `data` with one bit of its middle byte flipped, or one zero byte if `data` is empty."""
    middle = len(data) // 2
    return data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :] if data else b"\0"
