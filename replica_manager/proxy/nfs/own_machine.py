"""Makes file locks fail on a mount of a loopback address.

Such a client asks its own kernel's lock manager, which has no files to lock unless Linux's NFS server is loaded. But
before it says so, it waits until `rpc.mountd` has named the caller's group of clients, and no `rpc.mountd` runs on a
mere client. The proxy therefore names a group, to which nothing is exported. That entry expires by itself.

Source: nfsd(7), "auth.unix.ip".
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

KERNEL_TABLES = Path("/proc/thread-self/net/rpc")
"""It appears with the first mount."""
INTERVAL_S = 2
_LIFETIME_S = 3 * INTERVAL_S
_ADDRESSES = ("127.0.0.1", "::1")


def name_loopback(tables: Path) -> None:
    """Write the entries, unless the table belongs to an NFS server. Only root can."""
    if (tables / "nfsd").exists():
        return
    with suppress(OSError), (tables / "auth.unix.ip/channel").open("r+b", buffering=0) as channel:
        for address in _ADDRESSES:
            channel.write(f"nfsd {address} {int(time.time()) + _LIFETIME_S} spare-no-locks\n".encode())


@contextmanager
def refusing_local_locks(tables: Path = KERNEL_TABLES) -> Iterator[None]:
    """Renew the entries during the block, in the network namespace in which it begins."""
    is_over = threading.Event()

    def renew() -> None:
        name_loopback(tables)
        while not is_over.wait(INTERVAL_S):
            name_loopback(tables)

    (thread := threading.Thread(target=renew, name="nfs-locks", daemon=True)).start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
