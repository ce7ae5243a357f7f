"""gunicorn as the application tier: a master process with one worker per lane.

With several lanes, this module is also gunicorn's configuration, which has the hooks `pre_fork` and `post_fork`.
"""

import gc
import signal
from collections.abc import Sequence
from typing import Any, Final

from rubis_adapter.tiers.application_server import APPLICATION, ApplicationServer

_OPTIONS: Final = (
    "--worker-class=sync",
    # nginx has already parsed the request. With HTTP, Python would parse it a second time.
    "--protocol=uwsgi",
    # No worker timeout, or resuming a suspended domain would kill the worker. The cell has its own timeouts.
    "--timeout=0",
    "--no-control-socket",
    "--log-level=warning",
)
_LANE_OPTIONS: Final = ("--preload", f"--config=python:{__name__}")
"""The master loads the application, so that the workers share its memory."""


class Gunicorn(ApplicationServer):
    """`gunicorn` with synchronous workers; it speaks the uwsgi protocol, not HTTP."""

    _stop_signal = signal.SIGQUIT  # SIGTERM would wait for an idle worker

    def _module_and_options(self) -> Sequence[str]:
        places = (*(f"--bind=unix:{socket}" for socket in self._sockets), f"--worker-tmp-dir={self._run_dir}")
        lanes = len(self._sockets)
        workers = (f"--workers={lanes}", *(_LANE_OPTIONS if lanes > 1 else ()))
        return ("gunicorn", *places, *workers, *_OPTIONS, APPLICATION)


def pre_fork(master: Any, worker: Any) -> None:
    """Give a new worker the first lane that has none. Runs in the master."""
    taken = {other.lane for other in master.WORKERS.values()}
    worker.lane = min(set(range(len(worker.sockets))) - taken)
    gc.freeze()  # A collection in the worker would write to every inherited object, and so copy the shared memory.


def post_fork(_master: Any, worker: Any) -> None:
    """Make a worker listen only on the socket of its lane. Runs in the worker."""
    worker.sockets = [worker.sockets[worker.lane]]
