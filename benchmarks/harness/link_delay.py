"""Delays the packets between the servers of a one-machine cell that has network namespaces.

Many kernels lack netem, so a thread holds the packets back. It sits between each server's cable and the switch:

    s0-private ── bridge s0-delay ── TAP s0-near ·· thread ·· TAP s0-far ── bridge private
"""

import fcntl
import os
import select
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Final

from replica_manager.config.address_plan import namespace_name
from replica_manager.deploy.machine.cell import LocalCell
from replica_manager.deploy.machine.network.bridges import Links, links
from replica_manager.deploy.machine.network.namespaces import call_in
from replica_manager.deploy.machine.network.topology import PRIVATE

_TUNSETIFF, _IFF_TAP, _IFF_NO_PI = 0x400454CA, 0x0002, 0x1000
_FRAME_BYTES_MAX: Final = 1 << 16
_POLL_S: Final = 0.1


@contextmanager
def delayed_links(cell: LocalCell, delay_ms: float) -> Iterator[None]:
    """Add `delay_ms` in each direction between any two servers, and half of it between a server and a witness."""
    switch, places = namespace_name(cell.config.cell.name, "switch"), [f"s{server}" for server in cell.servers]
    other_ends: dict[int, int] = {}
    is_over = threading.Event()
    carrier = threading.Thread(target=_carry, args=(other_ends, delay_ms / 2000, is_over))

    def divert() -> None:
        with links() as devices:
            for place in places:
                devices.ensure_bridge(f"{place}-delay")
                near = _open_tap(taps, devices, f"{place}-near", f"{place}-delay")
                far = _open_tap(taps, devices, f"{place}-far", PRIVATE)
                other_ends.update({near: far, far: near})
                devices.attach(f"{place}-{PRIVATE}", f"{place}-delay")

    def restore() -> None:
        with links() as devices:
            for place in places:
                devices.attach(f"{place}-{PRIVATE}", PRIVATE)
                devices.remove(f"{place}-delay")

    with ExitStack() as taps:
        taps.callback(call_in, switch, restore)
        call_in(switch, divert)
        carrier.start()
        try:
            yield
        finally:
            is_over.set()
            carrier.join()


def _open_tap(stack: ExitStack, devices: Links, name: str, bridge: str) -> int:
    """Return the descriptor of a new TAP device on `bridge`. The device lasts as long as `stack`."""
    stack.callback(os.close, tap := os.open("/dev/net/tun", os.O_RDWR))
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TAP | _IFF_NO_PI))
    devices.attach(name, bridge)
    return tap


def _carry(other_ends: Mapping[int, int], delay_s: float, is_over: threading.Event) -> None:
    held: deque[tuple[float, int, bytes]] = deque()
    while not is_over.is_set():
        wait_s = max(held[0][0] - time.monotonic(), 0) if held else _POLL_S
        for tap in select.select(other_ends, [], [], wait_s)[0]:
            held.append((time.monotonic() + delay_s, other_ends[tap], os.read(tap, _FRAME_BYTES_MAX)))
        while held and held[0][0] <= time.monotonic():
            os.write(*held.popleft()[1:])
