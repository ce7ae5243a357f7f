"""Tells systemd that the process is ready, what it is doing, and that its event loop runs. Source: sd_notify(3)."""

import asyncio
import contextlib
import faulthandler
import os
import socket
from collections.abc import Callable, Iterator

INTERVAL_S = 0.5
START_EXTENSION_US = 90_000_000


class ServiceManager:
    """The link to the service manager. Without one, it does nothing."""

    def __init__(self) -> None:
        """Take the address out of the environment, so that no domain or alarm command inherits it."""
        address = os.environ.pop("NOTIFY_SOCKET", "")
        self._address = "\0" + address[1:] if address.startswith("@") else address
        os.environ.pop("WATCHDOG_PID", None)
        if os.environ.pop("WATCHDOG_USEC", None):
            faulthandler.enable(2)  # the watchdog's SIGABRT then logs where the process hangs
        self._was_ready = False

    @contextlib.contextmanager
    def reporting(self, status: Callable[[], str]) -> Iterator[None]:
        """Report periodically from the running event loop, so that the reports stop if the loop hangs.

        `status` returns one line for `systemctl status`, or an empty one while the process is not ready.
        """
        task = asyncio.create_task(self._report(status)) if self._address else None
        try:
            yield
        finally:
            if task is not None:
                task.cancel()

    async def _report(self, status: Callable[[], str]) -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as link:
            while True:
                line = status()
                self._was_ready |= bool(line)
                # A start may take long, as when it verifies an import. A shutdown gets no extension.
                state = "READY=1" if self._was_ready else f"EXTEND_TIMEOUT_USEC={START_EXTENSION_US}"
                with contextlib.suppress(OSError):  # systemd is busy or restarting; the next report repeats everything
                    link.sendto(f"{state}\nWATCHDOG=1\nSTATUS={line or 'starting'}".encode(), self._address)
                await asyncio.sleep(INTERVAL_S)
