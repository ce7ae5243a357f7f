"""The directories of a real cell: how they are set up, what is done to them behind its back, and what they show."""

import contextlib
import gzip
import hashlib
import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from images.catalog import Image
from replica_manager.admin.local_catalog import local_catalog
from replica_manager.config.loader import load
from replica_manager.deploy.machine.cell import LocalCell
from replica_manager.deploy.member_files import MEMBER_ENTRY
from tests.restores.record import Names
from tests.restores.service import UNSYNCED

TRUST_FILES = ("authority.key", "authority.crt", "handovers", "membership.json")


class Premises:
    """Every place ends in `NAME/state` or `NAME`, from which the service learns the name of its cell."""

    def __init__(self, cell: LocalCell) -> None:
        self._cell, self.home = cell, cell.file.parent
        top, name = self.home.parent, self.home.name
        self._moved, self.copy, self._run = top / "moved" / name, top / "copy" / name, top / f"run-{name}"
        self._outside, self._unwanted = top / "disks" / name / "state", top / "unwanted" / name / "state"
        self._former_text, self._deleted = "", dict[Path, bytes]()

    @property
    def directory(self) -> Path:
        return self._cell.file.parent

    def edit(self, old: str, new: str) -> None:
        text = self._cell.file.read_text()
        assert old in text, old
        self._cell.file.write_text(text.replace(old, new))

    def reload(self, directory: Path) -> None:
        LocalCell.__init__(self._cell, load(directory / self._cell.file.name))

    def _put_storage(self, place: Path) -> None:
        self._cell.file.write_text(re.sub(r"(?m)^storage = .*\n", "", self._cell.file.read_text()))
        for server in self._cell.servers:
            storage = json.dumps([str(place / f"{server}{half}") for half in "ab"])
            self.edit(f"[[server]]\nid = {server}\n", f"[[server]]\nid = {server}\nstorage = {storage}\n")

    # -- what is done to them ----------------------------------------------------------------------------------

    def set_up(self, setting: str) -> None:
        match setting:
            case "use_outside_storage":
                self._put_storage(self._outside)
            case "use_outside_runtime":
                self.edit('runtime_dir = "run"', f'runtime_dir = "{self._run}"')
            case "use_supervisor":
                self.edit('restart = "never"', 'restart = "always"')
            case "use_images":
                self.edit("[service]\n", '[service]\nimage = "list"\n')
                self.edit('"--directory"', '"{program}", "--directory"')
                self.edit("[recovery]\n", "[recovery]\nproving_votes = 2\n")
            case "use_no_repository":
                self._cell.file.write_text(re.sub(r"\[backup\][^[]*", "", self._cell.file.read_text()))
        self.reload(self.home)

    def disturb(self, text: str) -> None:
        match text.split():
            case ["move"]:
                self._moved.parent.mkdir(exist_ok=True)
                self.reload(self.home.rename(self._moved))
            case ["edit", key]:
                self._former_text = self._cell.file.read_text()
                if key == "storage":
                    self._put_storage(self._unwanted)
                else:
                    self.edit('state_dir = "state"', f'state_dir = "{self._unwanted}"')
            case ["delete", name] if (file := self._cell.paths.keys / name).exists():
                self._deleted[file] = file.read_bytes()
                file.unlink()

    def undo(self) -> None:
        if self.directory != self.home:
            self.reload(self._moved.rename(self.home))
        if self._former_text:
            self._cell.file.write_text(self._former_text)
        for file, content in self._deleted.items():
            if not file.exists():
                file.touch(0o600)
                file.write_bytes(content)
        self._former_text, self._deleted = "", {}

    def copy_directory(self) -> None:
        """Files may vanish while a running cell is copied."""
        shutil.rmtree(self.copy, ignore_errors=True)
        self.copy.parent.mkdir(exist_ok=True)
        subprocess.run(["cp", "-a", self.directory, self.copy], check=False)

    def lose_unsynced(self) -> None:
        for file in self._files():
            if file.name == UNSYNCED:
                file.unlink()

    def thin_out(self, number: int) -> None:
        """Delete a part of the newest kept state. Which one depends on `number` and on the cell's writes."""
        time = max(self.kept_times())
        files = [file for file in self._files() if time in str(file)]
        parts = sorted({file.parent for file in files if _is_of_a_domain(file) or file.name == "agreement.db"})
        shutil.rmtree(parts[(number + len(self.traces())) % len(parts)])

    def damage_images(self) -> None:
        for image in local_catalog(self._cell.config).list():
            image.disk.unlink()
            image.disk.write_bytes(b"damaged")

    def rotate(self, how: str) -> None:
        """As logrotate does with `compress`, and with `create`, `nocreate` or `copytruncate`."""
        for log in self._cell.paths.log_directory.glob("*audit-*.log"):
            content = log.read_bytes()
            if how == "copytruncate":
                os.truncate(log, 0)
            else:
                log.unlink()
            if how == "create":
                log.touch(0o600)
            with gzip.open(f"{log}.gz", "ab") as file:
                file.write(content)

    # -- what they show ----------------------------------------------------------------------------------------

    def _files(self, *places: Path) -> Iterator[Path]:
        for place in places or (self._cell.paths.state_dir, self._outside):
            yield from (Path(directory, name) for directory, _, names in os.walk(place) for name in names)

    def traces(self) -> Names:
        return Names().union(*map(traces_in, self._files()))

    def loaded_disks(self) -> frozenset[str]:
        disks = [file.parent for file in self._files() if _is_of_a_domain(file)]
        return frozenset(f"{disk.name} in {disk.parent}" for disk in disks)  # A kept state may have the same names.

    def unknown_files(self) -> set[str]:
        """Return the entries of the members' directories that SPARE does not know. `a` and `b` are `storage`."""
        names = {path.name for path in self._cell.paths.state_dir.glob("[sw][0-9]/*")} - {"a", "b"}
        return {name for name in names if not re.fullmatch(MEMBER_ENTRY, name)}

    def kept_times(self) -> set[str]:
        return {path.name.rpartition("-")[2] for path in self._cell.paths.state_dir.glob("*.former-cell-*")}

    def images(self) -> dict[str, bool]:
        return {image.image_id: _is_intact(image) for image in local_catalog(self._cell.config).list()}

    def order_count(self) -> int:
        """Only the record of a read says how many like it were omitted."""
        logs = list(self._cell.paths.log_directory.glob("*audit-*.log*"))
        content = b"".join(gzip.decompress(log.read_bytes()) if log.suffix == ".gz" else _read(log) for log in logs)
        return sum(b'"kind":"command"' in line and b'"omitted"' not in line for line in content.splitlines())

    def keys(self) -> dict[str, bytes]:
        """A certificate may be issued again for the same key, so its content does not count."""
        files = [file for name in TRUST_FILES if (file := self._cell.paths.keys / name).exists()]
        return {file.name: b"" if file.suffix == ".crt" else file.read_bytes() for file in files}

    def strays(self) -> list[str]:
        former = [self.home] * (self.directory != self.home and self.home.exists())
        disks = [path for path in self._unwanted.rglob("s[0-9]*") if path.is_dir()]
        return sorted(map(str, (*former, *disks)))

    def fingerprint(self) -> dict[str, str]:
        """Return a digest of each of the cell's files, or what stays the same while it runs and renews itself."""
        if any(one.is_alive for one in self._cell.records()):
            return {"orders": str(self.order_count())} | {disk.partition(".")[0]: "" for disk in self.loaded_disks()}
        return {str(one): hashlib.sha256(_read(one)).hexdigest() for one in self._files(self.directory, self._outside)}


def traces_in(file: Path) -> Names:
    data = _read(file)
    found = re.findall(rb"<<<(\w+)>>>", data)
    found += [bytes.fromhex(one.decode()) for one in re.findall(rb'"3c3c3c((?:\w\w)+?)3e3e3e', data)]
    return Names(one.decode() for one in found)


def _is_intact(image: Image) -> bool:
    files = image.manifest.files.items()
    return all(hashlib.sha256(_read(image.directory / name)).hexdigest() == file.digest for name, file in files)


def _is_of_a_domain(file: Path) -> bool:
    return file.name == "list.json" and bool(re.fullmatch(r"s\d+\.g\d+", file.parent.name))


def _read(file: Path) -> bytes:
    """A running cell deletes files at any time, and a crashed one leaves sockets."""
    with contextlib.suppress(FileNotFoundError):
        if file.is_file():
            return file.read_bytes()
    return b""
