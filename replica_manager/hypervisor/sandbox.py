"""Runs a program from an image in private namespaces, on an overlay of the image's root file system.

The program has its own mounts, PIDs, host name and network (loopback only), but it runs as the host's root user. The
sandbox keeps a correct service separate from the host. It is no protection against a malicious one.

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

# The script's arguments are the disk, the overlay options, pairs of host and guest paths, `--`, and the command. Paths
# are bind-mounted after pivot_root, so that absolute symbolic links in the image resolve inside the image.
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
    """Return a command line that runs `command` as PID 1 in new namespaces. Running it requires root.

    Args:
        disk: a directory created by `create_container_disk`.
        command: a program in the image, and its arguments.
        environment: variables in addition to `GUEST_ENVIRONMENT`.
        binds: maps files and directories of the host to paths in the sandbox. They are mounted writable.
        is_durable: whether syncs reach the disk. If not, `work/work` must be deleted before the disk is used again.

    Raises:
        DomainRefused: a path contains a character that cannot appear in mount options.
    """
    options = overlay_options(disk)
    if options.count(",") != 3 or any(character in options.replace(",", "") for character in UNUSABLE_CHARACTERS):
        raise DomainRefused(
            f"The path of {disk} or of its image contains a comma, colon, backslash or double quote, which an "
            "overlay mount does not allow; use another directory."
        )
    bound = (word for host, guest in (binds or {}).items() for word in (str(host.resolve(strict=True)), guest))
    variables = (f"{name}={value}" for name, value in {**GUEST_ENVIRONMENT, **environment}.items())
    script = ("sh", "-ec", _ENTER, "sandbox", str(disk), options if is_durable else f"{options},volatile")
    return (*_NAMESPACES, *script, *bound, "--", *variables, *command)


def listen_on(path: Path) -> socket.socket:
    """Return a listening socket for a wrapper to inherit. The server can connect to it before the wrapper starts."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    try:
        listener.bind(str(path))
        listener.listen(1)
    except OSError:
        listener.close()
        raise
    return listener
