"""Lets Celery work in a replaceable server, which cannot subscribe, and with a `[[worker]]`, which hears no broadcast.

Each change selects what Celery does with a server that lacks publish and subscribe. Only remote control uses them.
"""

from typing import Any

_POLLING = ("add_pending_result", "remove_pending_result", "wait_for_pending", "wait_for", "iter_native", "is_async")
_UNHEARD = "no worker has heard this broadcast; in a SPARE cell, only a running [[daemon]] does, and no [[worker]]"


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

    def broadcast(channel: Any, exchange: str, message: object, routing_key: str, **_: object) -> None:
        with channel.conn_or_acquire() as client:
            if not client.publish(channel._get_publish_topic(exchange, routing_key), module.dumps(message)):
                raise RuntimeError(_UNHEARD)

    module.Channel._put_fanout = broadcast
