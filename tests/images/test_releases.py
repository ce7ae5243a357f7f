"""A release boots its own images and those of the previous release, and refuses older ones before it changes a cell."""

import shutil
import struct
import tarfile
from pathlib import Path

import pytest
from click.testing import CliRunner

from images.catalog import Catalog, Image
from images.errors import ImageRefused, ImageTooOld
from images.manifest import FINE_TIMES
from images.releases import require_supported
from replica_manager.cli.root import spare
from replica_manager.config.loader import examine, load
from replica_manager.deploy.hosts import workstation
from replica_manager.deploy.machine import apply
from replica_manager.protocol.identifiers import DomainId
from replica_manager.server.domains.disk_images import require_supported_disks
from replica_manager.server.domains.disks import DomainStorage
from replica_manager.server.domains.specs import DomainSpecs
from replica_manager.services.mixed_images import require_equal_votes
from tests.images.image_directories import put_image
from tests.replica_manager.deploy.hosts.fake_hosts import FakeHosts

FILE = '[cell]\nname = "shop"\n[service]\nimage = "{}"\n[hypervisor]\nimage_dir = "images"\n'
REFUSAL = "was built by a release before 0.5.0"


def with_wrapper(catalog: Catalog, module: str, **fields) -> Image:
    image = put_image(catalog, "kv", content=module, project_packages={"exec_wrapper": "0" * 64}, **fields)
    with tarfile.open(image.rootfs_tar, "w") as archive:
        archive.addfile(tarfile.TarInfo(f"./opt/spare/exec_wrapper/protocol/{module}"))
    return image


@pytest.fixture
def catalog(tmp_path: Path) -> Catalog:
    return Catalog(tmp_path / "images")


@pytest.fixture
def old(catalog: Catalog) -> Image:
    return with_wrapper(catalog, "wire.py", age_s=100)


@pytest.fixture
def previous(catalog: Catalog) -> Image:
    return with_wrapper(catalog, "checked_requests.py")


def cell_file(catalog: Catalog, image: Image) -> Path:
    file = catalog.directory.with_name("spare.toml")
    file.write_text(FILE.format(image.image_id))
    return file


def test_the_wrapper_tells_release_0_5_0_from_earlier_ones(old, previous):
    require_supported(previous)
    with pytest.raises(ImageTooOld, match=f"{old.image_id} {REFUSAL}"):
        require_supported(old)


def test_a_recorded_release_decides(catalog):
    for release in ("0.5.1", "0.6.0.dev0", "0.10.0", "1.0"):
        require_supported(with_wrapper(catalog, "wire.py", cmdline=f"quiet spare.release={release}"))
    with pytest.raises(ImageTooOld):
        require_supported(with_wrapper(catalog, "checked_requests.py", cmdline="spare.release=0.4.9"))


def test_a_virtual_machine_needs_no_archive(previous):
    previous.rootfs_tar.unlink()
    require_supported(previous)


def test_an_old_image_is_listed_but_not_deployed_or_booted(catalog, old):
    file = cell_file(catalog, old)
    assert old.image_id[-12:] in CliRunner().invoke(spare, ["image", "list", "-c", str(file), "-o", "json"]).output
    deployed = CliRunner().invoke(spare, ["deploy", "-c", str(file)])
    assert deployed.exit_code != 0
    assert REFUSAL in " ".join(deployed.output.split())
    assert not Path(load(file).cell.state_dir).exists()
    with pytest.raises(ImageTooOld):
        DomainSpecs(load(file), 0).make(DomainId("s0.g1"), 0, "", reuse_disk=False)


def put_disk(file: Path, image: Image) -> None:
    disk, base = DomainStorage(load(file), 1).directories[0] / "s1.g1.qcow2", bytes(image.disk)
    disk.parent.mkdir(parents=True)
    disk.write_bytes(struct.pack(">4sIQI", b"QFI\xfb", 3, 20, len(base)) + base)


def test_a_server_leaves_the_disks_of_an_old_image_alone(catalog, old, previous):
    put_disk(file := cell_file(catalog, previous), old)
    with pytest.raises(ImageTooOld):
        require_supported_disks(load(file), 1)
    require_supported_disks(load(file), 0)


def test_no_member_is_stopped_in_a_cell_whose_disks_it_would_then_refuse(catalog, old, previous, monkeypatch):
    put_disk(file := cell_file(catalog, previous), old)
    monkeypatch.setattr(apply, "has_running_member", lambda _config: True)
    applied = CliRunner().invoke(spare, ["cell", "apply", "--restart", "--yes", "-c", str(file)])
    assert applied.exit_code != 0
    assert REFUSAL in " ".join(applied.output.split())


def test_no_roll_out_begins_or_ends_at_an_old_image(catalog, old, previous):
    for running, wanted in ((old, previous), (previous, old)):
        with pytest.raises(ImageTooOld, match=old.image_id):
            require_equal_votes(catalog, [running.image_id], [wanted.image_id])
    require_equal_votes(catalog, [previous.image_id], [with_wrapper(catalog, "", cmdline="spare.release=0.6").image_id])


def test_a_service_with_files_is_not_rolled_out_beside_an_image_of_the_previous_release(catalog, previous):
    fine = with_wrapper(catalog, "a", cmdline=f"{FINE_TIMES} spare.release=0.6").image_id
    for running, wanted in ((previous.image_id, fine), (fine, previous.image_id)):
        with pytest.raises(ImageRefused, match="other times"):
            require_equal_votes(catalog, [running], [wanted])
    require_equal_votes(catalog, [fine], [with_wrapper(catalog, "b", cmdline="spare.release=0.6").image_id])


def test_hosts_get_no_old_image(catalog, old):
    with pytest.raises(ImageTooOld):
        workstation.gather(FakeHosts().survey(), catalog.directory)


def test_hosts_that_run_an_old_image_are_not_upgraded_unless_their_state_is_replaced(
    catalog, old, previous, monkeypatch
):
    hosts = FakeHosts()
    hosts.deploy()
    domains = [{"domain": "s0.g1", "server": 0, "role": "active", "image": old.image_id}]
    usual = hosts.status
    monkeypatch.setattr(hosts, "status", lambda name: usual(name) | {"server": 0, "domains": domains})
    monkeypatch.setattr(workstation, "find_package", lambda _request: None)
    with pytest.raises(ImageTooOld, match=old.image_id):
        workstation.gather(hosts.survey(), catalog.directory)
    supplies = workstation.gather(hosts.survey(discard_state=True), catalog.directory)
    assert set(supplies.chosen_images.values()) == {previous.image_id}


def test_a_wrapped_service_of_0_5_0_gets_no_recovery_unasked(catalog):
    def interval_s(text: str = "") -> int:
        file.write_text(FILE.format("kv") + text)
        return load(file).recovery.interval_s

    file = catalog.directory.with_name("spare.toml")
    former = with_wrapper(catalog, "checked_requests.py", adapter="generic", age_s=100)
    assert interval_s() == 0
    warning = f"{former.image_id}, an image of 0.5.0 or earlier"
    assert any(warning in finding.message for finding in examine(file)[1].findings)
    assert interval_s("[recovery]\ninterval_s = 3600\n") == 3600
    with_wrapper(catalog, "", adapter="generic", cmdline="spare.release=0.6.0")
    assert interval_s() == 0  # The rebuilt image may not have been rolled out.
    shutil.rmtree(former.directory)
    assert interval_s() == 86_400
    put_image(catalog, "other", adapter="generic")
    assert interval_s() == 0  # `spare image roll --image other` leaves the file as it is.


def test_an_adapter_of_0_5_0_gets_daily_recoveries(catalog, previous):
    put_image(catalog, "other", adapter="generic")
    assert load(cell_file(catalog, previous)).recovery.interval_s == 86_400
