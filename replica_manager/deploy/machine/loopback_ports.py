"""Allocates ports on 127.0.0.1 for cells that run at the same time."""

import errno
import fcntl
import functools
import os
import random
import socket
import tempfile
from pathlib import Path

LOWEST = 10_000
HIGHEST = 65_535
PORTS_MIN = 32
"""Enough for one cell."""
ATTEMPTS_MAX = 10_000
_RANGE_FILE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_handed_out: set[int] = set()


def free_port() -> int:
    """Return an unused port, and reserve it until this process exits.

    The reservation keeps this user's other processes from allocating the port before it is opened.
    """
    candidates = _candidates()
    for _ in range(ATTEMPTS_MAX):
        # A test may have seeded the global generator, and parallel tests would then draw the same ports.
        port = random.SystemRandom().choice(candidates)
        if port not in _handed_out and _reserve(port) and _is_free(port):
            _handed_out.add(port)
            return port
    raise OSError(errno.EADDRNOTAVAIL, "no port on 127.0.0.1 can be opened; check that the loopback device is up")


def _candidates() -> range:
    """Return the ports to choose from. They are outside the ephemeral range, unless that range leaves too few.

    An outgoing connection, even one to a killed server itself, could take an ephemeral port while the server restarts.
    """
    first_outgoing, last_outgoing = map(int, _RANGE_FILE.read_text().split())
    for ports in (range(LOWEST, first_outgoing), range(last_outgoing + 1, HIGHEST + 1)):
        if len(ports) >= PORTS_MIN:
            return ports
    return range(LOWEST, HIGHEST + 1)


def _reserve(port: int) -> bool:
    """Try to reserve `port` by locking the byte at that offset in a shared file.

    The kernel releases the lock when the process exits.
    """
    reservations = _reservations()  # an error here would recur for every port
    try:
        fcntl.lockf(reservations, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
    except BlockingIOError, PermissionError:
        return False
    return True


@functools.cache
def _reservations() -> int:
    path = Path(tempfile.gettempdir()) / f"spare-ports-{os.getuid()}"
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)


def _is_free(port: int) -> bool:
    try:
        with socket.create_server(("127.0.0.1", port)):
            return True
    except OSError:
        return False
