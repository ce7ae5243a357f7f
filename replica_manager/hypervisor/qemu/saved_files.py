"""The files of saved machines: their digests, the lock on making one, and their deletion.

A saved machine is a directory `IMAGE/KEY` with libvirt's save file and the disk that belongs to it. No domain uses
these files. It gets copies, and the digests are checked on the very bytes that are copied. A saved machine can
therefore be deleted at any time.

Source: libvirt, src/qemu/qemu_saveimage.h (the header of a save file).
"""

import hashlib
import os
import shutil
import struct
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

from images.manifest import file_digest
from replica_manager.hypervisor.interface import HypervisorError
from replica_manager.system.durable_files import PRIVATE, replace_file
from replica_manager.system.locks import locked

KEPT_MAX: Final = 8
"""Saved machines per catalog: the old and the new image of a roll-out, for each of four servers."""
_HEADER: Final = struct.Struct("=16s5I56x")
"""Magic, version, length of the XML with its cookie, whether the machine ran, compression, and the cookie's offset."""
_FORMAT: Final = (b"LibvirtQemudSave", 2)
_BLOCK_BYTES: Final = 1 << 20


class SavedMachineDamaged(HypervisorError):
    """Raised when a file of a saved machine is not the one that was saved. The caller must discard the machine."""


@dataclass(frozen=True, slots=True)
class SavedFiles:
    """One saved machine, which need not exist yet. The methods block, and may raise `OSError`."""

    directory: Path
    digests: Path
    """The file with the SHA-256 digests of `memory` and `disk`. It is written last."""

    @property
    def memory(self) -> Path:
        """The file to which libvirt saves the memory and the devices."""
        return self.directory / "memory"

    @property
    def disk(self) -> Path:
        """The overlay with what the machine wrote while it booted."""
        return self.directory / "disk.qcow2"

    def exists(self) -> bool:
        """Return whether the machine was saved completely."""
        return os.path.exists(self.digests) and os.path.exists(self.memory)

    @contextmanager
    def locked(self, on_wait: Callable[[], None]) -> Iterator[None]:
        """Exclude other threads and processes. `on_wait` is called repeatedly while one has the lock, and may raise."""
        for directory in (self.directory.parent.parent, self.directory, self.digests.parent):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        os.utime(self.directory)  # for `prune`
        with locked(self.directory / "lock", on_wait=on_wait):
            yield

    def seal(self, disk: Path) -> None:
        """Complete the machine that libvirt has saved to `memory` with a copy of its `disk`."""
        shutil.copyfile(disk, self.disk)
        for path in (self.memory, self.disk):
            path.chmod(0o400)
            with path.open("rb") as file:
                os.fsync(file.fileno())
        replace_file(self.digests, f"{file_digest(self.memory)}\n{file_digest(self.disk)}\n".encode())

    def discard(self) -> None:
        """Delete the machine, or what exists of it."""
        for path in (self.digests, self.memory, self.disk):
            path.unlink(missing_ok=True)

    def copy_disk(self, target: Path) -> None:
        """Replace `target` with a verified copy of the disk.

        Raises:
            SavedMachineDamaged: the digest differs. `target` is unchanged.
        """
        unfinished = target.with_name(target.name + ".new")
        try:
            with self.disk.open("rb") as source, _create(unfinished) as copy:
                self._copy_rest(self.disk, source, copy)
                os.fsync(copy.fileno())  # The guest believes that these blocks are durable.
            unfinished.rename(target)
        finally:
            unfinished.unlink(missing_ok=True)

    @contextmanager
    def memory_for(self, xml: str) -> Iterator[Path]:
        """Provide a verified copy of the save file that describes the domain `xml`.

        libvirt's own ways to replace the XML refuse a new name or UUID. The caller must hold the lock.

        Raises:
            SavedMachineDamaged: the digest differs, or the format is unknown.
        """
        target = self.directory / "restoring"
        try:
            self._copy_memory(target, xml)
            yield target
        finally:
            target.unlink(missing_ok=True)

    def _copy_memory(self, target: Path, xml: str) -> None:
        with self.memory.open("rb") as source, _create(target) as copy:
            header = source.read(_HEADER.size)
            magic, version, length, _, compression, _ = _HEADER.unpack(header.ljust(_HEADER.size))
            if (magic, version) != _FORMAT or length > _BLOCK_BYTES:
                raise SavedMachineDamaged(f"{self.memory} is not a libvirt save file of version {_FORMAT[1]}.")
            text = xml.encode() + b"\0"
            copy.write(_HEADER.pack(magic, version, len(text), True, compression, 0) + text)
            self._copy_rest(self.memory, source, copy, skipped=header + source.read(length))

    def _copy_rest(self, path: Path, source: IO[bytes], copy: IO[bytes], skipped: bytes = b"") -> None:
        """Copy the rest of `source`, and check the digest of `path`. `skipped` is what the caller has already read."""
        digest = hashlib.sha256(skipped)
        with ThreadPoolExecutor(1) as hasher:
            block = source.read(_BLOCK_BYTES)
            while block:
                hashing = hasher.submit(digest.update, block)
                copy.write(block)
                block = source.read(_BLOCK_BYTES)
                hashing.result()
        copy.flush()
        expected = dict(zip((self.memory, self.disk), self.digests.read_bytes().split(), strict=False))
        if digest.hexdigest().encode() != expected.get(path):
            raise SavedMachineDamaged(f"{path} does not match its digest in {self.digests}.")


def _create(path: Path) -> IO[bytes]:
    path.unlink(missing_ok=True)  # left by a process that was killed
    return open(path, "xb", opener=lambda name, flags: os.open(name, flags, PRIVATE))


def prune(root: Path) -> None:
    """Delete all but the `KEPT_MAX` most recently used saved machines below `root`."""
    with suppress(FileNotFoundError):  # another process is pruning
        for directory in sorted(root.glob("*/*"), key=lambda path: path.stat().st_mtime_ns)[:-KEPT_MAX]:
            shutil.rmtree(directory, ignore_errors=True)
