"""A repository of plain directories. The real restic needs most of a second to derive its key at every call."""

import shutil
import tarfile
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any, Self

from replica_manager.state.backups.directory import BackupError
from replica_manager.state.backups.restic import Restic, ResticFailed


class FakeRestic(Restic):
    def __init__(self, directory: Path) -> None:
        super().__init__(str(directory), directory)
        self.directory = directory
        self.tags: dict[str, list[str]] = {}
        self.is_down = False

    def cached(self) -> Self:
        return self

    def snapshots(self, tags: Sequence[str]) -> list[dict[str, Any]]:
        return [{"id": name, "tags": own} for name, own in list(self.tags.items()) if set(tags) <= set(own)]

    def store(self, directory: Path, host: str, tags: Sequence[str], parent: str = "") -> str:
        if self.is_down or (parent and parent not in self.tags):
            raise BackupError("restic backup has failed")
        shutil.copytree(directory, self.directory / (name := uuid.uuid4().hex))
        self.tags[name] = list(tags)
        return name

    def fetch(self, snapshot: str, name: str, file: IO[bytes]) -> None:
        if snapshot not in self.tags:
            raise ResticFailed("restic dump has failed")
        if name != "/":
            file.write((self.directory / f"{snapshot}{name}").read_bytes())
            return
        with tarfile.open(fileobj=file, mode="w") as archive:
            archive.add(self.directory / snapshot, ".")

    def forget(self, snapshots: Sequence[str], *, prunes: bool = False) -> None:
        for name in snapshots:
            if self.tags.pop(name, None):
                shutil.rmtree(self.directory / name)
