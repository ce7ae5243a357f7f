"""The image of a description with `[nfs]`. It runs SPARE's own NFS server, and has no generic adapter."""

import shlex
from itertools import pairwise
from pathlib import Path
from typing import Final

from msgspec import structs

from exec_wrapper.protocol.sql.signing import PUBLIC_KEY
from images.manifest import Manifest
from images.recipe import ImageDefinition, RecipeFile, RecipeStep, load_recipe
from images.services.front_key import VERIFYING_PACKAGE, public_half
from images.services.schema import FRONT_KEY, SECRETS_DIRECTORY, Nfs, ServiceDescription
from images.services.secrets import ensure_secrets

DATA_DIRECTORY: Final = "/var/lib/spare-nfs"
_KEY_FILE: Final = f"{SECRETS_DIRECTORY}/{PUBLIC_KEY}"
_WRAPPER: Final = 'exec python3 -m exec_wrapper --link "$SPARE_LINK" --image "$SPARE_IMAGE" exec_wrapper.nfs'
_MINIMAL_RECIPE: Final = "key-value"
"""Supplies the kernel and the basic packages."""
_FIXED_MIB: Final = 2048
"""For the system, the usual write-ahead log and the recent replies."""
_DISK_PER_QUOTA: Final = 6
"""See docs/internals/formats/nfs-rows.md, "Space on the disk"."""


def define_nfs(service: ServiceDescription, nfs: Nfs, directory: Path, secrets_directory: Path) -> ImageDefinition:
    """Like `compiler.define_service`. The image holds no secret, only the public half of the front key."""
    key = public_half(ensure_secrets(secrets_directory, [FRONT_KEY])[FRONT_KEY])
    minimal = load_recipe(_MINIMAL_RECIPE)
    recipe = structs.replace(
        minimal,
        packages=tuple(sorted({*minimal.packages, VERIFYING_PACKAGE})),
        name=service.name,
        summary=service.summary,
        release=service.release,
        memory_mib=service.memory_mib,
        disk_mib=service.disk_mib,
        entry=f"{_WRAPPER} {shlex.join(adapter_arguments(nfs))}",
        files=(RecipeFile(_KEY_FILE, key.decode()),),
        steps=(RecipeStep("creating the data directory", f"mkdir -m 700 {DATA_DIRECTORY}"),),
        variants={},
    )
    return ImageDefinition(service.name, recipe, None, False, directory)


def adapter_arguments(nfs: Nfs) -> list[str]:
    """Return the arguments of `exec_wrapper.nfs` in a domain."""
    return [
        *("--directory", DATA_DIRECTORY, "--front-key", _KEY_FILE),
        *(("--revision", str(nfs.revision)) if nfs.revision > 1 else ()),
        *("--export", nfs.export, "--quota-bytes", str(nfs.quota_mib << 20)),
        *(() if nfs.root_squash else ("--no-root-squash",)),
    ]


def disk_mib_min(quota_mib: int) -> int:
    """Return the smallest disk for a quota."""
    return _DISK_PER_QUOTA * quota_mib + _FIXED_MIB


def settings_of(manifest: Manifest) -> Nfs | None:
    """Return the settings of an image, or None if it is not an NFS server."""
    if not manifest.entry.startswith(f"{_WRAPPER} "):
        return None
    words = shlex.split(manifest.entry)
    values = dict(pairwise(words))
    quota_mib = int(values["--quota-bytes"]) >> 20
    return Nfs(
        export=values["--export"],
        quota_mib=quota_mib,
        root_squash="--no-root-squash" not in words,
        revision=int(values.get("--revision", 1)),
    )
