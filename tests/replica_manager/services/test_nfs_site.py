"""The site that `spare init --service nfs` creates."""

from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from exec_wrapper.records.encoding import encode_snapshot
from images.catalog import Catalog
from images.errors import ImageRefused
from images.overlay import PROJECT_ROOT, collect_inputs
from images.services.front_key import public_half
from replica_manager.cli.root import spare
from replica_manager.config.loader import load
from replica_manager.deploy.import_state import read_import
from replica_manager.records.state_files.state_disk import StateFileWriter
from replica_manager.records.state_files.state_file import StateHead
from replica_manager.services.description_check import check_description
from replica_manager.services.errors import ServiceError
from replica_manager.services.mixed_images import require_equal_votes
from replica_manager.services.site import open_site
from replica_manager.state.nfs import capacity
from tests.images.image_directories import put_image
from tests.replica_manager.services.descriptions import definition_of, new_site


def run(*words: object) -> str:
    result = CliRunner().invoke(spare, list(map(str, words)))
    return f"{result.output}{result.exception or ''}"


def edited(directory: Path, old: str, new: str) -> Path:
    new_site(directory, "nfs")
    file = directory / "service.toml"
    file.write_text(file.read_text().replace(old, new))
    return file


@pytest.mark.parametrize("mode", ["spare", "pbft", "rebft"])
def test_a_new_site_has_a_strict_cell_and_steps_that_end_in_a_mount(tmp_path: Path, mode: str) -> None:
    *_, proxy, mount = run("init", tmp_path, "--service", "nfs", "--mode", mode).splitlines()
    assert "spare proxy --nfs-listen 127.0.0.1:2049" in proxy
    assert mount.endswith("mountproto=tcp,nosuid,nodev 127.0.0.1:/files /mnt")
    config = load(tmp_path / "spare.toml")
    assert (config.service.listen, config.service.determinism) == ("framed", "strict")
    assert ("nfs" in config.byzantine.clients[1:]) == (mode != "spare")
    assert check_description(tmp_path / "service.toml") == []


def test_the_image_gets_only_the_public_half_of_the_key(tmp_path: Path) -> None:
    site = new_site(tmp_path, "nfs")
    secret, definition = site.secret("front_key").encode(), definition_of(site)
    files = {file.path: file.content for file in collect_inputs(definition, PROJECT_ROOT).files}
    assert files["/etc/spare/secrets/front_key.pub"] == public_half(secret)
    assert not any(secret in content for content in files.values())


@pytest.mark.parametrize(
    ("old", "new", "ending"),
    [
        ('"/files"', '"/srv/a"', "--revision 2 --export /srv/a --quota-bytes 536870912"),
        ("quota_mib = 512", "quota_mib = 1", "--quota-bytes 1048576"),
        ("[nfs]", "[nfs]\nrevision = 1", ".pub --export /files --quota-bytes 536870912"),
        ("= true", "= false", "--no-root-squash"),
    ],
)
def test_each_setting_reaches_the_server(tmp_path: Path, old: str, new: str, ending: str) -> None:
    assert definition_of(open_site(edited(tmp_path, old, new), Catalog(tmp_path))).recipe.entry.endswith(ending)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"/files"', '"/a b"', "the form /files"),
        ('"/files"', f'"/{"a" * 255}"', "at most 255"),
        ("quota_mib = 512", "quota_mib = 2000", "write disk_mib = 14048"),
        ('["front_key"]', "[]", "needs exactly one secret"),
        ("[nfs]", 'state = ["/data"]\n[nfs]', "does not apply with [nfs]"),
        ("[nfs]", "[redis]\n[nfs]", "does not apply with [nfs]"),
        ("[nfs]", '[[step]]\nname = "a"\nrun = "true"\n[nfs]', "does not apply with [nfs]"),
    ],
)
def test_a_mistake_is_one_error(tmp_path: Path, old: str, new: str, message: str) -> None:
    (finding,) = check_description(edited(tmp_path, old, new))
    assert finding.severity == "error"
    assert message in finding.render("service.toml")


@pytest.mark.parametrize("words", [["rehearse"], ["get", "--site"], ["shell", "--site"]])
def test_commands_for_wrapped_applications_refuse(tmp_path: Path, words: list[str]) -> None:
    new_site(tmp_path, "nfs")
    assert "is an NFS server" in run("service", *words, tmp_path)


def test_a_front_without_networks_is_refused(tmp_path: Path) -> None:
    assert "--nfs-allow" in run("init", tmp_path, "--service=nfs", "--hosts=a,b,c", "--domain=files.example")
    assert not any(tmp_path.iterdir())


def test_two_sites_do_not_share_an_image_name(tmp_path: Path) -> None:
    assert [new_site(tmp_path / name, "nfs").description.name for name in "ab"] == ["a-nfs", "b-nfs"]


def test_a_first_start_reports_the_mistakes_of_the_description(tmp_path: Path) -> None:
    edited(tmp_path, "quota_mib", "quota")
    assert "quota_mib" in run("cell", "up", "-c", tmp_path / "spare.toml")


def test_a_build_refuses_a_quota_that_could_fill_the_disk(tmp_path: Path) -> None:
    edited(tmp_path, "quota_mib = 512", "quota_mib = 513")
    assert "disk_mib = 5126" in run("image", "build", tmp_path)


def image_of(file: Path, catalog: Catalog) -> str:
    recipe = definition_of(open_site(file, catalog)).recipe
    return put_image(catalog, recipe.name, entry=recipe.entry, disk_mib=recipe.disk_mib).image_id


@pytest.mark.parametrize(
    ("old", "new", "key", "command"),
    [
        ('"/files"', '"/srv"', "export", "upgrade"),
        ("= true", "= false", "root_squash", "upgrade"),
        ("quota_mib = 512", "quota_mib = 1", "quota_mib", "quota"),
        ("[nfs]", "[nfs]\nrevision = 1", "revision", "upgrade"),
        ("= 6000", "= 5120", "disk_mib", "upgrade"),
    ],
)
def test_a_roll_out_may_only_enlarge_the_disk(tmp_path: Path, old: str, new: str, key: str, command: str) -> None:
    catalog, file = Catalog(tmp_path / "images"), edited(tmp_path, "= 5120", "= 6000")
    running, text = image_of(file, catalog), file.read_text()
    file.write_text(text.replace("= 6000", "= 7000"))
    larger = image_of(file, catalog)
    file.write_text(text.replace(old, new))
    changed = image_of(file, catalog)
    require_equal_votes(catalog, [running], [larger])
    require_equal_votes(catalog, [running, changed], [running])
    with pytest.raises(ImageRefused, match=key) as refusal:
        require_equal_votes(catalog, [running], [changed])
    assert f"spare service {command}" in refusal.value.hint


def test_an_image_that_is_only_named_gets_a_warning(tmp_path: Path, monkeypatch) -> None:
    file, config = edited(tmp_path, "= 5120", "= 9000"), load(tmp_path / "spare.toml")
    catalog, warnings = Catalog(Path(config.hypervisor.image_dir)), []
    running = image_of(file, catalog)
    file.write_text(file.read_text().replace("= 9000", "= 5120"))
    config = replace(config, server=[replace(one, image=image_of(file, catalog)) for one in config.server[:1]])
    monkeypatch.setattr(capacity, "confirmed_images", lambda _config: [running])
    for quota_mib in (512, 513, 1000):
        capacity.require_room_for_quota(config, quota_mib << 20, warnings.append)
    assert [line.partition(" MiB")[0] for line in warnings] == [f"warning: A quota of {mib}" for mib in (513, 1000)]
    assert all("lost its disk" in line and "cell file" in line for line in warnings)


def test_a_state_is_refused_if_its_quota_could_fill_the_disk(tmp_path: Path) -> None:
    file, config = edited(tmp_path, "", ""), load(tmp_path / "spare.toml")
    image_of(file, Catalog(Path(config.hypervisor.image_dir)))
    for quota_mib in (512, 513):
        writer = StateFileWriter(tmp_path / str(quota_mib), may_overwrite=False)
        writer.begin(StateHead("old", "nfs", 1, config.limits.state_part_bytes_max, 1, 0, 0))
        writer.add(b"".join(encode_snapshot([], quota_mib << 20)), is_last=True)
        writer.finish()
        writer.close()
    read_import(config, tmp_path / "512", "", print)
    with pytest.raises(ServiceError, match="513 MiB could fill the disk"):
        read_import(config, tmp_path / "513", "", print)
