"""Reseeds Python's random generators for every request. The adapter adds this directory to `PYTHONPATH`.

A generator that was seeded at process start differs between replicas. Once a worker has accepted a connection, the shim
serves `os.urandom` from the request's random stream, so the new seed is the same on every replica.
"""

import os
import random
import socket
import sys
from typing import Any

_SEED_BYTES = 37
"""Deliberately unusual: the shim has one stream per read length, so other reads do not shift this one."""
_accept = socket.socket.accept


def _accept_and_reseed(listener: socket.socket) -> Any:
    connection = _accept(listener)
    random.seed(os.urandom(_SEED_BYTES))
    if "tempfile" in sys.modules:
        sys.modules["tempfile"]._name_sequence = None  # type: ignore[attr-defined]
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed(list(os.urandom(_SEED_BYTES + 1)))
    return connection


socket.socket.accept = _accept_and_reseed  # type: ignore[method-assign,assignment]
