"""The package and its units on one host, which runs all members of a cell, under real systemd."""

from pathlib import Path

import pytest

from images.build import build
from images.catalog import Catalog
from replica_manager.system.directories import data_directory
from tests.hosts.testbed import Bed, Guest, paced
from tests.waiting import BOOT_TIMEOUT_S, until

pytestmark = [pytest.mark.long, pytest.mark.netns]

CELL = """\
[cell]
name = "shop"
kind = "hosts"
state_dir = "/var/lib/spare/shop"
[[server]]
id = 0
host = "one"
public_address = "127.0.0.1:7700"
private_address = "127.0.0.1:7800"
[[server]]
id = 1
host = "one"
public_address = "127.0.0.2:7700"
private_address = "127.0.0.2:7800"
[[witness]]
id = 0
host = "one"
private_address = "127.0.0.3:7800"
"""
CHILD_PROCESSES = """\
[service]
command = ["python3", "-m", "exec_wrapper", "--link", "unix:{channel}",
           "exec_wrapper.examples.key_value", "--directory", "{disk}"]
[hypervisor]
driver = "subprocess"
isolation = "none"
"""
IMAGE = '[service]\nimage = "key-value"\n[hypervisor]\nimage_dir = "/var/lib/spare/images"\n'
ASK_DASHBOARD = """
import json, urllib.request as web
token = open("/var/lib/spare-dashboard/viewer.token").read().strip()
request = web.Request("http://127.0.0.1:8470/api/v1/cell", headers={"Authorization": f"Bearer {token}"})
print(json.load(web.urlopen(request))["state"])
"""
MEMBERS = "spare-server@0 spare-server@1 spare-witness@0"
SPARE = "spare -c /etc/spare/cell.toml"


def bootstrap(host: Guest, sections: str) -> None:
    host.write("/etc/spare/cell.toml", CELL + sections)
    host.run(f"{SPARE} keys init; {SPARE} keys issue; mkdir -m 700 /run/spare")
    for member in ("server-0", "server-1", "witness-0"):
        host.write(f"/run/spare/{member}.once", "ARGUMENTS=--bootstrap\n")
    host.run(f"systemctl enable --now {MEMBERS}")
    wait_until_serving(host)


def wait_until_serving(host: Guest) -> None:
    try:
        until(paced(lambda: host.attempt(f"{SPARE} status").returncode == 0), "the cell to serve", BOOT_TIMEOUT_S)
    except AssertionError as error:
        error.add_note(host.run(f"journalctl -n 60 -u 'spare-*'; {SPARE} events | tail -n 30"))
        raise


def show(host: Guest, name: str, units: str = MEMBERS) -> list[str]:
    return host.run(f"systemctl show --value --property {name} {units}").split()


def test_install_upgrade_reboot_and_purge(bed: Bed, package: Path, next_package: Path) -> None:
    (host,) = bed.start("one", layers=())
    host.install(bed.share(package))
    assert host.run("systemctl list-units --no-legend 'spare-*'; find /etc/systemd -name 'spare-*'") == ""
    assert host.run("_SPARE_COMPLETE=bash_complete COMP_WORDS='spare stat' COMP_CWORD=1 spare").count("stat") == 2
    bootstrap(host, CHILD_PROCESSES)
    assert host.run("find /run/spare -name '*.once'") == ""
    lines = "serving; faults tolerated now: 1 " * 2 + "linked to 2 of 2 other members"
    until(paced(lambda: show(host, "StatusText") == lines.split()), "the status lines")

    host.run("systemctl start spare-dashboard")
    until(paced(lambda: host.attempt("python3", ASK_DASHBOARD).stdout == "serving\n"), "the dashboard")
    assert host.run("cat /var/lib/spare-dashboard/admin.token") not in host.run("journalctl")

    # An upgrade restarts nothing, and changes no file of the release that is running.
    processes, old = show(host, "MainPID"), host.run("readlink -f /usr/lib/spare/current")
    fingerprint = f"find {old} -type f | sort | xargs cat | sha256sum"
    before = host.run(fingerprint)
    assert host.run(f"find {old} -name 'lifecycle.*.pyc'")
    assert host.run(f"find {old} -path '*/exec_wrapper/*.cpython-311.pyc'")
    host.install(bed.share(next_package))
    assert host.run("spare --version") == "spare 1.1"
    assert (show(host, "MainPID"), host.run(fingerprint)) == (processes, before)

    # At shutdown the witness stops first. After the boot, no process uses the old release, so it can be deleted.
    host.power_off()
    bed.power_on(host)
    wait_until_serving(host)
    stops = host.run("journalctl --boot=-1 --output=cat _PID=1 | grep -oE '^Stopp(ing|ed) spare-(server|witness)@'")
    assert stops.splitlines()[:2] == ["Stopping spare-witness@", "Stopped spare-witness@"]
    assert host.attempt("journalctl --boot=-1 _PID=1 | grep -E 'spare-.*(Failed|Killing)'").stdout == ""
    host.run(f"dpkg-reconfigure spare-replication; test ! -e {old}")

    # Removal stops the members, and not even a purge deletes state.
    host.run("apt-get remove --yes spare-replication")
    assert host.attempt("pgrep -f '[r]eplica_manager|[e]xec_wrapper'").stdout == ""
    kept = "find /etc/spare /var/lib/spare -type f | sort | xargs sha256sum"
    before = host.run(kept)
    assert all(name in before for name in ("cell.toml", "authority.key", "agreement.db", "s0.g"))
    host.run("apt-get purge --yes spare-replication")
    assert host.run(kept) == before
    assert host.run("find /etc/systemd /usr -name 'spare*' -o -name exec_wrapper") == ""


def host_with_image(bed: Bed) -> Guest:
    image = build("key-value", Catalog(data_directory() / "images"), lambda progress: None)
    (host,) = bed.start("one")
    host.add_image(image.directory)
    return host


def require_equal_states_and_a_clean_stop(host: Guest) -> None:
    host.run(f"{SPARE} checkpoint; systemctl stop {MEMBERS}")
    assert show(host, "Result") == ["success"] * 3


def test_a_server_runs_an_image_in_namespaces_under_its_unit(bed: Bed) -> None:
    host = host_with_image(bed)
    bootstrap(host, f'{IMAGE}driver = "subprocess"\nisolation = "none"\n')
    require_equal_states_and_a_clean_stop(host)


@pytest.mark.vm
def test_a_server_boots_virtual_machines_under_its_unit(bed: Bed) -> None:
    """The guest has no /dev/kvm, so QEMU emulates. It has no cgroup controllers either, which containers would need."""
    host = host_with_image(bed)
    host.install("qemu-system-x86", "qemu-utils", "libvirt-daemon-system")
    bootstrap(host, IMAGE)
    machines = [line.split() for line in host.run("ps -o unit:40,uid:12 --no-headers -C qemu-system-x86").splitlines()]
    assert sorted(unit for unit, _ in machines) == [f"spare-server@{one}.service" for one in (0, 0, 1, 1)]
    assert "0" not in [user for _, user in machines]
    require_equal_states_and_a_clean_stop(host)
