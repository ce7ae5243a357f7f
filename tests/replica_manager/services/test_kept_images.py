"""An image with a kept server is refused wherever its memory would be lost."""

from pathlib import Path

import pytest

from images.catalog import Catalog
from images.errors import ImageRefused
from replica_manager.config.findings import ConfigError
from replica_manager.config.loader import load
from replica_manager.services.mixed_images import require_equal_votes
from tests.images.image_directories import put_image

FILE = '[cell]\nname = "shop"\n{}\n[service]\nimage = "kept"\n{}\n[hypervisor]\nimage_dir = "images"\n'


@pytest.mark.parametrize(("cell", "service"), [('mode = "pbft"', ""), ("", 'determinism = "strict"')])
def test_it_needs_the_default_mode_and_best_effort(tmp_path: Path, cell: str, service: str) -> None:
    put_image(Catalog(tmp_path / "images"), "kept", adapter="generic", keeps_server=True)
    file = tmp_path / "spare.toml"
    file.write_text(FILE.format("", ""))
    assert load(file).service.determinism == "best-effort"
    file.write_text(FILE.format(cell, service))
    with pytest.raises(ConfigError, match="has a kept server"):
        load(file)


def test_a_roll_out_cannot_change_the_kind_of_server(tmp_path: Path) -> None:
    catalog = Catalog(tmp_path)
    kept, other = put_image(catalog, "kept", keeps_server=True), put_image(catalog, "other")
    for running, wanted in ((kept, other), (other, kept)):
        with pytest.raises(ImageRefused, match="kept server"):
            require_equal_votes(catalog, [running.image_id], [wanted.image_id])
    require_equal_votes(catalog, [kept.image_id], [put_image(catalog, "newer", keeps_server=True).image_id])
