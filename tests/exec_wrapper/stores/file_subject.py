"""A service that makes seeded changes to a directory."""

import os
import random
import shutil
from pathlib import Path

from exec_wrapper.stores.files.store import FileStore

NAMES = ["a", "b", "a.b", "c d", "é", os.fsdecode(b"\xff\n")]
SIZES = [0, 1, 4095, 4096, 4097, 70_000]


class FileSubject:
    """Uses few names, so that paths are reused and change their kind."""

    def __init__(self, directory: Path, name: str = "files", **options) -> None:
        self.root = directory / "live"
        self.root.mkdir(parents=True, exist_ok=True)
        self.store = FileStore(name, self.root, directory / "shadow", **options)

    def change(self, seed: int) -> None:
        source = random.Random(seed)
        for _ in range(source.randint(1, 6)):
            step = source.choice([self._write] * 3 + [self._patch, self._mkdir, self._rename] * 2 + [self._other])
            step(source)
        with (self.root / "log").open("ab") as log:
            log.write(b"%d\n" % seed)
        stamp(self.root / "log", seed)

    def change_unsupported(self) -> str:
        os.mkfifo(self.root / "queue")
        return "queue"

    def _paths(self) -> list[Path]:
        return sorted(path for path in self.root.rglob("*") if path.name in NAMES)

    def _cleared_path(self, source: random.Random, apart_from: Path | None = None) -> Path | None:
        directories = [self.root, *(path for path in self._paths() if path.is_dir() and not path.is_symlink())]
        path = source.choice(directories) / source.choice(NAMES)
        if apart_from is not None and (path.is_relative_to(apart_from) or apart_from.is_relative_to(path)):
            return None
        remove(path)
        return path

    def _write(self, source: random.Random) -> None:
        path = self._cleared_path(source)
        path.write_bytes(source.randbytes(source.choice(SIZES)))
        stamp(path, source.randrange(3))

    def _patch(self, source: random.Random) -> None:
        if files := [path for path in self._paths() if path.is_file() and not path.is_symlink()]:
            path = source.choice(files)
            with path.open("r+b") as file:
                file.seek(source.choice(SIZES))
                file.write(source.randbytes(source.choice([1, 5000])))
                if source.random() < 0.3:
                    file.truncate(source.choice(SIZES))
            stamp(path, source.randrange(3))

    def _mkdir(self, source: random.Random) -> None:
        (self._cleared_path(source) / source.choice(NAMES)).mkdir(source.choice([0o755, 0o700]), parents=True)

    def _rename(self, source: random.Random) -> None:
        if paths := self._paths():
            path = source.choice(paths)
            if target := self._cleared_path(source, apart_from=path):
                path.rename(target)

    def _other(self, source: random.Random) -> None:
        path = self._cleared_path(source)
        if source.random() < 0.5:
            path.symlink_to(source.choice(["missing", "log"]))
        if paths := [path for path in self._paths() if not path.is_symlink()]:
            source.choice(paths).chmod(source.choice([0o700, 0o775, 0o2775]))


def stamp(path: Path, second: int) -> None:
    """Set the modification time, as the shim does."""
    os.utime(path, ns=(0, (1_700_000_000 + second) * 10**9 + 123_000))


def remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
