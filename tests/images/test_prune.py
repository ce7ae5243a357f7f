"""`spare image prune` never deletes an image that the cell may need."""

from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest
from click.testing import CliRunner

from images.catalog import Catalog
from replica_manager.cli.root import spare
from replica_manager.config.loader import load
from replica_manager.deploy import catalog_users
from replica_manager.deploy.catalog_users import note_user
from replica_manager.deploy.hosts import deployment
from replica_manager.deploy.interface import Options
from replica_manager.hypervisor.lxc.container_disk import BASE_FILE
from tests.images.image_directories import put_image
from tests.replica_manager.deploy.hosts.fake_hosts import TEXT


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


def test_images_of_another_cell_in_the_catalog_stay(tmp_path: Path) -> None:
    catalog = Catalog(tmp_path / "images")
    newest, unused, used = (put_image(catalog, "shop", content=str(age), age_s=age) for age in range(3))
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        text = f'[cell]\nname = "{name}"\n[service]\nimage = "shop"\n[hypervisor]\nimage_dir = "../images"\n'
        (tmp_path / name / "spare.toml").write_text(text)
        note_user(load(tmp_path / name / "spare.toml"))
    (disk := tmp_path / "two/var/cell/s0/a/s0.g1").mkdir(parents=True)
    (disk / BASE_FILE).write_text(f"{catalog.directory}/.containers/{used.image_id}/root")
    prune = ["image", "prune", "--keep", "1", "--yes", "-c", str(tmp_path / "one/spare.toml")]

    (tmp_path / "two").rename(tmp_path / "moved")
    assert "uses this catalog too" in CliRunner().invoke(spare, prune).output
    (tmp_path / "moved").rename(tmp_path / "two")
    assert CliRunner().invoke(spare, prune).output == f"deleted {unused.image_id}\n"
    assert catalog.list() == (newest, used)


def test_images_of_a_cell_of_hosts_stay_in_the_workstations_catalog(tmp_path: Path, monkeypatch) -> None:
    catalog = Catalog(tmp_path / "var/images")
    newest, unused, running = (put_image(catalog, "shop", content=str(age), age_s=age) for age in range(3))
    (own := tmp_path / "spare.toml").write_text('[cell]\nname = "own"\n[service]\nimage = "shop"\n')
    (other := tmp_path / "other.toml").write_text(TEXT)
    monkeypatch.setattr(deployment, "check_deployment", lambda *_: None)
    monkeypatch.setattr(deployment, "locking_hosts", MagicMock())
    monkeypatch.setattr(deployment, "run_role", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        deployment.deploy(load(other), Options(images=catalog.directory), print)
    answers = {}

    def look(config) -> Mock:
        domains = [Mock(image=running.image_id)] * (config.path == other)
        return Mock(answers=answers, newest=Mock(images={}), domains=lambda: domains)

    monkeypatch.setattr(catalog_users, "look_at_servers", look)
    monkeypatch.setattr("replica_manager.cli.image.look_at_servers", look)
    prune = ["image", "prune", "--keep", "1", "--yes", "-c", str(own)]

    assert "no server of it answers" in " ".join(CliRunner().invoke(spare, prune).output.split())
    answers[0] = {}
    assert CliRunner().invoke(spare, prune).output == f"deleted {unused.image_id}\n"
    assert catalog.list() == (newest, running)
