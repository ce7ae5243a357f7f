"""Uses TCP keepalive to drop clients whose host or network failed without closing the connection.

Source: tcp(7).
"""

import socket
from typing import Final

IDLE_S: Final = 60
"""The idle time before the first keepalive probe."""
PROBE_INTERVAL_S: Final = 10
PROBES: Final = 6
"""The connection is dropped after this many unanswered probes, two minutes after the last packet.

A shorter network outage does not drop any connection.
"""


def drop_dead_clients(listening: socket.socket) -> None:
    """Enable TCP keepalive for all connections that `listening` accepts.

    An idle but live client keeps its connection, because its kernel answers the probes. On Linux, accepted sockets
    inherit these options from the listening socket, so there is no cost per connection.
    """
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, IDLE_S)
    listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_INTERVAL_S)
    listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, PROBES)
