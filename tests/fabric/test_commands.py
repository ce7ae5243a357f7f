"""`spare init` and the options of `spare proxy` for the ordering service."""

import importlib.util
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from msgspec import structs

from exec_wrapper.records.encoding import encode_snapshot
from images.catalog import Catalog
from images.errors import ImageRefused
from images.fabric_orderer.chain import Limits
from images.fabric_orderer.service import open_adapter
from images.recipe import load_recipe
from replica_manager.cli.root import spare
from replica_manager.config.loader import load
from replica_manager.config.schema import Config
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.new_cell import create_cell
from replica_manager.deploy.import_state import read_import
from replica_manager.records.state_files.state_disk import StateFileWriter
from replica_manager.records.state_files.state_file import StateHead
from replica_manager.services.errors import ServiceError
from replica_manager.services.mixed_images import require_equal_votes
from replica_manager.state.nfs import capacity
from tests.images.image_directories import put_image

OPTIONS = ["--fabric-listen", "127.0.0.1:7050", "--fabric-msp", ".", "--fabric-genesis", "one.block"]


@pytest.mark.parametrize("hosts", [[], ["a", "b", "c", "d"]])
@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_a_new_cell_has_a_client_for_each_organization(tmp_path, mode: str, hosts: list[str]) -> None:
    (file,) = create_cell(tmp_path, "fabric-orderer", "lxc", list(map(Host.parse, hosts)), mode=mode)
    config = load(file)
    assert (config.byzantine.clients[-3:], config.limits.request_bytes_max) == (["org1", "org2", "org3"], 7 << 20)


def test_a_cell_with_trusted_servers_is_refused(tmp_path) -> None:
    with pytest.raises(DeployError, match="servers that may lie"):
        create_cell(tmp_path, "fabric-orderer", "lxc", [])
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("mode", "options", "has_extra", "said"),
    [
        ("pbft", OPTIONS[:2], True, "together"),
        ("pbft", OPTIONS, False, "spare-replication[fabric]"),
        ("spare", OPTIONS, True, 'needs mode = "pbft"'),
        ("pbft", OPTIONS, True, "needs --tls-certificate"),
    ],
)
def test_the_proxy_says_what_it_lacks(tmp_path, monkeypatch, mode: str, options, has_extra: bool, said: str) -> None:
    (file,) = create_cell(tmp_path, "key-value", "lxc", [], mode=mode)
    if not has_extra:
        monkeypatch.setattr(importlib.util, "find_spec", lambda _name: None)
    result = CliRunner().invoke(spare, ["proxy", "-c", str(file), *options])
    assert (result.exit_code, said in result.output) == (2, True)


def orderer_images(directory, named: str = "fabric-orderer") -> tuple[Config, Catalog, list[str]]:
    """Return a new cell, its catalog, and the ids of the usual and the large image."""
    (file,) = create_cell(directory, "fabric-orderer", "lxc", [], mode="pbft")
    file.write_text(file.read_text().replace('image = "fabric-orderer"', f'image = "{named}"'))
    config = load(file)
    config = structs.replace(config, hypervisor=structs.replace(config.hypervisor, image_dir=str(directory / "images")))
    catalog, recipe = Catalog(directory / "images"), load_recipe("fabric-orderer")
    disks = {recipe.name: recipe.disk_mib, f"{recipe.name}+large": recipe.variants["large"].disk_mib}
    ids = [put_image(catalog, name, entry=recipe.entry, disk_mib=mib).image_id for name, mib in disks.items()]
    return config, catalog, ids


@pytest.mark.parametrize(
    ("index", "named", "quota_mib"), [(0, "", 1024), (0, "+large", 1024), (1, "", 1024), (1, "+large", 8192)]
)
def test_a_quota_must_fit_the_running_and_the_named_image(
    tmp_path, monkeypatch, index: int, named: str, quota_mib: int
) -> None:
    config, _, ids = orderer_images(tmp_path, f"fabric-orderer{named}")
    monkeypatch.setattr(capacity, "confirmed_images", lambda _config: [ids[index]])
    monkeypatch.setattr(capacity, "operations_of", lambda _config: SimpleNamespace(quota=lambda *_: {"quota_bytes": 1}))
    capacity.require_room_for_quota(config, quota_mib << 20, pytest.fail)
    with pytest.raises(ServiceError, match="could fill the disk"):
        capacity.require_room_for_quota(config, (quota_mib + 1) << 20, pytest.fail)


def test_a_quota_that_does_not_rise_gets_only_a_warning_about_the_named_image(tmp_path, monkeypatch) -> None:
    config, _, ids = orderer_images(tmp_path)
    cell, warnings = SimpleNamespace(quota=lambda *_: {"quota_bytes": 2000 << 20}), []
    monkeypatch.setattr(capacity, "confirmed_images", lambda _config: [ids[1]])
    monkeypatch.setattr(capacity, "operations_of", lambda _config: cell)
    capacity.require_room_for_quota(config, 2000 << 20, warnings.append)
    assert ["lost its disk" in line for line in warnings] == [True]
    with pytest.raises(ServiceError, match="lost its disk"):
        capacity.require_room_for_quota(config, 2001 << 20, pytest.fail)


def test_a_state_must_fit_the_disk(tmp_path) -> None:
    config, _, _ = orderer_images(tmp_path)
    adapter = open_adapter(tmp_path, 1, Limits())
    head = StateHead("old", adapter.service, adapter.state_format, config.limits.state_part_bytes_max, 1, 0, 0)
    adapter.close()
    writer = StateFileWriter(tmp_path / "state", may_overwrite=False)
    writer.begin(head)
    writer.add(b"".join(encode_snapshot([], 2 << 30)), is_last=True)
    writer.finish()
    writer.close()
    with pytest.raises(ServiceError, match="2048 MiB could fill the disk"):
        read_import(config, tmp_path / "state", "", print)


def test_a_roll_out_may_only_enlarge_the_disk(tmp_path) -> None:
    _, catalog, (usual, large) = orderer_images(tmp_path)
    require_equal_votes(catalog, [usual], [large])
    with pytest.raises(ImageRefused, match="smaller disk_mib"):
        require_equal_votes(catalog, [large], [usual])
