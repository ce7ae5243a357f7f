"""gunicorn as the application tier: a master process with one worker."""

import signal
from collections.abc import Sequence
from typing import Final

from rubis_adapter.tiers.application_server import APPLICATION, ApplicationServer

_OPTIONS: Final = (
    "--workers=1",
    "--worker-class=sync",
    # nginx has already parsed the request. With HTTP, Python would parse it a second time.
    "--protocol=uwsgi",
    # No worker timeout, or resuming a suspended domain would kill the worker. The cell has its own timeouts.
    "--timeout=0",
    "--no-control-socket",
    "--log-level=warning",
)


class Gunicorn(ApplicationServer):
    """`gunicorn` with one synchronous worker; it speaks the uwsgi protocol, not HTTP."""

    def _module_and_options(self) -> Sequence[str]:
        places = (f"--bind=unix:{self.socket}", f"--worker-tmp-dir={self._run_dir}")
        return ("gunicorn", *places, *_OPTIONS, APPLICATION)

    def _stop_signal(self) -> int:
        return signal.SIGQUIT  # SIGTERM would wait for an idle worker
