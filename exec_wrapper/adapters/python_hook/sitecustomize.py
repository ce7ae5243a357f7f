"""Reseeds Python's generators for every request.  The adapter puts this directory on the service's `PYTHONPATH`.

A generator that was seeded when the process started differs between replicas.  When a worker has accepted a
connection, the shim serves `os.urandom` from the request's stream.
"""

import os
import random
import socket
import sys
from typing import Any

_SEED_BYTES = 37
"""An unusual length: the shim has one stream per length, so no other draw shifts this one."""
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
