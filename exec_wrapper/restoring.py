"""The guest's part in saving a virtual machine and in restoring domains from it.

Source: random(4); docs/internals/design/saved-machines.md.
"""

import fcntl
import logging
import os
import select
import socket
import struct
import sys
import time
from collections.abc import Callable

from exec_wrapper.protocol.identity import IDENTITY, READY, RENEWED, SEED_BYTES, UNNAMED

_RNDADDENTROPY = 0x40085203
_RNDRESEEDCRNG = 0x5207
_POLL_S = 0.005

_hooks: list[Callable[[], object]] = []


def after_restore(hook: Callable[[], object]) -> None:
    """Have `hook` called in each restored domain before its first request, for example to seed a random generator."""
    _hooks.append(hook)


def is_unnamed() -> bool:
    """Return whether this machine was booted to be saved, and has not become a domain yet."""
    return socket.gethostname() == UNNAMED


def become_domain(port: int) -> None:
    """Let the server save this machine. Returns in each restored copy, when its replica manager has connected."""
    os.sync()  # Otherwise every copy would write the same pages.
    os.write(port, READY)
    message = b""
    while len(message) < IDENTITY.size:
        _wait_for_input(port)
        message += os.read(port, IDENTITY.size - len(message))
    name, time_ns, seed = IDENTITY.unpack(message)
    time.clock_settime_ns(time.CLOCK_REALTIME, time_ns)
    _reseed(seed)
    socket.sethostname(name)
    os.environ["SPARE_DOMAIN"] = name.decode()
    os.write(port, RENEWED)
    logging.getLogger("exec_wrapper").info("%s was restored from a saved machine", name.decode())
    for hook in _hooks:
        hook()
    _wait_for_input(port)


def _wait_for_input(port: int) -> None:
    poller = select.poll()
    poller.register(port, select.POLLIN)
    while not poller.poll()[0][1] & select.POLLIN:
        time.sleep(_POLL_S)  # A port without a peer reports a hang-up at once.


def _reseed(seed: bytes) -> None:
    with open("/dev/urandom", "wb") as device:
        fcntl.ioctl(device, _RNDADDENTROPY, struct.pack("ii", 8 * len(seed), len(seed)) + seed)
        # New entropy alone reaches the kernel's generator only with its next reseed, up to a minute later.
        fcntl.ioctl(device, _RNDRESEEDCRNG)
    if "random" in sys.modules:
        sys.modules["random"].seed()
    if "ssl" in sys.modules:
        sys.modules["ssl"].RAND_add(os.urandom(SEED_BYTES), SEED_BYTES)
