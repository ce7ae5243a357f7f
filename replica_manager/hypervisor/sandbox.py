"""Runs a program of an image in private namespaces, on an overlay of the image's root file system.

The program has its own mounts, processes, host name and network (only loopback).  It is root of this machine, so this
keeps a correct service apart from the host; it is no protection against a hostile one.
Source: unshare(1), pivot_root(2), pid_namespaces(7).
"""

import socket
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from replica_manager.hypervisor.interface import DomainRefused
from replica_manager.hypervisor.lxc.container_disk import UNUSABLE_CHARACTERS, overlay_options

INIT: Final = ("/usr/sbin/spare-init",)
"""Starts the image's entry command."""
GUEST_ENVIRONMENT: Final = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "LC_ALL": "C.UTF-8",
    "PYTHONPATH": "/opt/spare:/opt/spare/lib",
    "container": "spare",
}
_NAMESPACES: Final = ("unshare", "--mount", "--pid", "--net", "--uts", "--ipc", "--fork", "--kill-child=KILL", "--")

# Arguments: the disk, the overlay's options, pairs of host and guest path, `--`, the command.  Paths are bound after
# the change of root, so that absolute symbolic links in the image lead into the image.
_ENTER: Final = """\
mkdir -p "$1/root"
mount -t overlay overlay -o "$2" "$1/root"
cd "$1/root"
shift 2
mount -t tmpfs -o mode=755 dev dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom dev
mkdir dev/shm dev/pts dev/host
PATH=$PATH:/usr/sbin:/sbin pivot_root . dev/host
cd /
b=/bin/busybox
$b mount -t proc proc /proc
$b mount -t sysfs -o ro sys /sys
$b mount -t tmpfs -o mode=755 run /run
$b mount -t tmpfs -o mode=1777 tmp /tmp
$b mount -t tmpfs -o mode=1777 shm /dev/shm
$b ln -s /proc/self/fd /dev/fd
for link in 0:stdin 1:stdout 2:stderr; do $b ln -s "fd/${link%:*}" "/dev/${link#*:}"; done
while [ "$1" != -- ]; do
  if [ -d "/dev/host$1" ]; then $b mkdir -p "$2"; elif [ ! -e "$2" ]; then $b mkdir -p "${2%/*}/"; : > "$2"; fi
  $b mount -o bind "/dev/host$1" "$2"
  shift 2
done
shift
$b umount -l /dev/host
$b hostname spare
$b ip link set lo up
umask 022
exec /usr/bin/env -i "$@"
"""


def sandbox_command(
    disk: Path,
    command: Sequence[str],
    environment: Mapping[str, str],
    binds: Mapping[Path, str] | None = None,
    *,
    is_durable: bool = True,
) -> tuple[str, ...]:
    """Return the command line that runs `command` as process 1 of new namespaces.  It needs root.

    Args:
        disk: made by `create_container_disk`.
        command: a program of the image, and its arguments.
        environment: besides `GUEST_ENVIRONMENT`.
        binds: files and directories of this machine, and where the program finds them.  It may write to them.
        is_durable: whether syncs reach the disk.  If not, `work/work` must be deleted before the disk is used again.

    Raises:
        DomainRefused: a path cannot be part of the options of a mount.
    """
    options = overlay_options(disk)
    if options.count(",") != 2 or any(character in options.replace(",", "") for character in UNUSABLE_CHARACTERS):
        raise DomainRefused(f"The path of {disk} or of its image contains one of {UNUSABLE_CHARACTERS}.")
    bound = (word for host, guest in (binds or {}).items() for word in (str(host.resolve(strict=True)), guest))
    variables = (f"{name}={value}" for name, value in {**GUEST_ENVIRONMENT, **environment}.items())
    script = ("sh", "-ec", _ENTER, "sandbox", str(disk), options if is_durable else f"{options},volatile")
    return (*_NAMESPACES, *script, *bound, "--", *variables, *command)


def listen_on(path: Path) -> socket.socket:
    """Return a listening socket for a wrapper to inherit.  It can be connected before the wrapper runs."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    try:
        listener.bind(str(path))
        listener.listen(1)
    except OSError:
        listener.close()
        raise
    return listener
