"""Dumps the tree of an NFS site from the disks of its domains. As in `disks`, the latest copy wins.

A domain writes each change to its database or its redo file before it votes, but syncs only now and then. After a power
cut, the last acknowledged writes may thus be only in the servers' logs; see `completeness`.
"""

import hashlib
import shutil
import sqlite3
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

from exec_wrapper.nfs.layout import split_key
from exec_wrapper.records.encoding import Row, encode_snapshot, row_bytes
from exec_wrapper.records.table import LIVE_ROWS, Table, checksum, connect, read_head
from exec_wrapper.scrub.steps import Damage
from images.services.nfs_image import DATA_DIRECTORY
from replica_manager.admin.local_catalog import local_catalog
from replica_manager.config.schema import Config
from replica_manager.hypervisor.boot_image import runs_command
from replica_manager.hypervisor.disk_reader import copy_directory, copy_from_disk
from replica_manager.hypervisor.interface import HypervisorError
from replica_manager.services.errors import ServiceError
from replica_manager.state.moving import scratch_directory
from replica_manager.state.nfs.moving import NfsMover, command_option
from replica_manager.state.rescue.disks import Copy, Rescued

_ROW_BYTES_MAX: Final = 1024 * 1024
"""Far more than the largest row of the service, which is a block."""


def rescue_tree(
    config: Config, mover: NfsMover, disks: Sequence[Path], directory: Path, tell: Callable[[str], None]
) -> Rescued:
    """Dump the latest copy on `disks` into the new `directory`. The disks are not modified.

    Raises:
        ServiceError: no disk has a state, or one cannot be read. That one might have had the latest copy.
    """
    digests: dict[Copy, bytes] = {}
    stores: dict[bytes, Path] = {}
    with scratch_directory(directory.parent) as scratch:
        for index, disk in enumerate(dict.fromkeys(map(Path.resolve, disks))):
            try:
                if (store := _copy_store(config, disk, scratch / str(index))) is None:
                    continue
                cursor, digest = _examine(store)
            except (HypervisorError, Damage, sqlite3.Error, OSError, TypeError, ValueError, struct.error) as error:
                hint = "To read only the other disks, name them with --disk."
                raise ServiceError(f"{disk} cannot be read: {error}", hint) from error
            tell(f"{disk.name} has the writes before request {cursor}")
            digests[Copy(cursor, True, disk)] = digest
            if stores.setdefault(digest, store) != store:
                shutil.rmtree(store.parent)
        if not digests:
            raise ServiceError("No disk holds a state of this service.", "Run the command on a server's host.")
        # Among the latest copies, prefer the content that most disks have.
        equals = {copy: [other.disk for other in digests if digests[other] == digests[copy]] for copy in digests}
        source = max(digests, key=lambda copy: (copy.cursor, len(equals[copy])))
        paths = mover.dump_rows(_rows(stores[digests[source]]), directory)
    return Rescued(paths, source, [disk for disk in equals[source] if disk != source.disk])


def _copy_store(config: Config, disk: Path, target: Path) -> Path | None:
    """Copy the store's directory, and return its newest database, with the updates of the redo file."""
    if runs_command(config):
        source = disk / command_option(config, "--directory").replace("{disk}", str(disk))
        copied = copy_directory(source, target)
    else:
        bases = [image.disk for image in local_catalog(config).list()]
        (copied,) = copy_from_disk(disk, [Path(DATA_DIRECTORY)], target, bases)
    if copied is None:
        return None
    if any(path.is_symlink() for path in copied.iterdir()):  # The store would open a file of this host.
        raise Damage("its store contains a symbolic link")
    newest = max(copied.glob("records-*[0-9].db"), key=lambda path: (len(path.name), path.name), default=None)
    if newest is not None:
        with closing(Table(copied, _open)) as table:
            if table.path != newest:
                raise Damage(f"its store contains the unknown file {newest.name!r}")
    return newest


def _examine(store: Path) -> tuple[int, bytes]:
    """Return the cursor, and the digest of the rows."""
    digest = hashlib.sha256()
    for piece in encode_snapshot(_rows(store)):
        digest.update(piece)
    with closing(_open(store)) as database:
        return read_head(database, Path(store.name)).cursor, digest.digest()


def _rows(store: Path) -> Iterator[Row]:
    with closing(_open(store)) as database:
        missing_bytes, previous = read_head(database, Path(store.name)).used_bytes, b""
        query = f"SELECT key, value, checksum FROM {LIVE_ROWS} ORDER BY key"  # noqa: S608 - a constant
        for key, value, stored in database.execute(query):
            if (type(key), type(value)) != (bytes, bytes) or key <= previous or stored != checksum(key, value):
                inode = split_key(key)[1] if isinstance(key, bytes) else 0
                raise Damage(f"a row of inode {inode} is damaged" if inode else "a row is damaged")
            missing_bytes, previous = missing_bytes - row_bytes(key, value), key
            yield key, value
    if missing_bytes:
        raise Damage("its rows do not have their recorded size")


def _open(store: Path) -> sqlite3.Connection:
    """Open an untrusted database. Views are refused, because one could compute rows without end."""
    database = connect(store)
    database.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, _ROW_BYTES_MAX)
    database.executescript("PRAGMA trusted_schema = OFF; PRAGMA cell_size_check = ON")
    database.set_authorizer(lambda *access: sqlite3.SQLITE_OK if access[-1] is None else sqlite3.SQLITE_DENY)
    return database
