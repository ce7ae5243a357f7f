"""Lets Celery work in a replaceable server, which cannot subscribe, and with a `[[worker]]`, which hears no broadcast.

Each change selects what Celery does with a server that lacks publish and subscribe. Only remote control uses them.
"""

import os
from typing import Any

_POLLING = ("add_pending_result", "remove_pending_result", "wait_for_pending", "wait_for", "iter_native", "is_async")
_UNHEARD = "in a SPARE cell, a [[worker]] hears no broadcast; run every Celery worker as a [[daemon]] instead"


def poll_for_results(module: Any) -> None:
    """Adapt `celery.backends.redis`."""
    backend, polling = module.RedisBackend, __import__("celery.backends.base").backends.base.SyncBackendMixin
    for name in _POLLING:
        setattr(backend, name, getattr(polling, name))
    backend.on_task_call = lambda *_, **__: None
    backend._set = lambda self, key, value: self.client.set(key, value, ex=self.expires or None)


def send_no_events(module: Any) -> None:
    """Adapt `celery.events.dispatcher`."""
    module.EventDispatcher.DISABLED_TRANSPORTS = {*module.EventDispatcher.DISABLED_TRANSPORTS, "redis"}


def work_alone(module: Any) -> None:
    """Adapt `celery.worker.consumer`, whose steps would listen to other workers."""
    for step in (module.Gossip, module.Mingle):
        step.compatible_transports = set(step.compatible_transports) - {"redis"}


def require_listener(module: Any) -> None:
    """Adapt `kombu.transport.redis`. A `[[worker]]` would otherwise run a task although `revoke` has succeeded."""

    put = module.Channel._put_fanout

    def broadcast(channel: Any, exchange: str, *arguments: object, **options: object) -> Any:
        if exchange.endswith(".pidbox") and "SPARE_CELERY_WORKER" in os.environ:
            raise RuntimeError(_UNHEARD)
        return put(channel, exchange, *arguments, **options)

    module.Channel._put_fanout = broadcast
