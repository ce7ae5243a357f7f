"""waitress as the application tier: per lane, a process with a thread that reads requests and one that executes them.

waitress has no worker processes, and Python threads do not run in parallel. With several lanes, this module is
the program: `python -m rubis_adapter.tiers.waitress SOCKET…` loads the application and forks a server for each socket.
"""

import gc
import os
import pkgutil
import runpy
import signal
import sys
import threading
from collections.abc import Sequence
from typing import Final

from rubis_adapter.tiers.application_server import APPLICATION, ApplicationServer

_OPTIONS: Final = (
    "--unix-socket-perms=600",
    "--threads=1",
    # Connections must survive the suspension of a domain. The cell has its own timeouts.
    "--channel-timeout=31536000",
    "--no-expose-tracebacks",
    "--ident=",
)


class Waitress(ApplicationServer):
    """`waitress` with one executing thread in each process."""

    _stop_signal = signal.SIGINT

    def _module_and_options(self) -> Sequence[str]:
        if len(self._sockets) > 1:
            return (__name__, *map(str, self._sockets))
        return _command(str(self.socket))


def _command(socket: str) -> list[str]:
    return ["waitress", f"--unix-socket={socket}", *_OPTIONS, APPLICATION]


def _serve_lanes(first_socket: str, *other_sockets: str) -> None:
    """Serve the first socket in this process, and each other one in a child that ends with this process."""
    pkgutil.resolve_name(APPLICATION)
    gc.freeze()  # A collection in a child would write to every inherited object, and so copy the shared memory.
    watched, held = os.pipe()
    for socket in other_sockets:
        if os.fork() == 0:
            os.close(held)
            threading.Thread(target=_exit_when_closed, args=(watched,), daemon=True).start()
            _serve(socket)
            return
    try:
        _serve(first_socket)
    finally:
        os.close(held)
        for _ in other_sockets:
            os.wait()


def _serve(socket: str) -> None:
    sys.argv = _command(socket)
    runpy.run_module("waitress", run_name="__main__")


def _exit_when_closed(pipe: int) -> None:
    os.read(pipe, 1)
    os._exit(0)


if __name__ == "__main__":
    _serve_lanes(*sys.argv[1:])
