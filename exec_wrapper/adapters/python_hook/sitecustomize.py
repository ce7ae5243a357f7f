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
_PAGE = os.environ.get("SPARE_SHIM_PAGE", os.devnull)
_accept = socket.socket.accept
_generation = b""


def _is_new_request() -> bool:
    """A later connection, such as the barrier probe, must not reseed: a thread may be drawing numbers just then."""
    global _generation  # noqa: PLW0603 - one for the process
    with open(_PAGE, "rb", buffering=0) as page:
        known, _generation = _generation, page.read(8)
    return known != _generation


def _accept_and_reseed(listener: socket.socket) -> Any:
    connection = _accept(listener)
    if not _is_new_request():
        return connection
    random.seed(os.urandom(_SEED_BYTES))
    if "tempfile" in sys.modules:
        sys.modules["tempfile"]._name_sequence = None  # type: ignore[attr-defined]
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed(list(os.urandom(_SEED_BYTES + 1)))
    return connection


socket.socket.accept = _accept_and_reseed  # type: ignore[method-assign,assignment]
