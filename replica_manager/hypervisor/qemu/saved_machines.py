"""Starts fresh domains from a saved machine instead of booting them.

A *saved machine* is the memory and disk of a virtual machine that has booted without a domain id, saved as soon as its
service is up. It is made when the first fresh domain of an image starts, under that domain's libvirt name and with its
files. No replica manager ever connects to that machine, so it has seen no request.
If the server is killed meanwhile, its next process destroys the machine like any leftover domain.

Source: docs/internals/design/saved-machines.md. `exec_wrapper.restoring` is the guest's side.
"""

import errno
import hashlib
import os
import shutil
import socket
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from exec_wrapper.protocol.identity import IDENTITY, READY, RENEWED, SEED_BYTES, UNNAMED
from replica_manager.hypervisor.cpu_share import set_cpu_share
from replica_manager.hypervisor.domain_form import FreshStart
from replica_manager.hypervisor.domain_process import find_process
from replica_manager.hypervisor.interface import HypervisorError
from replica_manager.hypervisor.qemu.domain_xml import with_identity, without_identity
from replica_manager.hypervisor.qemu.saved_files import SavedFiles, prune
from replica_manager.hypervisor.qemu.virtual_machines import VirtualMachines
from replica_manager.system.host_load import LoadTimer

RESTORABLE: Final = "spare.restorable=1"
"""The kernel parameter with which an image declares that its domains may be restored."""
RETRY_S: Final = 3600.0
"""After a machine could not be saved, its domains boot for this long. Each attempt may cost a second boot."""
FREE_MIB_MIN: Final = 1024
"""Saving must leave this much space, because the log and the domains' disks may be on the same file system."""
_RENEWAL_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class SavedPlace:
    """Where a server keeps saved machines. Servers with equal places share them."""

    root: Path
    digests: Path | None = None
    """The directory of the digests, if `root` is not trusted with them."""


class _Abandoned(Exception):
    """Raised when the domain is destroyed while it starts. This says nothing about the saved machine."""


class SavedMachines:
    """The saved machines of one server. Implements `Restorer`."""

    def __init__(self, machines: VirtualMachines, place: SavedPlace, boot_timeout_s: float) -> None:
        """Store the arguments. A machine is saved when a domain first needs it."""
        self._machines = machines
        self._place = place
        self._boot_timeout_s = boot_timeout_s
        self._retry_at_s: dict[SavedFiles, float] = {}

    def restore(self, start: FreshStart) -> str | None:
        if RESTORABLE not in start.spec.cmdline.split() or not start.connection.takes_descriptors():
            return None
        files = self._files(start)
        if self._has_failed(files):
            return None
        with suppress(_Abandoned):
            try:
                with files.locked(lambda: _require_wanted(start)):
                    if self._has_failed(files):  # while this domain waited
                        return None
                    return self._restore_existing(start, files) or self._save_and_restore(start, files)
            except (HypervisorError, OSError) as error:
                _require_wanted(start)
                self._retry_at_s[files] = time.monotonic() + RETRY_S
                self._undo(start)
                start.record(
                    "machine_not_saved", domain=start.spec.domain_id, image=start.spec.image, reason=str(error)
                )
                return None
        start.connection.destroy(start.name)
        return None

    def _has_failed(self, files: SavedFiles) -> bool:
        """Return whether an attempt has failed within `RETRY_S`, and nobody has saved the machine since."""
        return time.monotonic() < self._retry_at_s.get(files, 0.0) and not files.exists()

    def _files(self, start: FreshStart) -> SavedFiles:
        """Name the saved machine after everything that must be equal for a restore."""
        versions = (start.connection.qemu_version(), start.connection.libvirt_version(), os.uname().release)
        facts = (without_identity(start.xml), versions, _processor(), str(self._place.digests))
        key = hashlib.sha256(repr(facts).encode()).hexdigest()[:32]
        directory = self._place.root / start.spec.image / key
        return SavedFiles(directory, (self._place.digests or directory) / f"{key}.sha256")

    def _restore_existing(self, start: FreshStart, files: SavedFiles) -> str | None:
        if not files.exists():
            return None
        try:
            return self._restore(start, files)
        except (HypervisorError, OSError) as error:
            if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EROFS):
                raise  # There is no room for the copies, which is not the saved machine's fault.
            _require_wanted(start)
            self._undo(start)
            start.record(
                "saved_machine_refused", domain=start.spec.domain_id, image=start.spec.image, reason=str(error)
            )
            return None

    def _save_and_restore(self, start: FreshStart, files: SavedFiles) -> str:
        files.discard()
        prune(self._place.root)
        needed_mib = 2 * start.spec.memory_mib + FREE_MIB_MIN
        if shutil.disk_usage(files.directory).free >> 20 < needed_mib:
            raise HypervisorError(f"{self._place.root} needs {needed_mib} MiB of free space.")
        try:
            self._boot_unnamed(start)
            start.connection.save(start.name, files.memory)
            files.seal(start.spec.disk_path)
            size_bytes = files.memory.stat().st_size + files.disk.stat().st_size
            start.record("machine_saved", domain=start.spec.domain_id, image=start.spec.image, size_bytes=size_bytes)
            return self._restore(start, files)
        except HypervisorError, OSError:
            files.discard()
            raise

    def _boot_unnamed(self, start: FreshStart) -> None:
        """Boot the machine that is to be saved, with the domain's CPU share, and wait until its service is up."""
        run_uuid, weight = str(uuid.uuid4()), 1.0
        xml = with_identity(start.xml, run_uuid, UNNAMED)
        self._machines.boot_with_descriptors(start.connection, start.spec, start.name, xml)
        pid = find_process(run_uuid)

        def follow_domain() -> None:
            nonlocal weight
            _require_wanted(start)
            if pid is not None and weight != start.weight():
                weight = start.weight()
                set_cpu_share(pid, weight)

        _exchange(start.spec.channel_path, b"", READY, self._boot_timeout_s, follow_domain)
        if pid is not None and weight != 1.0:
            set_cpu_share(pid, 1.0)  # Nothing could relieve a machine that starves while libvirt saves it.

    def _restore(self, start: FreshStart, files: SavedFiles) -> str:
        """Start the domain from `files`, and send it its id, the time and a seed. Return the UUID of the run."""
        spec, run_uuid = start.spec, str(uuid.uuid4())
        _require_wanted(start)
        files.copy_disk(spec.disk_path)
        xml = with_identity(start.xml, run_uuid, spec.domain_id)
        self._machines.boot_with_descriptors(start.connection, spec, start.name, xml, files)
        identity = IDENTITY.pack(spec.domain_id.encode(), time.time_ns(), os.urandom(SEED_BYTES))
        _exchange(spec.channel_path, identity, RENEWED, _RENEWAL_TIMEOUT_S, lambda: _require_wanted(start))
        start.record("machine_restored", domain=start.spec.domain_id, image=start.spec.image)
        return run_uuid

    def _undo(self, start: FreshStart) -> None:
        """Leave the domain as `define` made it. It is fresh, so its disk holds no state."""
        start.connection.destroy(start.name)
        self._machines.make_disk(start.spec)


def _require_wanted(start: FreshStart) -> None:
    if not start.is_wanted():
        raise _Abandoned


def _exchange(channel: Path, message: bytes, answer: bytes, timeout_s: float, on_wait: Callable[[], None]) -> None:
    """Send `message` to the guest, and wait for `answer`. The timeout stretches with the load of the host."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(_POLL_S)
        connection.connect(str(channel))
        connection.sendall(message)
        timer = LoadTimer(timeout_s)
        while answer:
            on_wait()
            try:
                data = connection.recv(len(answer))
            except TimeoutError:
                if not timer.left_s():
                    raise HypervisorError(f"The guest was not ready within {timeout_s:g} s; see its console.") from None
                continue
            if not data or not answer.startswith(data):
                raise HypervisorError(f"The guest {'answered wrongly' if data else 'stopped'}; see its console.")
            answer = answer[len(data) :]


def _processor() -> list[str]:
    """Describe the host's CPU, whose features and clock rate a guest has measured when it booted."""
    lines = Path("/proc/cpuinfo").read_text().partition("\n\n")[0].splitlines()
    return [line for line in lines if line.startswith(("model", "microcode", "flags"))]
