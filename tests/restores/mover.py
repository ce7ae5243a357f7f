"""Converts the list service's data for `spare service import`, `upgrade` and `dump`, which otherwise need an image."""

import json
import shutil
from collections.abc import Iterable
from pathlib import Path

from exec_wrapper.records import QUOTA_BYTES_DEFAULT
from exec_wrapper.records.encoding import Row
from exec_wrapper.records.table import write_table
from replica_manager.deploy import service_data
from replica_manager.records.state_files.state_disk import OpenStateFile
from replica_manager.state.moving import Commands, Target
from replica_manager.state.nfs.moving import NfsMover
from replica_manager.state.rescue import nfs_disks
from tests.restores.service import UNSYNCED


class ListMover(NfsMover):
    def migrate(self, old: Path, commands: Commands, target: Target) -> str:
        with OpenStateFile(old) as file:
            shutil.copy(old, target.path)
            return file.verify().content_digest.hex()

    def import_tree(self, tree: Path, target: Target) -> str:
        return self.migrate(tree / "exported.state", (), target)

    def dump(self, state: Path, directory: Path) -> list[Path]:
        with OpenStateFile(state) as file:
            found = file.verify()
            return self.dump_rows(_rows(json.loads(b"".join(map(found.part, range(found.part_count))))), directory)

    def dump_rows(self, source: Iterable[Row], directory: Path) -> list[Path]:
        directory.mkdir()
        (directory / "list").write_bytes(b"".join(value for _, value in source))
        return [directory / "list"]


def _rows(items: list[str]) -> list[Row]:
    return [(b"%08d" % index, bytes.fromhex(item[:64])) for index, item in enumerate(items)]


def _copy_as_store(_config: object, disk: Path, target: Path) -> Path | None:
    """Give the rescue the list as the record store that it reads."""
    if not (files := [file for name in ("list.json", UNSYNCED) if (file := disk / name).exists()]):
        return None
    cursor, items = max(json.loads(file.read_text()) for file in files)
    target.mkdir()
    write_table(target, _rows([item for _, item in items]), cursor, QUOTA_BYTES_DEFAULT)
    return next(target.glob("records-*.db"))


REPLACEMENTS = (
    (nfs_disks, "_copy_store", _copy_as_store),
    (service_data, "open_mover", lambda *_: ListMover(0, print, "list")),
)
