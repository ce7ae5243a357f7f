"""The container images that a catalog has fetched, each in a directory that is named after its digest."""

import os
import shutil
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from images.catalog import Catalog
from images.containers.configuration import Configuration
from images.manifest import file_digest

CACHE_DIRECTORY: Final = ".container-images"
TREE_FILE: Final = "tree.tar"
RECENT_S: Final = 3600
"""An image that was opened this recently is not pruned, because a running build may still need it."""
_RECORD_FILE: Final = "record.json"


@dataclass(frozen=True, slots=True)
class ContainerImage:
    """A container image in the cache."""

    digest: str
    """`sha256:...` of its manifest, or of its index if it has several platforms."""
    config: Configuration
    tree: Path
    """An archive with the result of applying all layers."""
    size_mib: int
    """What those files occupy on a domain's disk."""


class _Record(msgspec.Struct, frozen=True):
    config: Configuration
    size_mib: int
    tree_digest: str


def cache_directory(catalog: Catalog) -> Path:
    """Create and return the cache. It is private, because images are unpacked there with their set-user-ID files."""
    directory = catalog.directory.absolute() / CACHE_DIRECTORY
    directory.mkdir(0o700, parents=True, exist_ok=True)
    directory.chmod(0o700)
    return directory


def find(cache: Path, digest: str) -> ContainerImage | None:
    """Return the image with this digest, or None if it is missing or damaged."""
    entry = cache / _entry_name(digest)
    try:
        record = msgspec.json.decode((entry / _RECORD_FILE).read_bytes(), type=_Record)
        os.utime(entry)
        is_intact = file_digest(entry / TREE_FILE) == record.tree_digest
    except FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError:
        return None
    return ContainerImage(digest, record.config, entry / TREE_FILE, record.size_mib) if is_intact else None


def add(cache: Path, fresh: ContainerImage) -> ContainerImage:
    """Move an image into the cache. After a crash in between, `find` takes it for damaged."""
    entry, record = cache / _entry_name(fresh.digest), fresh.tree.with_name(_RECORD_FILE)
    record.write_bytes(msgspec.json.encode(_Record(fresh.config, fresh.size_mib, file_digest(fresh.tree))))
    entry.mkdir(exist_ok=True)
    tree = fresh.tree.replace(entry / TREE_FILE)
    record.replace(entry / _RECORD_FILE)
    return ContainerImage(fresh.digest, fresh.config, tree, fresh.size_mib)


def unused(catalog: Catalog, deleted_ids: frozenset[str] = frozenset()) -> list[str]:
    """Return the digests that no image of the catalog was built from, apart from the images in `deleted_ids`."""
    origins = (image.manifest.container for image in catalog.list() if image.image_id not in deleted_ids)
    needed = {origin.digest for origin in origins if origin is not msgspec.UNSET}
    entries = (catalog.directory / CACHE_DIRECTORY).glob(_entry_name("sha256:*"))
    idle = {entry.name.replace("-", ":") for entry in entries if time.time() - entry.stat().st_mtime > RECENT_S}
    return sorted(idle - needed)


def remove(catalog: Catalog, digest: str) -> None:
    """Delete an image. A tag stays pinned to it, so a later build fetches the same one again."""
    shutil.rmtree(catalog.directory / CACHE_DIRECTORY / _entry_name(digest))


def _entry_name(digest: str) -> str:
    return digest.replace(":", "-")
