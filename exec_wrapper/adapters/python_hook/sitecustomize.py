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
    page = os.open(_PAGE, os.O_RDONLY)  # A file object would ask for the status, which is slow under the shim.
    try:
        known, _generation = _generation, os.read(page, 8)
    finally:
        os.close(page)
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


class _CeleryFinder:
    """Makes Celery's messages independent of the sending process. It finds no module, but sees Celery being loaded."""

    @staticmethod
    def find_spec(name: str, *_: Any) -> None:
        if name == "celery.app.base":
            # Each message has a reply address, which Celery derives from a memory address and a network address.
            __import__("kombu.common").common.oid_from = lambda *_, **__: "spare"
            # A process declares a queue only once, even if the request that has declared it is undone.
            __import__("kombu.entity").entity.Queue.can_cache_declaration = False


socket.socket.accept = _accept_and_reseed  # type: ignore[method-assign,assignment]
sys.meta_path.insert(0, _CeleryFinder)
