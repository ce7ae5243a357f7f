"""Reseeds Python's random generators for every request, and adapts libraries as they are imported.

A generator that was seeded at process start differs between replicas. Once a worker has accepted a connection, the shim
serves `os.urandom` from the request's random stream, so the new seed is the same on every replica. A server may accept
in native code, so the default generator also looks for a new request before each draw.
"""

import _thread
import os
import random
import select
import socket
import sys
from functools import partial, wraps
from importlib.machinery import PathFinder, SourceFileLoader
from typing import Any, Callable, Dict
from weakref import WeakValueDictionary

GET_REQUEST, SET_SYNCHRONOUS = 0x53500000, 0x53500001
call_shim = partial(os.getpriority, os.PRIO_PROCESS)
"""See shim/preload/hooks.c."""

_WATCHERS = {
    "celery.backends.redis": ("_spare_celery", "poll_for_results"),
    "celery.events.dispatcher": ("_spare_celery", "send_no_events"),
    "celery.worker.consumer": ("_spare_celery", "work_alone"),
    "concurrent.futures.interpreter": ("_spare_interpreters", "seed_jobs"),
    "kombu.transport.redis": ("_spare_celery", "require_listener"),
    "trio._core._run": ("_spare_trio", "fix_order"),
}
"""The function that gets each of these modules once it is loaded."""
_SEED_BYTES = 37
"""Deliberately unusual: the shim has one stream per read length, so other reads do not shift this one."""
_UUID_MEMORY = ("_last_timestamp", "_last_timestamp_v6", "_last_timestamp_v7")
_accept, _seed = socket.socket.accept, random.Random.seed
_default: random.Random = vars(random)["_inst"]
_lock = _thread.RLock()
_seeded_request = 0
chosen_request = 0
"""The last request in which the application has given the default generator a seed of its choice."""
_unseeded: "WeakValueDictionary[str, random.Random]" = WeakValueDictionary()
"""The generators that were created outside a request and without a seed, by a name that is equal on all replicas."""
_counts: Dict[str, int] = {}


def follow_request() -> int:
    """Return the number of the current request, or 0. Reseed if it is new."""
    request = call_shim(GET_REQUEST)
    if request and request != _seeded_request:
        with _lock:
            if request != _seeded_request:
                reseed(os.urandom(_SEED_BYTES), request)
    return request


def reseed(seed: bytes, request: int) -> None:
    """Start this interpreter's generators again, for the rest of `request`."""
    global _seeded_request
    modules = sys.modules
    _seed(_default, seed)
    for name, generator in list(_unseeded.items()) if _counts else ():
        _seed(generator, seed + os.fsencode(name))
    if "tempfile" in modules:
        vars(modules["tempfile"])["_name_sequence"] = None
    if "uuid" in modules:
        vars(modules["uuid"]).update(dict.fromkeys(_UUID_MEMORY))
    if hasattr(modules.get("numpy.random"), "seed"):
        modules["numpy.random"].seed(list(os.urandom(_SEED_BYTES + 1)))
    _seeded_request = request


def _accept_and_reseed(listener: socket.socket) -> Any:
    connection = _accept(listener)
    caller = sys._getframe(1).f_globals
    # gevent and Eventlet replace `select` with an event loop.
    if caller.get("__name__") == "gunicorn.workers.sync" and select.select.__module__ == "select":
        call_shim(SET_SYNCHRONOUS)
    follow_request()
    return connection


def _following(method: Callable[..., Any]) -> Any:
    @wraps(method)
    def call(*arguments: Any, **options: Any) -> Any:
        if call_shim(GET_REQUEST) != _seeded_request:
            follow_request()
        return method(*arguments, **options)

    return call


@wraps(_seed)
def _seed_and_register(generator: random.Random, a: Any = None, version: int = 2) -> None:
    """A generator with a seed of the application's choice must keep its sequence."""
    global chosen_request
    _unseeded.pop(vars(generator).pop("_spare_name", ""), None)
    _seed(generator, a, version)
    if a is not None and generator is _default:
        chosen_request = call_shim(GET_REQUEST)
    if a is not None or generator is _default or call_shim(GET_REQUEST):
        return
    frame = sys._getframe(1)
    while frame.f_back and frame.f_globals is vars(random):
        frame = frame.f_back
    module = str(frame.f_globals.get("__name__"))
    if module != "tempfile":
        _counts[module] = _counts.get(module, 0) + 1
        name = vars(generator)["_spare_name"] = "%s %d" % (module, _counts[module])
        _unseeded[name] = generator
        generator.__class__ = _FollowingRandom if type(generator) is random.Random else type(generator)


class _FollowingRandom(random.Random):
    """All other methods draw through these."""

    seed = _following(_seed_and_register)
    getstate = _following(random.Random.getstate)
    setstate = _following(random.Random.setstate)
    gauss = _following(random.Random.gauss)
    getrandbits = _following(random.Random.getrandbits)
    random = _following(random.Random.random)


def _adapt(name: str, module: Any) -> None:
    part, function = _WATCHERS[name]
    getattr(__import__(part), function)(module)


class _AdaptingLoader(SourceFileLoader):
    def exec_module(self, module: Any) -> None:
        super().exec_module(module)
        _adapt(self.name, module)


class _ImportWatcher:
    """Sees libraries being loaded."""

    @staticmethod
    def find_spec(name: str, path: Any = None, *_: Any, **__: Any) -> Any:
        if name.startswith("_spare_"):  # The application may have replaced its search path.
            return PathFinder.find_spec(name, [os.path.dirname(__file__)])
        spec = PathFinder.find_spec(name, path) if name in _WATCHERS else None
        if spec and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _AdaptingLoader(name, spec.loader.path)
            return spec
        if name == "celery.app.base":
            # Each message has a reply address, which Celery derives from a memory address and a network address.
            __import__("kombu.common").common.oid_from = lambda *_, **__: "spare"
            # A process declares a queue only once, even if the request that has declared it is undone.
            __import__("kombu.entity").entity.Queue.can_cache_declaration = False
        return None


def install() -> None:
    """Change the standard library, unless the process runs without the shim."""
    global _seeded_request
    try:
        _seeded_request = call_shim(GET_REQUEST)
    except ProcessLookupError:
        return
    _default.__class__ = _FollowingRandom
    vars(random).update({name: getattr(_default, name) for name in random.__all__ if name in vars(_FollowingRandom)})
    random.Random.seed = _seed_and_register  # type: ignore[method-assign,assignment]
    socket.socket.accept = _accept_and_reseed  # type: ignore[method-assign,assignment]
    os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release)
    sys.meta_path.insert(0, _ImportWatcher)
    for name in _WATCHERS.keys() & sys.modules.keys():
        _adapt(name, sys.modules[name])
