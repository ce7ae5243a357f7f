"""Ports of 127.0.0.1 for cells that run beside others."""

import fcntl
import functools
import os
import random
import socket
import tempfile
from pathlib import Path

LOWEST = 10_000
_RANGE_FILE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_handed_out: set[int] = set()


def free_port() -> int:
    """Return a port that nobody listens on, that nobody else was given here, and that no connection gets by chance.

    A port of the range for outgoing connections may be another one's when a killed server wants it again; it may even
    be taken by who tries to reach the dead server. And seconds may pass until a port that was given out is opened, or a
    killed server opens it again: until this process ends, no other one of the same user is given it.
    """
    first_outgoing = int(_RANGE_FILE.read_text().split()[0])
    while True:
        # Not the process's generator, which a test may have seeded: others draw at the same time.
        port = random.SystemRandom().randrange(LOWEST, first_outgoing)
        if port not in _handed_out and _reserve(port) and _is_free(port):
            _handed_out.add(port)
            return port


def _reserve(port: int) -> bool:
    """Try to make `port` this process's own: the byte of that number is locked in a file that all share.

    The kernel takes a lock back when its process ends, however it ends.
    """
    try:
        fcntl.lockf(_reservations(), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
    except (BlockingIOError, PermissionError):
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
