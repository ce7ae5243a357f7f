"""The catalog: a directory of images, each in a subdirectory `NAME-DIGEST` with the first 12 digits of its digest.

Several processes may share a catalog: an image appears complete, through one rename, and its content never changes.
Entries whose names start with a dot are working directories and caches.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final
lazy import shutil

from images.errors import ImageCorrupt, ImageRefused, ImageUnknown
from images.manifest import (
    BOOT_FILES,
    DIGEST_CHARACTERS,
    DISK_FILE,
    IMAGE_FILES,
    INITRD_FILE,
    KERNEL_FILE,
    MANIFEST_FILE,
    ROOTFS_FILE,
    Manifest,
    file_digest,
    read_manifest,
    stored_image_name,
)
lazy from images.programs import Program

DIGEST_PREFIX_CHARACTERS_MIN: Final = 6
CONTAINERS_DIRECTORY: Final = ".containers"
"""Holds the root file systems that `container_root` unpacks, one directory per image."""
SANDBOXES_DIRECTORY: Final = ".sandboxes"
"""The same for `sandbox_root`."""
SAVED_DIRECTORY: Final = ".saved"
"""The same for saved virtual machines."""


@dataclass(frozen=True, slots=True)
class Image:
    """One complete image."""

    name: str
    digest: str
    """SHA-256 of the manifest, in hexadecimal."""
    directory: Path
    kernel: Path
    initrd: Path
    disk: Path
    """The read-only base of each domain's copy-on-write disk."""
    rootfs_tar: Path
    manifest: Manifest
    memory_mib: int
    cmdline: str
    """Kernel parameters of this image, in addition to those of the hypervisor driver."""

    @property
    def image_id(self) -> str:
        """`NAME-DIGEST`, as in logs, in `spare.image=` and in the wrapper's hello."""
        return image_directory_name(self.name, self.digest)


class Catalog:
    """The images in one catalog directory."""

    def __init__(self, directory: Path) -> None:
        """Use `directory`, which need not exist yet."""
        # A domain's disk refers to the image's disk by path; a relative path would be resolved from the domain's
        # directory.
        self.directory = directory.absolute()

    def list(self) -> tuple[Image, ...]:
        """Return all images, sorted by name and then newest first.

        Images whose manifest cannot be read are omitted; `damaged` reports them.
        """
        images = []
        for directory in self._image_directories():
            try:
                images.append((directory.stat().st_mtime_ns, open_image(directory)))
            except ImageCorrupt, FileNotFoundError:  # Damaged, or just removed by another process.
                continue
        images.sort(key=lambda item: (item[1].name, -item[0], item[1].digest))
        return tuple(image for _, image in images)

    def damaged(self) -> tuple[ImageCorrupt, ...]:
        """Return an error for each image directory whose manifest is invalid. Other files are not checked."""
        errors = []
        for directory in self._image_directories():
            try:
                open_image(directory)
            except ImageCorrupt as error:
                errors.append(error)
        return tuple(errors)

    def superseded(self, kept_count: int = 1) -> tuple[Image, ...]:
        """Return the images that could be removed: all but the `kept_count` newest of each name."""
        images = self.list()
        return tuple(
            image
            for index, image in enumerate(images)
            if index >= kept_count and images[index - kept_count].name == image.name
        )

    def resolve(self, name_or_digest: str, *, is_fault_injection_allowed: bool = False) -> Image:
        """Find an image by `NAME-DIGEST`, by at least 6 digits of its digest, or as the newest one of a name.

        Raises:
            ImageUnknown: no image matches, or several digests start with these digits.
            ImageRefused: the image is fault-injecting and `is_fault_injection_allowed` is false.
        """
        images, wanted = self.list(), stored_image_name(name_or_digest)
        # Try the full digest first: anyone can put any name in a manifest, even one that equals another image's digest.
        found = [image for image in images if image.digest == wanted][:1]
        if not found:
            found = [image for image in images if image.name == wanted][:1]
        if not found:
            found = [image for image in images if _matches_id_or_prefix(image, wanted)]
        if len(found) != 1:
            raise self._unknown(name_or_digest, found)
        if found[0].manifest.fault_injection and not is_fault_injection_allowed:
            raise ImageRefused(
                f"The image {found[0].image_id} is a fault-injecting image, which is for tests only.",
                "Choose an image that does not inject faults.",
            )
        return found[0]

    def find_by_input(self, name: str, input_digest: str) -> Image | None:
        """Return the image that was built from exactly these inputs, or `None` if there is none."""
        found = (image for image in self.list() if image.name == name)
        return next((image for image in found if image.manifest.input_digest == input_digest), None)

    def verify(self, image: Image) -> None:
        """Check every file of an image against its digest.

        Raises:
            ImageCorrupt: names the first file that is missing or differs.
        """
        _verify_files(image, IMAGE_FILES)

    def verify_boot_files(self, image: Image) -> None:
        """Check the files that a virtual machine boots from; call this before each boot. The archive is not checked.

        Raises:
            ImageCorrupt: names the first file that is missing or differs.
        """
        _verify_files(image, BOOT_FILES)

    def verify_archive(self, image: Image) -> None:
        """Check the root file system archive, from which containers are unpacked, against its digest.

        Raises:
            ImageCorrupt: the archive is missing or differs.
        """
        _verify_files(image, (ROOTFS_FILE,))

    def remove(self, image: Image | Program) -> None:
        """Delete an image. Domains that are running from it keep its disk open, but cannot be restarted."""
        removed = self.directory / f".removed-{image.directory.name}"
        image.directory.rename(removed)
        shutil.rmtree(removed)
        for unpacked in (CONTAINERS_DIRECTORY, SANDBOXES_DIRECTORY, SAVED_DIRECTORY):
            shutil.rmtree(self.directory / unpacked / image.image_id, ignore_errors=True)

    def _image_directories(self) -> tuple[Path, ...]:
        if not self.directory.is_dir():
            return ()
        entries = sorted(self.directory.iterdir())
        return tuple(item for item in entries if not item.name.startswith(".") and (item / MANIFEST_FILE).is_file())

    def _unknown(self, wanted: str, found: Sequence[Image]) -> ImageUnknown:
        if found:
            ids = ", ".join(image.image_id for image in found)
            return ImageUnknown(f"{wanted!r} is ambiguous: it matches {ids}.", "Specify more digits of the digest.")
        recipe = wanted.rsplit("-", 1)[0] if wanted[-1:].isdigit() else wanted
        return ImageUnknown(
            f"The catalog {self.directory} has no image {wanted!r}.", f"Build it: spare image build {recipe}"
        )


def image_directory_name(name: str, digest: str) -> str:
    """Return the name of an image's directory."""
    return f"{name}-{digest[:DIGEST_CHARACTERS]}"


def open_image(directory: Path) -> Image:
    """Return the image in `directory`. Only its manifest is read.

    Raises:
        ImageCorrupt: the manifest is damaged or belongs to another image.
    """
    manifest, digest = read_manifest(directory)
    if directory.name != image_directory_name(manifest.name, digest):
        raise ImageCorrupt(
            f"The manifest in {directory} belongs to {image_directory_name(manifest.name, digest)}.",
            "Remove the directory and build the image again.",
        )
    return Image(
        name=manifest.name,
        digest=digest,
        directory=directory,
        kernel=directory / KERNEL_FILE,
        initrd=directory / INITRD_FILE,
        disk=directory / DISK_FILE,
        rootfs_tar=directory / ROOTFS_FILE,
        manifest=manifest,
        memory_mib=manifest.memory_mib,
        cmdline=manifest.cmdline,
    )


def _matches_id_or_prefix(image: Image, wanted: str) -> bool:
    is_long_enough = len(wanted) >= DIGEST_PREFIX_CHARACTERS_MIN
    return image.image_id == wanted or (is_long_enough and image.digest.startswith(wanted))


def _verify_files(image: Image, names: tuple[str, ...]) -> None:
    manifest, digest = read_manifest(image.directory)
    hint = f"Do not boot it: build the image again. Remove {image.directory} only if no domain's disk is based on it."
    if digest != image.digest:
        raise ImageCorrupt(f"The manifest of {image.image_id} has changed: its digest is {digest[:12]}.", hint)
    for name in names:
        expected = manifest.files.get(name)
        if expected is None:
            raise ImageCorrupt(f"The manifest of {image.image_id} does not list {name}.", hint)
        try:
            actual = file_digest(image.directory / name)
        except OSError as error:
            raise ImageCorrupt(f"{name} of {image.image_id} cannot be read: {error.strerror}.", hint) from error
        if actual != expected.digest:
            raise ImageCorrupt(
                f"{name} of {image.image_id} is damaged: its digest is {actual[:12]}, not {expected.digest[:12]}.",
                hint,
            )
