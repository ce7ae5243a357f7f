"""Takes back the connections that an undone command has made to a frozen server.

The kernel queues them, so the server would carry out their requests in its next run.
"""

import select
import socket
from collections.abc import Iterable
from contextlib import suppress

from exec_wrapper.adapters.http import process_table
from exec_wrapper.adapters.http.notifications import borrow_socket


class Backlog:
    """The listening sockets of frozen processes at which no connection waits. Create it before the command."""

    def __init__(self, process_ids: Iterable[int]) -> None:
        self._idle: list[tuple[int, int]] = []
        for process_id in process_ids:
            for link, target in process_table.open_paths(process_id).items():
                if target.startswith("socket:"):
                    self._add(process_id, int(link.rpartition("/")[2]))

    def _add(self, process_id: int, descriptor: int) -> None:
        with suppress(OSError), borrow_socket(process_id, descriptor) as copy:
            if copy.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) and not _has_connection(copy):
                self._idle.append((process_id, descriptor))

    def drop(self) -> None:
        """Close the connections that have arrived since. The processes must not have run meanwhile."""
        for process_id, descriptor in self._idle:
            with suppress(OSError), borrow_socket(process_id, descriptor) as listener:
                while _has_connection(listener):
                    listener.accept()[0].close()


def _has_connection(listener: socket.socket) -> bool:
    poll = select.poll()
    poll.register(listener, select.POLLIN)
    return bool(poll.poll(0))
