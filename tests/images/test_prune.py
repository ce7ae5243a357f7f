"""`spare image prune` never deletes an image that the cell may need."""

from pathlib import Path

from click.testing import CliRunner

from images.catalog import Catalog
from replica_manager.cli.root import spare
from replica_manager.hypervisor.lxc.container_disk import BASE_FILE
from tests.images.image_directories import put_image


def test_images_of_disks_and_of_the_configuration_stay(tmp_path: Path) -> None:
    catalog = Catalog(tmp_path / "var" / "images")
    newest, unused, named, set_aside = (put_image(catalog, "shop", content=str(age), age_s=age) for age in range(4))
    disk = tmp_path / "var" / "cell" / "s1" / "b" / "s1.g2.aside-20260101T000000"
    disk.mkdir(parents=True)
    (disk / BASE_FILE).write_text(f"{catalog.directory}/.containers/{set_aside.image_id}/root")
    file = tmp_path / "spare.toml"
    file.write_text(f'[cell]\nname = "shop"\n[service]\nimage = "{named.image_id}"\n')
    prune = ["image", "prune", "--keep", "1", "-c", str(file)]

    assert CliRunner().invoke(spare, prune).exit_code == 2, "it needs consent"
    assert len(catalog.list()) == 4
    assert CliRunner().invoke(spare, [*prune, "--yes"]).output == f"deleted {unused.image_id}\n"
    assert catalog.list() == (newest, named, set_aside)
