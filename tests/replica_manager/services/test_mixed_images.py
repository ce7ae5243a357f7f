"""Which roll-outs are refused before they start."""

import tarfile
from pathlib import Path

import pytest

from images.catalog import Catalog
from images.errors import ImageRefused
from replica_manager.services.mixed_images import require_equal_votes
from tests.images.image_directories import put_image


def image_with(catalog: Catalog, code: str, secret: str) -> str:
    image = put_image(catalog, "db", adapter="generic", project_packages={"exec_wrapper": code * 64})
    with tarfile.open(image.rootfs_tar, "w") as archive:
        archive.addfile(tarfile.TarInfo(f"./etc/spare/secrets/{secret}"))
    return image.image_id


def test_only_sql_images_before_and_after_the_public_key_are_kept_apart(tmp_path: Path) -> None:
    catalog = Catalog(tmp_path)
    old = image_with(catalog, "0", "front_key")
    new, newer = (image_with(catalog, code, "front_key.pub") for code in "12")
    site, rebuilt_site = (image_with(catalog, code, "password") for code in "34")

    for running, wanted in ((old, new), (new, old)):
        with pytest.raises(ImageRefused, match=f"{wanted} cannot vote beside {running}"):
            require_equal_votes(catalog, [running], [wanted])
    require_equal_votes(catalog, [new], [newer])
    require_equal_votes(catalog, [site], [rebuilt_site])
    require_equal_votes(catalog, [old, new], [old])
    require_equal_votes(catalog, [], [new])
