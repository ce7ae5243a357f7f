"""Which release has built an image, and whether this one boots it.

A release boots its own images and those of the previous release. An older image still runs outside a cell, to verify
or dump a state that it has written.
"""

import re
from typing import Final
lazy import tarfile

from images.catalog import Image
from images.errors import ImageTooOld
from images.manifest import FINE_TIMES, RELEASE_PARAMETER

OLDEST: Final = (0, 5)
_RELEASE: Final = re.compile(rf"{re.escape(RELEASE_PARAMETER)}=(\d+)\.(\d+)")
_FILE_SINCE_0_5: Final = "./opt/spare/exec_wrapper/protocol/checked_requests.py"


def require_supported(image: Image) -> None:
    """Raise `ImageTooOld` unless a cell may run the image."""
    if _is_too_old(image):
        oldest = "{}.{}.0".format(*OLDEST)
        raise ImageTooOld(
            f"The image {image.image_id} was built by a release before {oldest}, so this release does not boot it.",
            f"Rebuild it and roll it out with release {oldest}, and upgrade afterwards. Or rebuild it now, and load "
            "the data from the disks or a backup; see docs/reference/images.md.",
        )


def may_keep_stale_data(image: Image) -> bool:
    """Return whether the image wraps a service that a recovery may leave with old data in its memory.

    Its next write then erases newer data on all replicas. That was so until images began to record their release.
    """
    return image.manifest.has_generic_adapter and not _RELEASE.search(image.cmdline)


def differ_in_times(image: Image, other: Image) -> bool:
    """Return whether only one of two images gives files microseconds, and advances its clock when a store changes."""
    pairs = ((image, other), (other, image))
    return any(FINE_TIMES in new.cmdline.split() and not _RELEASE.search(old.cmdline) for new, old in pairs)


def _is_too_old(image: Image) -> bool:
    if found := _RELEASE.search(image.cmdline):
        return (int(found[1]), int(found[2])) < OLDEST
    # Release 0.5.0 did not record itself, so only the files of its wrapper tell it from earlier ones.
    if "exec_wrapper" not in image.manifest.project_packages:
        return False
    try:
        with tarfile.open(image.rootfs_tar, "r:") as archive:
            return all(member.name != _FILE_SINCE_0_5 for member in archive)
    except OSError, tarfile.TarError:  # Only root may read a site's archive, and a virtual machine boots without it.
        return False
