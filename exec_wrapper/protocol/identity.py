"""The messages with which a saved virtual machine becomes a domain.

A machine that is booted to be saved has the host name `UNNAMED`. Once its service is up, and before any frame, three
messages cross the virtio port:

1. The guest sends `READY`. The server saves the machine, and later restores any number of copies.
2. The server sends each copy its `IDENTITY`.
3. The copy sends `RENEWED` when it has its own name, clock and random streams.
"""

import struct

UNNAMED = "spare-unnamed"
READY = b"spare-ready-1\n"
SEED_BYTES = 32
IDENTITY = struct.Struct(f">64pq{SEED_BYTES}s")
"""The domain id, the time in nanoseconds since 1970, and a random seed."""
RENEWED = b"spare-renewed\n"
