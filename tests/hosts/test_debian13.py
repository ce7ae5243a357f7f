"""A wrapped site with its front, where the hosts and the workstation run Debian 13."""

import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.hosts.debian13 import RELEASE
from tests.hosts.front import ADDRESS, DOMAIN, Front, pebble_on
from tests.hosts.guestbook import Guestbook
from tests.hosts.layers import CURRENT, installed, precompiled
from tests.hosts.testbed import Bed, open_bed, paced
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(3600)]

PERSONALITIES = "for pid in $(pgrep -f '^python3 -Bu /srv/guestbook'); do cat /proc/$pid/personality; done"


class OperatedFromDesk(Guestbook):
    """Its commands run in a guest, with the package and the Ansible of that guest's release."""

    description = f"fixed_addresses = true\n{Guestbook.description}"

    def __init__(self, bed: Bed, driver: str) -> None:
        (self.desk,) = bed.start("desk", layers=installed(CURRENT, bed.release))
        self.driver = driver
        self.desk.make_workstation()
        super().__init__(bed, self.desk.state, driver=driver)
        self.desk.add_image(self.image)

    def start(self, *words: str) -> subprocess.Popen[str]:
        command = self.desk.ssh(f"cd /var/lib/spare/shop; COLUMNS=1000 spare {shlex.join(words)} 2>&1")
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)


@pytest.fixture(params=["subprocess", "lxc", "libvirt"])
def front(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Front]:
    """The hosts are fresh, so the deployment installs all that they need."""
    failures = request.session.testsfailed
    with open_bed(RELEASE) as bed, pebble_on(bed, tmp_path) as pebble:
        bed.layers = precompiled(CURRENT, RELEASE)
        front = Front(OperatedFromDesk(bed, request.param), pebble.root_file)
        shutil.copy(pebble.ca_file, front.site.directory / "authority.pem")
        front.configure(acme_directory=pebble.directory, acme_ca_file="authority.pem")
        yield front
        if request.session.testsfailed > failures:
            bed.print_journals()


def test_a_site_serves_at_its_address_and_survives_the_loss_of_the_host_that_holds_it(front: Front) -> None:
    site = front.site
    assert {guest.run(". /etc/os-release; echo $VERSION_ID") for guest in site.bed.guests.values()} == {"13"}
    site.desk.run(f"ip address add {ADDRESS}/24 dev host0")
    assert f"a machine that is not a front host has {ADDRESS}" in site.run("deploy", code=1)
    site.desk.run(f"ip address delete {ADDRESS}/24 dev host0")
    assert f"the site is at https://{DOMAIN}/" in site.run("deploy")
    until(paced(lambda: front.fetch("/")), "the site")
    assert front.fetch("/t1", "--data", "") == "added"
    assert "nothing to do" in site.run("deploy")

    (first,) = front.holders()
    if site.driver != "libvirt":
        assert set(first.run(PERSONALITIES).split()) == {"00040000"}
    front.cut_power(first, "/")
    assert front.fetch("/t2", "--data", "") == "added"
    assert front.fetch("/").split() == ["first", "t1", "t2"]
    (second,) = front.holders()

    site.bed.power_on(first)
    front.wait_until_whole()
    for host in site.hosts:
        assert host.run("systemctl list-units --failed --plain --no-legend 'spare-*'") == ""
    # The host that has returned can take the address back, and has the write that it missed.
    front.cut_power(second, "/")
    assert front.fetch("/").split() == ["first", "t1", "t2"]
    assert front.holders() == [first]
    site.run("status", code=3)
    first.run("systemctl stop spare-keepalived@shop")
    assert f"{ADDRESS} does not answer" in site.run("status", code=5)
