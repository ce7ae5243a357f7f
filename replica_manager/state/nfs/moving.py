"""Converts between the state files of an NFS site and directory trees.

A dump is a private directory with the tree in `files`, so that other users cannot reach its devices and set-user-id
programs.
"""

import contextlib
import itertools
import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from exec_wrapper.nfs.layout import SERVICE, STATE_FORMAT
from exec_wrapper.records import QUOTA_BYTES_DEFAULT
from exec_wrapper.records.encoding import Row, decode_snapshot, encode_snapshot
from exec_wrapper.state_parts import cut_into_parts
from replica_manager.config.schema import Config
from replica_manager.hypervisor.boot_image import runs_command
from replica_manager.records.state_files.fitting import require_service
from replica_manager.records.state_files.state_disk import OpenStateFile, StateFileWriter
from replica_manager.records.state_files.state_file import IMPORT_POINT, StateHead
from replica_manager.services.errors import ServiceError
from replica_manager.state.moving import Commands, Target, named_source, require_absent, scratch_directory
from replica_manager.state.nfs.packing import pack_tree
from replica_manager.state.nfs.table import Table
from replica_manager.state.nfs.unpacking import unpack_tree
from replica_manager.system.durable_files import sync_directory
from replica_manager.system.system_calls import sync_file_system

TREE: Final = "files"
INCOMPLETE: Final = "incomplete"
"""Lies beside a tree that lacks files, so that no import takes it for the whole export."""


class NfsMover:
    """Imports and dumps a tree on this machine, without an instance of the service."""

    def __init__(
        self, quota_bytes: int, tell: Callable[[str], None], image_id: str = "", paths: Sequence[str] = ()
    ) -> None:
        """An import must fit into `quota_bytes`. `tell` receives progress lines. `paths` limit a dump."""
        self._quota_bytes, self._tell, self.image_id = quota_bytes, tell, image_id
        self._paths, self.missing_count = paths, 0
        """The files that the last dump should have had, but lacks."""

    def default_commands(self) -> Commands:
        """An upgrade runs none."""
        return ()

    def require_commands(self, commands: Commands) -> None:
        """Raise `ServiceError` if there are any."""
        if commands:
            raise ServiceError("An NFS site has no management commands.", "Leave out --run.")

    def migrate(self, old: Path, commands: Commands, target: Target) -> str:
        """Copy the rows of a state file, so that file handles stay valid. Return the new file's digest."""
        self.require_commands(commands)
        require_absent(target.path)
        with (
            OpenStateFile(old) as opened,
            contextlib.closing(StateFileWriter(target.path, may_overwrite=False)) as writer,
        ):
            found = opened.verify()
            require_service(found, str(old), SERVICE)
            return _write_state(writer, found.head, map(found.part, range(found.part_count)))

    def import_tree(self, tree: Path, target: Target) -> str:
        """Write a state file with the content of `tree`, and return its digest."""
        require_absent(target.path)
        if target.path.parent.resolve().is_relative_to(tree.resolve()):
            hint = "Name a file outside the tree with --to, or move the site's directory out of the tree."
            raise ServiceError(f"The new state would be written inside {tree}, and be imported itself.", hint)
        self._tell(f"reading {tree}")
        with (
            contextlib.closing(StateFileWriter(target.path, may_overwrite=False)) as writer,
            _scratch_table(target.path.parent) as (rows, scratch),
        ):
            pack_tree(tree, rows, self._quota_bytes, scratch, self._tell)
            now_us = time.time_ns() // 1000
            head = StateHead(target.cell, SERVICE, STATE_FORMAT, target.part_bytes_max, IMPORT_POINT, now_us, 0)
            return _write_state(writer, head, cut_into_parts(encode_snapshot(rows.scan()), target.part_bytes_max))

    def dump(self, state: Path, directory: Path) -> list[Path]:
        """Dump the state file `state` into the new `directory`, and return the path of the tree."""
        with OpenStateFile(state) as opened:
            found = opened.verify()
            require_service(found, str(state), SERVICE)
            if found.head.state_format > STATE_FORMAT:
                message = f"{state} has state format {found.head.state_format}, but this release reads {STATE_FORMAT}."
                raise ServiceError(message, "Dump it with the release that wrote it.")
            try:
                return self.dump_rows(decode_snapshot(map(found.part, range(found.part_count)))[1], directory)
            except ValueError as error:
                raise ServiceError(f"{state} cannot be dumped: {error}.", "Dump a disk or another backup.") from error

    def dump_rows(self, source: Iterable[Row], directory: Path) -> list[Path]:
        """Like `dump`, from the rows of a state."""
        require_absent(directory)
        self._tell("writing the files")
        with _scratch_table(directory.parent) as (rows, scratch):
            rows.update(source)
            (complete := scratch / "complete").mkdir(0o700)
            self.missing_count = unpack_tree(rows, complete / TREE, scratch, self._tell, self._paths)
            if self.missing_count or self._paths:
                (complete / INCOMPLETE).write_text(
                    "This dump has only a part of the export's files or of their rights.\n"
                )
            # The operator may delete the cell as soon as the dump is reported. Syncing each file would be far slower.
            try:
                sync_file_system(complete)
            except OSError as error:
                message = f"The dump cannot be synced to {directory.parent}: {error.strerror}."
                raise ServiceError(message, "Choose another disk.") from error
            require_absent(directory)
            complete.rename(directory)
        sync_directory(directory.parent)
        return [directory / TREE]


def find_tree(dump: Path | None, files: Sequence[str]) -> Path:
    """Return the tree that the operator has named, either as a dump or with `--files`."""
    trees = [*(named_source("--files", path) for path in files), *([dump / TREE] if dump else [])]
    if len(trees) != 1:
        raise ServiceError("An NFS site has exactly one tree.", "Specify either a dump or one --files DIR.")
    if dump and (dump / INCOMPLETE).exists():
        hint = f"To import it although the other files will be missing, use --files {trees[0]}"
        raise ServiceError(f"{dump} has only a part of the export's files.", hint)
    if dump and list(dump.iterdir()) != trees:
        message = f"{dump} is not the dump of an NFS site, which contains only the directory `{TREE}`."
        raise ServiceError(message, f"To import it as the tree itself, use --files {dump}")
    if not trees[0].is_dir():
        raise ServiceError(f"{trees[0]} is not a directory.", "Name the directory whose content the site should serve.")
    return trees[0]


def command_quota_bytes(config: Config) -> int | None:
    """Return the quota if `[service] command` runs the NFS server, and otherwise None."""
    if not runs_command(config) or "exec_wrapper.nfs" not in config.service.command:
        return None
    text = command_option(config, "--quota-bytes") or str(QUOTA_BYTES_DEFAULT)
    if not text.isdecimal():
        raise ServiceError(f"[service] command has --quota-bytes {text!r}.", "Set it to a number of bytes.")
    return int(text)


def command_option(config: Config, option: str) -> str:
    """Return the value of an option in `[service] command`; empty if it is not given."""
    words = (part for word in config.service.command for part in word.split("=", word.startswith("--")))
    return dict(itertools.pairwise(words)).get(option, "")


def _write_state(writer: StateFileWriter, head: StateHead, parts: Iterable[bytes]) -> str:
    writer.begin(head)
    for part, following in itertools.pairwise(itertools.chain(parts, [None])):
        writer.add(part or b"", is_last=following is None)
    writer.finish()
    return writer.content_digest.hex()


@contextlib.contextmanager
def _scratch_table(parent: Path) -> Iterator[tuple[Table, Path]]:
    try:
        with scratch_directory(parent) as scratch, contextlib.closing(Table(scratch / "rows")) as rows:
            yield rows, scratch
    except sqlite3.Error as error:
        hint = "That disk needs room for three times the size of the files."
        raise ServiceError(f"A scratch file in {parent} cannot be written: {error}.", hint) from error
