"""The description of a container."""

# ruff: noqa: E402
from tests.needs import need

need("module:libvirt")

from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

from replica_manager.hypervisor.interface import DomainSpec
from replica_manager.hypervisor.lxc.containers import ContainerSettings, container_xml, noted_paths
from replica_manager.protocol.identifiers import DomainId

SPEC = DomainSpec(
    domain_id=DomainId("s0.g1"),
    image="shop-0123456789ab",
    channel_path=Path("/run/c/s0.g1.sock"),
    disk_path=Path("/var/c & d/s0.g1"),
    console_path=Path("/var/c/s0.g1.console"),
    memory_mib=384,
    vcpu_count=2,
    disk_base=Path("/var/images/.containers/shop-0123456789ab/root"),
)
SETTINGS = ContainerSettings("s0.g1", "0a9d4a5e-0000-4000-8000-000000000000", "/spare-c-s0", Path("/r/s0.g1"), 700_000)


def described(spec: DomainSpec = SPEC) -> ElementTree.Element:
    """Return the parsed description."""
    return ElementTree.fromstring(container_xml(spec, SETTINGS))


def test_a_container_has_its_root_and_no_network_but_its_own_loopback() -> None:
    """What is not there cannot be attacked from inside."""
    domain = described()
    assert domain.get("type") == "lxc"
    devices = domain.find("devices")
    assert devices is not None
    assert [device.tag for device in devices] == ["filesystem", "console"]
    assert [source.attrib for source in domain.iterfind("./devices/filesystem/source")] == [{"dir": "/r/s0.g1"}]
    assert domain.find("./features/privnet") is not None


def test_its_users_are_unused_on_the_host() -> None:
    """Root of a container is a user who owns nothing."""
    domain = described()
    for kind in ("uid", "gid"):
        mapping = domain.find(f"./idmap/{kind}")
        assert mapping is not None
        assert mapping.attrib == {"start": "0", "target": "700000", "count": "65536"}


def test_memory_and_processors_are_bounded() -> None:
    """libvirt gives a container all processors whatever `vcpu` says: the quota bounds it."""
    domain = described()
    assert domain.findtext("memory") == "384"
    period, quota = (int(domain.findtext(f"./cputune/{name}", "0")) for name in ("period", "quota"))
    assert quota == 2 * period > 0
    assert domain.findtext("./resource/partition") == "/spare-c-s0"


def test_the_wrapper_is_told_of_the_socket_that_it_inherits() -> None:
    """The image's first program reads the same names as in a virtual machine, from its environment."""
    domain = described()
    told = {element.attrib["name"]: element.text for element in domain.iterfind("./os/initenv")}
    assert told == {
        "SPARE_IMAGE": "shop-0123456789ab",
        "SPARE_DOMAIN": "s0.g1",
        "SPARE_LINK": "fd:3",
        "SPARE_LANES": "1",
    }
    assert domain.findtext("./os/init") == "/bin/sh"
    assert [element.text for element in domain.iterfind("./os/initarg")][-1] == (
        "exec /usr/sbin/spare-init < /dev/null >&4 2>&1 4>&-"
    )


def test_the_files_to_delete_with_it_are_noted_in_it() -> None:
    """A manager that finds a container of a former process knows its disk and channel from there."""
    xml = container_xml(replace(SPEC, channel_path=Path('/run/"c"/x.sock')), SETTINGS)
    assert noted_paths(xml, "disk") == [Path("/var/c & d/s0.g1")]
    assert noted_paths(xml, "channel") == [Path('/run/"c"/x.sock')]
    assert noted_paths("<domain type='lxc'><name>somebody's</name></domain>", "disk") == []
