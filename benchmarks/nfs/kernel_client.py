"""Linux's own NFS client, run in User-mode Linux, so that the host needs neither KVM nor NFS support.

The guest's root is the host's file system, which it can also change. It has a network namespace of its own, from which
a relay passes its connections to one port on the host's loopback. Creating that namespace needs root.
"""

import asyncio
import ctypes
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from replica_manager.client.nfs_client import connect
from replica_manager.proxy.nfs.no_locks import refuse_locks

NEEDS: Final = ("networks", "linux.uml", "busybox", "insmod", "/dev/net/tun")
"""What the machine must have, in the terms of `tests/needs.py`."""
MOUNT_POINT: Final = "/mnt/nfs"
LOCAL: Final = "/mnt/local"
"""A directory in the guest's memory."""

_CLONE_NEWNET: Final = 0x40000000
_HOST: Final = "192.0.2.1"
_NFS_PORT: Final = 2049
_SHELL_PORT: Final = 2050
_MOUNT_PORT: Final = 2051
_PORTMAPPER_PORT: Final = 111
_BOOT_TIMEOUT_S: Final = 180
_MOUNT_OPTIONS: Final = f"vers=3,proto=tcp,port={_NFS_PORT},mountport={_MOUNT_PORT},mountproto=tcp,nolock,addr={_HOST}"
_NETWORK: Final = f"ip tuntap add tap0 mode tap; ip address add {_HOST}/24 dev tap0; ip link set tap0 up"
_INIT: Final = f"""#!/bin/bash -e
export PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME={LOCAL} TMPDIR={LOCAL}
busybox mount -t proc none /proc
busybox mount -t tmpfs none /mnt
mkdir -m 1777 {MOUNT_POINT} {LOCAL}
ln -s /proc/self/fd /dev/fd
cd /usr/lib/uml/modules/$(uname -r)
for module in $(grep /nfsv3.ko: modules.dep | tr -s ': ' '\\n' | tac); do insmod $module; done
cd /
busybox ip link set lo up
busybox ip address add 192.0.2.2/24 dev vec0
busybox ip link set vec0 up
exec bash <>/dev/tcp/{_HOST}/{_SHELL_PORT} >&0
"""
_START_PORTMAPPER: Final = """
busybox mount -t tmpfs none /run
busybox mount -t tmpfs none /var/lib
mkdir -p /run/rpcbind /var/lib/nfs/sm /var/lib/nfs/sm.bak
rpcbind
"""
"""The mounts keep the host's own files as they are."""


class GuestError(Exception):
    """The guest has not started, or a command in it has failed or timed out. The message includes its output."""


class KernelClient:
    """A running guest, which executes one command at a time."""

    def __init__(self, shell: socket.socket, directory: Path) -> None:
        self._shell = shell
        self._directory = directory
        self._has_lock_services = False

    def run(self, command: str, timeout_s: float = 600) -> str:
        """Run a bash script as root in `/`, and return its output and error output. It stops at its first failure.

        Raises:
            GuestError: The script has failed or timed out. After a timeout, the guest cannot be used any more.
        """
        output = self._directory / "output"
        line = f"bash -e -o pipefail -c {shlex.quote(command)} </dev/null >{output} 2>&1; echo $?\n"
        self._shell.settimeout(timeout_s)
        self._shell.sendall(line.encode())
        status = ""
        with self._shell.makefile() as replies, suppress(TimeoutError):
            status = replies.readline().strip()
        if not status:
            self._shell.close()
            raise GuestError(f"`{command}` has not ended:\n{_tail(output)}\n{_tail(self._directory / 'console')}")
        if status != "0":
            raise GuestError(f"`{command}` has ended with status {status}:\n{_tail(output)}")
        return output.read_text(errors="replace")

    def mount(self, export: str = "/files", options: str = "") -> None:
        """Mount the server at `MOUNT_POINT`, with further options of nfs(5). Locks are local, except with `lock`."""
        if "lock" in options.split(","):
            self.start_lock_services()
        options = f"{_MOUNT_OPTIONS},{options}".rstrip(",")
        self.run(shlex.join(["busybox", "mount", "-t", "nfs", "-o", options, f"{_HOST}:{export}", MOUNT_POINT]))

    def start_lock_services(self) -> None:
        """Start `rpcbind` and `rpc.statd`, once. Without the latter, a lock waits for minutes before it fails."""
        if self._has_lock_services:
            return
        self._has_lock_services = True
        self.run(_START_PORTMAPPER)
        unpacked = f"{sys.prefix}/clients/sbin:{sys.prefix}/clients/usr/sbin"
        if monitor := shutil.which("rpc.statd") or shutil.which("rpc.statd", path=unpacked):
            self.run(shlex.join([monitor, "--no-notify"]))

    def unmount(self) -> None:
        """Write all changes, and forget everything that the client has cached."""
        self.run(f"busybox umount {MOUNT_POINT}")


@contextmanager
def kernel_client(
    port: int, mount_port: int | None = None, *, memory_mib: int = 512, portmapper_port: int | None = None
) -> Iterator[KernelClient]:
    """Boot a guest that can mount the server at this port of 127.0.0.1. By default, MOUNT uses the same port.

    The guest asks `portmapper_port` for locks. A proxy on loopback has none, so by default its code runs here.
    The server may restart meanwhile. At the end, the guest is killed without unmounting.
    """
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="uml-")))
        # Only this thread enters the namespace. It must outlive the guest, which is killed when its parent ends.
        inside = stack.enter_context(ThreadPoolExecutor(1))
        inside.submit(_enter_new_network).result()
        calls, mounts, shells, lookups = (
            stack.enter_context(inside.submit(socket.create_server, (_HOST, number)).result())
            for number in (_NFS_PORT, _MOUNT_PORT, _SHELL_PORT, _PORTMAPPER_PORT)
        )
        stack.enter_context(_relay(calls, port))
        stack.enter_context(_relay(mounts, mount_port or port))
        stack.enter_context(_relay(lookups, portmapper_port) if portmapper_port else _refusing_locks(lookups))
        guest = stack.enter_context(inside.submit(_boot, directory, memory_mib).result())
        stack.callback(_kill, guest)
        yield KernelClient(stack.enter_context(_accept_shell(shells, guest, directory)), directory)


def _enter_new_network() -> None:
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        raise GuestError(f"a network namespace cannot be created ({os.strerror(ctypes.get_errno())}); run as root")
    subprocess.run(["sh", "-ec", _NETWORK], check=True)


def _boot(directory: Path, memory_mib: int) -> subprocess.Popen[bytes]:
    init = directory / "init"
    init.write_text(_INIT)
    init.chmod(0o700)
    command = (
        *("setpriv", "--pdeathsig", "TERM", "linux.uml", f"mem={memory_mib}M", f"uml_dir={directory}"),
        *("root=/dev/root", "rootfstype=hostfs", "rw", f"init={init}", "con=null", "con0=null,fd:1", "ssl=null"),
        "vec0:transport=tap,ifname=tap0,gro=1",  # without gro, large transfers hang
    )
    with (directory / "console").open("wb") as log:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)


def _kill(guest: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(guest.pid, signal.SIGKILL)


def _accept_shell(listener: socket.socket, guest: subprocess.Popen[bytes], directory: Path) -> socket.socket:
    listener.settimeout(1)
    for _ in range(_BOOT_TIMEOUT_S):
        with suppress(TimeoutError):
            return listener.accept()[0]
        if guest.poll() is not None:
            break
    raise GuestError(f"User-mode Linux has not started:\n{_tail(directory / 'console')}")


def _tail(log: Path) -> str:
    return log.read_text(errors="replace")[-8000:] if log.exists() else ""


@contextmanager
def _refusing_locks(listener: socket.socket) -> Iterator[None]:
    is_over = threading.Event()

    async def serve() -> None:
        refusing = asyncio.create_task(refuse_locks(listener, lambda: None))
        await asyncio.to_thread(is_over.wait)
        refusing.cancel()

    (thread := threading.Thread(target=asyncio.run, args=(serve(),), daemon=True)).start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


@contextmanager
def _relay(listener: socket.socket, port: int) -> Iterator[None]:
    """During the block, forward each connection of `listener` to `port` on the host's loopback."""
    clients: list[socket.socket] = []

    def accept() -> None:
        with suppress(OSError):  # the listener was shut down
            while True:
                clients.append(listener.accept()[0])
                threading.Thread(target=_connect, args=(clients[-1], port), daemon=True).start()

    accepting = threading.Thread(target=accept, daemon=True)
    accepting.start()
    try:
        yield
    finally:
        _shut_down(listener)
        accepting.join()
        _shut_down(*clients)


def _connect(client: socket.socket, port: int) -> None:
    """Relay one connection. If the server is down, the client's connection is closed, and its kernel tries again."""
    with client, suppress(OSError), _connect_like(client, port) as server:
        replies = threading.Thread(target=_copy, args=(server, client), daemon=True)
        replies.start()
        _copy(client, server)
        replies.join()


def _connect_like(client: socket.socket, port: int) -> socket.socket:
    """Use a privileged port if the client does."""
    if client.getpeername()[1] < 1024:
        return connect("127.0.0.1", port, None)
    return socket.create_connection(("127.0.0.1", port))


def _copy(source: socket.socket, target: socket.socket) -> None:
    buffer = memoryview(bytearray(1 << 18))
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while size := source.recv_into(buffer):
            target.sendall(buffer[:size])
    _shut_down(source, target)


def _shut_down(*sockets: socket.socket) -> None:
    for each in sockets:
        with suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)
