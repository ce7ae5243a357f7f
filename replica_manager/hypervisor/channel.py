"""The Unix socket that connects a domain to its server: path limit and readiness check, shared by all drivers."""

import contextlib
from pathlib import Path
from typing import Final

from replica_manager.config.paths import SOCKET_PATH_BYTES_MAX
from replica_manager.hypervisor.interface import DomainRefused, DomainSpec


def check_channel_path(spec: DomainSpec) -> None:
    """Check that the channel path is short enough for a Unix socket.

    Raises:
        DomainRefused: the path is longer than `SOCKET_PATH_BYTES_MAX`.
    """
    length = len(bytes(spec.channel_path))
    if length > SOCKET_PATH_BYTES_MAX:
        raise DomainRefused(
            f"The channel path {spec.channel_path} of domain {spec.domain_id} has {length} bytes, but a socket "
            f"path may have at most {SOCKET_PATH_BYTES_MAX}; choose a shorter runtime_dir."
        )


_LISTENING_FLAG: Final = 0x10000
"""`__SO_ACCEPTCON` in the flags of /proc/net/unix. Source: Linux, include/linux/net.h."""


def is_listening(path: Path, pid: int | None = None) -> bool:
    """Return whether a process listens on the Unix socket `path`, in the network namespace of `pid` or in this one.

    This reads /proc instead of connecting, because a test connection would use up the only one that a wrapper expects.
    """
    wanted = str(path)
    with contextlib.suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/{pid or 'self'}/net/unix") as table:
        for line in table:
            fields = line.rstrip("\n").split(maxsplit=7)
            if len(fields) == 8 and fields[7] == wanted and int(fields[3], 16) & _LISTENING_FLAG:
                return True
    return False
