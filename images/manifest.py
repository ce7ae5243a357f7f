"""The manifest, which describes an image and defines its identity.

An image's digest is the SHA-256 of its `manifest.json`, and the manifest contains the digest of every other file. It
records no build time, build path or host name, which would differ between two builds of the same inputs.
"""

import hashlib
import re
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec

from images.errors import ImageCorrupt
from images.input_limits import load_json

MANIFEST_FILE: Final = "manifest.json"
KERNEL_FILE: Final = "vmlinuz"
INITRD_FILE: Final = "initrd"
ROOTFS_FILE: Final = "rootfs.tar"
DISK_FILE: Final = "disk.qcow2"
IMAGE_FILES: Final = (KERNEL_FILE, INITRD_FILE, ROOTFS_FILE, DISK_FILE)
BOOT_FILES: Final = (KERNEL_FILE, INITRD_FILE, DISK_FILE)
"""The files that a virtual machine boots from; containers use `ROOTFS_FILE`."""
DIGEST_CHARACTERS: Final = 12
"""Digits of the digest in a directory name. These 48 bits prevent accidental collisions; `verify` checks all 256."""
COMMON_PROCESSOR: Final = "spare.processor=common"
"""The kernel parameter with which an image asks for one processor model on all servers.

Up to release 0.5.0, a server chose the model. Those images keep it, so that upgraded servers agree with the others.
"""
RELEASE_PARAMETER: Final = "spare.release"
"""The kernel parameter whose value is the release of SPARE that has built the image; see `releases`.

It is no key of the manifest, because release 0.5.0 takes a manifest with an unknown key for a damaged one.
"""
FINE_TIMES: Final = "spare.times=fine"
"""The kernel parameter of a wrapped service with files or daemons, whose times differ from those of release 0.5.0."""
MANIFEST_FORMAT: Final = 1
MANIFEST_BYTES_MAX: Final = 4 * 1024 * 1024

Sha256 = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]


class ManifestFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One file of the image directory."""

    digest: Sha256
    size_bytes: int


class ContainerOrigin(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The container image from which an image's application comes."""

    source: str
    digest: str


class ChangedProgram(msgspec.Struct, frozen=True):
    """A Go program whose generator the build has changed."""

    path: str
    release: str
    original_digest: Sha256
    digest: Sha256
    is_server: bool


class Manifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of `manifest.json`. The keys with a default may be absent in the manifests of earlier releases."""

    format: int
    name: str
    """The recipe's name, followed by `+VARIANT` for a variant."""
    summary: str
    fault_injection: bool
    """Whether the image is fault-injecting. Such images are for tests only."""
    release: str
    kernel_release: str
    memory_mib: int
    disk_mib: int
    cmdline: str
    """Kernel parameters in addition to those of the hypervisor driver."""
    entry: str
    packages: dict[str, str]
    """The version of each Debian package in the root file system."""
    kernel_package: str
    """Name and version of the package that supplied the kernel and its modules."""
    wheels: dict[str, Sha256]
    """The digest of each Python wheel, by file name."""
    files: dict[str, ManifestFile]
    recipe_digest: Sha256
    """Digest of the recipe's content, ignoring its formatting and comments."""
    input_digest: Sha256
    """Digest of everything that a build reads from this project. An image with equal inputs is not built again."""
    source_date_epoch: int
    data_set: dict[str, str | int] | None
    """The recipe's description of the data that it loaded, including a content digest."""
    not_reproducible: tuple[str, ...]
    """Paths whose bytes differ between two builds of the same inputs, with the reason."""
    project_packages: dict[str, Sha256] = {}
    """SHA-256 over the files of each of this project's packages, by package name."""
    adapter: Literal["generic"] | msgspec.UnsetType = msgspec.UNSET
    """Present in images that were built from a service description."""
    request_timeout_s: int | msgspec.UnsetType = msgspec.UNSET
    """From the service description."""
    command_timeout_s: int | msgspec.UnsetType = msgspec.UNSET
    """The longest timeout of a management command."""
    executes_groups: bool | msgspec.UnsetType = msgspec.UNSET
    """Present if the cell may send the image envelopes of grouped writes."""
    keeps_server: bool | msgspec.UnsetType = msgspec.UNSET
    """Present if the memory of the service's server is state, so that every domain must execute."""
    url: str | msgspec.UnsetType = msgspec.UNSET
    """From the service description."""
    container: ContainerOrigin | msgspec.UnsetType = msgspec.UNSET
    """Present if the service description has `[container]`."""
    go_programs: tuple[ChangedProgram, ...] | msgspec.UnsetType = msgspec.UNSET
    """Present if there are any."""

    @property
    def has_generic_adapter(self) -> bool:
        """Whether the image wraps an unmodified service. Such an image holds the site's secrets."""
        return self.adapter == "generic"


def encode_manifest(manifest: Manifest) -> bytes:
    """Return the canonical encoding of a manifest: indented JSON with sorted keys."""
    return msgspec.json.format(msgspec.json.encode(manifest, order="sorted"), indent=2) + b"\n"


def manifest_digest(encoded: bytes) -> str:
    """Return the digest of the image that this manifest describes, in hexadecimal."""
    return hashlib.sha256(encoded).hexdigest()


def read_manifest(directory: Path) -> tuple[Manifest, str]:
    """Return the manifest of an image directory and the image's digest.

    Raises:
        ImageCorrupt: the manifest is missing, unreadable or malformed.
    """
    path = directory / MANIFEST_FILE
    hint = "Remove the directory and build the image again."
    try:
        with path.open("rb") as file:
            encoded = file.read(MANIFEST_BYTES_MAX + 1)
    except OSError as error:
        raise ImageCorrupt(f"The manifest {path} cannot be read: {error.strerror}.", hint) from error
    if len(encoded) > MANIFEST_BYTES_MAX:
        raise ImageCorrupt(f"The manifest {path} has more than {MANIFEST_BYTES_MAX} bytes.", hint)
    try:
        manifest = load_json(encoded, Manifest)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ImageCorrupt(f"The manifest {path} is damaged: {error}.", hint) from error
    return manifest, manifest_digest(encoded)


def file_digest(path: Path) -> str:
    """Return the SHA-256 of a file in hexadecimal.

    Raises:
        OSError: it cannot be read.
    """
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def describe_file(path: Path) -> ManifestFile:
    """Return the manifest's entry for a file.

    Raises:
        OSError: it cannot be read.
    """
    return ManifestFile(file_digest(path), path.stat().st_size)


# -- image names ---------------------------------------------------------------------------------------------
# Resolves the two spellings of the fault-injecting image variant.
#
# Users write `+faulty`; release 0.1.0 called the variant `+treacherous`. The old name is part of manifests, and thus of
# image digests, signed approvals and the image ids that servers agree on. It therefore remains the stored name, and
# `+faulty` is translated wherever a user names an image.

_PRIMARY: Final = "faulty"
_STORED: Final = "treacherous"
_PRIMARY_SUFFIX: Final = re.compile(rf"\+{_PRIMARY}(?=(-[0-9a-f]{{{DIGEST_CHARACTERS}}})?\Z)")


def stored_variant(variant: str) -> str:
    """Return the name under which the images of a variant are stored."""
    return _STORED if variant == _PRIMARY else variant


def primary_variant(variant: str) -> str:
    """Return the name of a variant that is shown to users."""
    return _PRIMARY if variant == _STORED else variant


def stored_image_name(name: str) -> str:
    """Translate `RECIPE+faulty` and `RECIPE+faulty-DIGEST` to their stored spelling; leave anything else unchanged."""
    return _PRIMARY_SUFFIX.sub(f"+{_STORED}", name)
