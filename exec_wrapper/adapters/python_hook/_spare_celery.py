"""Lets Celery work without publish and subscribe, which the cell's Redis refuses.

Each change selects what Celery does with a server that lacks them. A broadcast, such as `revoke`, gets Redis's error.
"""

from typing import Any

_POLLING = ("add_pending_result", "remove_pending_result", "wait_for_pending", "wait_for", "iter_native", "is_async")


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
    """Adapt `celery.worker.consumer`, whose steps would listen to other workers and to remote control."""
    for step in (module.Gossip, module.Mingle):
        step.compatible_transports = set(step.compatible_transports) - {"redis"}
    include_if = module.Control.include_if
    module.Control.include_if = lambda step, consumer: (
        consumer.conninfo.transport.driver_type != "redis" and include_if(step, consumer)
    )
