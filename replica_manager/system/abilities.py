"""Finds out what the kernel allows this process to do, by trying it.

The user id does not tell: root in a container usually may neither mount nor create networks. Each attempt runs in a
thread with namespaces of its own, which end with the thread.

Set-up imports this module before anything is installed, so it uses only the standard library.
"""

import ctypes
import fcntl
import os
import platform
import socket
from concurrent.futures import ThreadPoolExecutor
from enum import Enum
from pathlib import Path
from typing import Final, NamedTuple

_CLONE_NEWNS: Final = 0x0002_0000
_CLONE_NEWNET: Final = 0x4000_0000
_MS_REC: Final = 0x4000
_MS_PRIVATE: Final = 0x4_0000
_SIOCBRADDBR: Final = 0x89A0
_INTERFACE_NAME_BYTES: Final = 16
_CAPABILITY_BITS: Final = {"CAP_NET_ADMIN": 12, "CAP_SYS_ADMIN": 21, "CAP_SYS_NICE": 23}
_ALL_USERS: Final = ["0", "0", str(2**32 - 1)]
"""The `uid_map` of a process outside any user namespace. Source: user_namespaces(7)."""


class Ability(Enum):
    """Something that not every process may do."""

    MOUNTS = "mount file systems"
    NETWORKS = "create networks"


_CAPABILITIES: Final = {Ability.MOUNTS: ("CAP_SYS_ADMIN",), Ability.NETWORKS: ("CAP_SYS_ADMIN", "CAP_NET_ADMIN")}


class Obstacle(NamedTuple):
    """Why something cannot run here, and what the user can do about it."""

    problem: str
    remedy: str


def lacking(*abilities: Ability) -> Obstacle | None:
    """Try each of `abilities`. Return None if this process has them all."""
    errors = {ability: error for ability in abilities if (error := _attempt(ability))}
    if not errors:
        return None
    causes = {str(error.strerror) for error in errors.values() if not isinstance(error, PermissionError)}
    problem = f"this process cannot {' or '.join(ability.value for ability in errors)}"
    remedy = how_to_get(*(name for ability in errors for name in _CAPABILITIES[ability]))
    return Obstacle(f"{problem} ({', '.join(sorted(causes))})" if causes else problem, remedy)


def how_to_get(*capabilities: str) -> str:
    """Return the next step for a process that was refused an operation which needs `capabilities`."""
    if os.geteuid() != 0:
        return "run as root"
    effective = int(Path("/proc/self/status").read_text().partition("CapEff:")[2].split()[0], 16)
    missing = [name for name in dict.fromkeys(capabilities) if not effective >> _CAPABILITY_BITS[name] & 1]
    if missing:
        return f"run with {' and '.join(missing)}, as in a privileged container"
    return "run outside this container, chroot or sandbox"


def image_obstacle() -> Obstacle | None:
    """Return why this process could not build an image and run a cell from it, even with every package installed."""
    if platform.machine() != "x86_64":
        return Obstacle(f"images do not run on {platform.machine()}", "use an x86-64 machine")
    if obstacle := lacking(Ability.MOUNTS, Ability.NETWORKS):
        return obstacle
    users = Path("/proc/self/uid_map")
    if os.geteuid() != 0 or (users.exists() and users.read_text().split() != _ALL_USERS):
        return Obstacle("this process cannot create files for all users of an image", how_to_get())
    return None


def _attempt(ability: Ability) -> OSError | None:
    with ThreadPoolExecutor(1, "probe") as thread:
        try:
            thread.submit(_mount if ability is Ability.MOUNTS else _create_network).result()
        except OSError as error:
            return error
    return None


def _mount() -> None:
    _call("unshare", _CLONE_NEWNS)
    _call("mount", None, b"/", None, ctypes.c_ulong(_MS_REC | _MS_PRIVATE), None)


def _create_network() -> None:
    _call("unshare", _CLONE_NEWNET)
    with socket.socket() as handle:
        fcntl.ioctl(handle, _SIOCBRADDBR, b"probe".ljust(_INTERFACE_NAME_BYTES, b"\0"))
    # A cell changes such settings. Docker and Podman mount them read-only unless the container is privileged.
    os.close(os.open("/proc/sys/net/ipv4/ip_forward", os.O_WRONLY))


def _call(function: str, *arguments: object) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments) != 0:
        raise OSError(code := ctypes.get_errno(), os.strerror(code))
