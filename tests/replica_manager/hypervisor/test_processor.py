"""What domains see of the processor, and who is told if that differs."""

from pathlib import Path

import pytest

from images.catalog import Catalog
from images.manifest import COMMON_PROCESSOR
from replica_manager.config.loader import load
from replica_manager.deploy.errors import DeployError
from replica_manager.protocol.identifiers import DomainId
from replica_manager.server.domains.specs import DomainSpecs
from replica_manager.system.processor import differences, visible_features
from tests.images.image_directories import put_image
from tests.replica_manager.deploy.hosts.fake_hosts import DOWN, TEXT, FakeHosts, deployed, moved

OLDER = "vendor_id\t: GenuineIntel\nflags\t\t: fpu aes avx2 pti\nvmx flags\t: ept\n"
NEWER = "vendor_id\t: GenuineIntel\nflags\t\t: fpu aes avx2 avx512f ibrs\n"
OTHER = OLDER.replace("GenuineIntel", "AuthenticAMD")


@pytest.mark.parametrize(
    ("driver", "cpu_info", "expected"),
    [
        ("lxc", NEWER, ["avx512f"]),
        ("subprocess", OLDER.replace("aes", ""), ["aes"]),
        ("lxc", OLDER.replace("pti", "ibrs"), []),
        ("lxc", "", []),
        ("libvirt", NEWER, []),
        ("libvirt", OTHER, ["AuthenticAMD", "GenuineIntel"]),
    ],
)
def test_only_what_a_domain_computes_with_is_compared(driver: str, cpu_info: str, expected: list[str]) -> None:
    assert differences(visible_features(driver, OLDER), visible_features(driver, cpu_info)) == expected


def test_a_deployment_compares_the_hosts_of_servers() -> None:
    cell = deployed()
    for name, cpu_info in zip("abc", (OLDER, OLDER, OTHER), strict=True):
        cell.change(name, cpu_info=cpu_info)
    assert cell.plan().notes == []
    cell.change("b", cpu_info=OTHER + "flags : ignored")
    (note,) = cell.plan().notes
    assert note.startswith("the processors of a, b differ in AuthenticAMD, GenuineIntel;")


@pytest.mark.parametrize(("driver", "cpu_info"), [("lxc", NEWER), ("libvirt", OTHER)])
@pytest.mark.parametrize("is_replacement", [False, True])
def test_a_new_host_with_another_processor_is_refused(driver: str, cpu_info: str, is_replacement: bool) -> None:
    text = TEXT.replace("[hypervisor]", f'[hypervisor]\ndriver = "{driver}"')
    cell = moved(text) if is_replacement else FakeHosts(text)
    host, request = ("d", {"action": "replace", "member": "server-1"}) if is_replacement else ("b", {})
    if is_replacement:
        cell.hosts["b"] = DOWN
    for name in cell.hosts:
        cell.change(name, cpu_info=OLDER)
    assert not any("processors" in note for note in cell.plan(**request).notes)
    cell.change(host, cpu_info=cpu_info)
    with pytest.raises(DeployError, match=f"the processors of a, {host} differ"):
        cell.plan(**request)
    cell.text = cell.text.replace("[hypervisor]", "[hypervisor]\nmixed_processors = true")
    assert any("processors" in note for note in cell.plan(**request).notes)


@pytest.mark.parametrize(("cmdline", "is_common"), [(f"quiet {COMMON_PROCESSOR}", True), ("quiet", False)])
def test_the_image_decides_whether_its_domains_get_the_common_model(
    tmp_path: Path, cmdline: str, is_common: bool
) -> None:
    put_image(Catalog(tmp_path / "images"), "shop", cmdline=cmdline)
    file = tmp_path / "spare.toml"
    file.write_text('[cell]\nname = "shop"\n[hypervisor]\nimage_dir = "images"\n[service]\nimage = "shop"\n')
    assert DomainSpecs(load(file), 0).make(DomainId("s0.g1"), 0).has_common_processor == is_common
