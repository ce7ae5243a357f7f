"""Refuses a roll-out between images that are known to vote differently.

A few requests may prove the new image nevertheless, and the difference would then be a tie.
"""

from collections.abc import Collection

from images.catalog import Catalog, Image
from images.errors import ImageRefused
from images.fabric_image import is_orderer
from images.releases import differ_in_times, require_supported
from images.services.nfs_image import settings_of


def require_equal_votes(catalog: Catalog, running: Collection[str], wanted: Collection[str]) -> None:
    """Raise `ImageRefused` if a wanted image cannot vote with a running one. Ignores ids that the catalog lacks."""
    known = catalog.list()
    for image in known:
        if image.image_id in wanted or image.image_id in running:
            require_supported(image)
        if image.image_id in wanted and image.image_id not in running:
            for other in known:
                if other.image_id in running:
                    _require_same_file_server(image, other)
                    _require_same_kind_of_server(image, other)
                    _require_no_smaller_disk(image, other)
                    _require_same_times(image, other)


def _require_same_file_server(image: Image, former: Image) -> None:
    new, old = settings_of(image.manifest), settings_of(former.manifest)
    if new is None or old is None:
        return
    upgrade = "Run `spare service upgrade` instead, which changes all replicas at once; see docs/serve/nfs.md."
    keep = f"Set quota_mib = {old.quota_mib} again, and build the image. Change the quota with `spare service quota`."
    for key, hint in (("export", upgrade), ("root_squash", upgrade), ("revision", upgrade), ("quota_mib", keep)):
        if getattr(new, key) != getattr(old, key):
            raise ImageRefused(f"{image.image_id} cannot vote beside {former.image_id}: they differ in {key}.", hint)


def _require_same_kind_of_server(image: Image, former: Image) -> None:
    if (image.manifest.keeps_server is True) != (former.manifest.keeps_server is True):
        message = f"{image.image_id} cannot vote beside {former.image_id}: only one of them has a kept server."
        raise ImageRefused(message, "Run `spare service upgrade` instead, which changes all replicas at once.")


def _require_no_smaller_disk(image: Image, former: Image) -> None:
    has_quota = all(settings_of(one.manifest) or is_orderer(one.manifest) for one in (image, former))
    if has_quota and image.manifest.disk_mib < former.manifest.disk_mib:
        message = f"{image.image_id} has a smaller disk_mib than {former.image_id}, so the state may not fit."
        raise ImageRefused(message, "Run `spare service upgrade` instead, which checks that.")


def _require_same_times(image: Image, former: Image) -> None:
    if differ_in_times(image, former):
        cause = "only one was built by release 0.5.0, which gives files and daemons other times"
        hint = "Run `spare service upgrade` instead, which changes all replicas at once."
        raise ImageRefused(f"{image.image_id} cannot vote beside {former.image_id}: {cause}.", hint)
