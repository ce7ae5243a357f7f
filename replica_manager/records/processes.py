"""Records which processes of a cell were started on this machine, in one small JSON file per member."""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import msgspec

from replica_manager.config.paths import CellPaths, MemberKind
from replica_manager.system.durable_files import replace_file
from replica_manager.system.processes import ProcessIdentity, identify, is_alive


class ProcessRecord(msgspec.Struct, frozen=True):
    """One started process."""

    kind: MemberKind
    member: int
    identity: ProcessIdentity
    log: str
    """The file that receives the process's stdout and stderr."""
    log_offset: int
    """The size of that file when the process started. Earlier bytes are from previous process runs."""

    @property
    def name(self) -> str:
        """The member's display name, such as `server 0`."""
        return f"{self.kind} {self.member}"

    @property
    def log_path(self) -> Path:
        """`log` as a path."""
        return Path(self.log)

    @property
    def is_alive(self) -> bool:
        """Whether the process is still running."""
        return is_alive(self.identity)


class ProcessRecords:
    """The process records and hold markers in one directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def write(self, record: ProcessRecord) -> None:
        """Write `record` atomically, so that a reader never sees a partial file."""
        self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        replace_file(self._directory / f"{record.kind}-{record.member}.json", msgspec.json.encode(record))

    def remove(self, kind: MemberKind, member: int) -> None:
        """Forget a process that has exited and is not to be restarted."""
        (self._directory / f"{kind}-{member}.json").unlink(missing_ok=True)

    def read(self) -> Sequence[ProcessRecord]:
        """Return all records, servers first. Unreadable and invalid files are skipped."""
        records = []
        for path in sorted(self._directory.glob("*.json")):
            try:
                records.append(msgspec.json.decode(path.read_bytes(), type=ProcessRecord))
            except msgspec.DecodeError, UnicodeDecodeError, OSError:
                continue
        return sorted(records, key=lambda record: (record.kind, record.member))

    def hold(self, kind: MemberKind, member: int) -> None:
        """Mark a member as stopped by the operator, so that the supervisor does not restart it."""
        self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        replace_file(self._hold_mark(kind, member), b"")

    @contextmanager
    def holding(self, kind: MemberKind, member: int) -> Iterator[None]:
        """Like `hold`, until the block or this process ends. A killed command must not keep a member down."""
        self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        replace_file(self._hold_mark(kind, member), msgspec.json.encode(identify(os.getpid())))
        try:
            yield
        finally:
            self.release(kind, member)

    def release(self, kind: MemberKind, member: int) -> None:
        """Remove the mark that `hold` sets. Idempotent."""
        self._hold_mark(kind, member).unlink(missing_ok=True)

    def is_held(self, kind: MemberKind, member: int) -> bool:
        """Return whether the operator has stopped this member, or a running command is restarting it."""
        try:
            holder = self._hold_mark(kind, member).read_bytes()
        except FileNotFoundError:
            return False
        return not holder or is_alive(msgspec.json.decode(holder, type=ProcessIdentity))

    def _hold_mark(self, kind: MemberKind, member: int) -> Path:
        return self._directory / f"{kind}-{member}.held"


class SupervisorRecord(ProcessIdentity, frozen=True):
    """Identifies the supervisor process and the release that it runs."""

    release: str = ""
    """Empty in records of release 0.1.0."""


def find_supervisor(paths: CellPaths) -> ProcessIdentity | None:
    """Return the identity of the running supervisor, or `None` if none is running."""
    try:
        identity = msgspec.json.decode(paths.supervisor_record.read_bytes(), type=ProcessIdentity)
    except OSError, msgspec.DecodeError, UnicodeDecodeError:
        return None
    return identity if is_alive(identity) else None


Reporter = Callable[[str], None]
"""Receives one progress line for the operator."""
