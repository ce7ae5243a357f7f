"""What a proxy knows about its NFS clients after a restart. The file is in its state directory."""

import contextlib
import hashlib
import os
from collections.abc import Callable
from pathlib import Path

import msgspec

from replica_manager.protocol.control_errors import ProcessError
from replica_manager.proxy.nfs.clients import Memory
from replica_manager.system.durable_files import replace_file
from replica_manager.system.locks import locked

_MACHINE_ID = Path("/etc/machine-id")
_AFTER_RESTART = "if the proxy restarts before that works again, NFS clients should mount again"


class MemoryFile:
    """One proxy's `Memory`. Without its identity, clients of two machines could get each other's replies."""

    def __init__(self, stem: Path, port: int, log: Callable[[str, str], None]) -> None:
        """Read or create the file `stem.json`. A second proxy with the same `stem` adds its `port` to the name.

        Raises:
            ProcessError: the file cannot be used.
        """
        self._log, self._path, self._lock = log, Path(f"{stem}.{port}.json"), contextlib.ExitStack()
        try:
            stem.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            if not self._path.exists():
                with contextlib.suppress(BlockingIOError):
                    self._lock.enter_context(locked(Path(f"{stem}.lock"), refusal=BlockingIOError))
                    self._path = Path(f"{stem}.json")
            if not self._path.exists():
                replace_file(self._path, msgspec.json.encode(Memory(os.urandom(16))))
            self.memory = msgspec.json.decode(self._path.read_bytes(), type=Memory)
            # Machines that are cloned from one disk have the same file.
            machine_id = _MACHINE_ID.read_bytes() if os.access(_MACHINE_ID, os.R_OK) else b""
            self.identity = hashlib.sha256(self.memory.random + machine_id).digest()
        except (OSError, ValueError, msgspec.DecodeError) as error:
            self.close()
            hint = "name a writable --state-dir, or delete the file if it is damaged"
            raise ProcessError(f"the identity of NFS clients cannot be kept in {self._path}: {error}", hint) from error

    def save(self) -> None:
        """Store `memory` durably."""
        try:
            replace_file(self._path, msgspec.json.encode(self.memory))
        except OSError as error:
            self._log("nfs-memory", f"warning: {self._path} cannot be written ({error}); {_AFTER_RESTART}")

    def close(self) -> None:
        """Leave the file to the next proxy."""
        self._lock.close()
