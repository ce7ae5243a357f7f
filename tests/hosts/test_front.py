"""The front on real hosts: one address that survives changes and the loss of any host."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.hosts.front import (
    ADDRESS,
    Front,
    acme_front,
    allow_uploads,
    change_under_load,
    check_requests,
    lose_the_holder,
    pebble_on,
)
from tests.hosts.layers import CURRENT, NEXT, installed, precompiled
from tests.hosts.sharing import SharedCell, shared_fixture
from tests.hosts.sites import CHANGE, token_site
from tests.hosts.testbed import Bed, paced
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(3600)]


@shared_fixture
def front(bed: Bed, directory: Path) -> Iterator[Front]:
    bed.layers = precompiled(NEXT) + installed(CURRENT)
    allow_uploads(site := token_site(bed, directory))
    with pebble_on(bed, directory) as pebble:
        front = acme_front(site, pebble)
        assert "start HAProxy, start keepalived" in site.run("deploy", "--dry-run")
        assert f"holds {ADDRESS}" in site.run("deploy")
        yield front


def test_a_deployed_front_passes_requests_on_and_needs_no_further_change(front: Front) -> None:
    assert "nothing to do" in front.site.run("deploy")
    check_requests(front, front.site.hosts[:2])


def test_an_upgrade_with_new_settings_fails_no_request(front: Front) -> None:
    site = front.site
    site.file.write_text(site.file.read_text() + CHANGE + "\n[http]\nclient_timeout_ms = 70000\n")
    site.use_version(NEXT)
    change_under_load(front, "a")
    for host in site.hosts:
        assert "/releases/1.1-" in host.run("pgrep --list-full --full '[r]eplica_manager (server|witness) run'")


def test_the_address_does_not_return_to_a_host_that_has_lost_power(front: Front) -> None:
    lose_the_holder(front)


def test_the_address_follows_the_proxies(front: Front) -> None:
    """A host without a proxy passes requests on and gives the address up, unless no host has one."""
    hosts, (first,) = front.site.hosts[:2], front.holders()
    (second,) = (host for host in hosts if host != first)
    first.run("systemctl stop spare-gateway@shop")
    assert front.fetch("/head")
    until(paced(lambda: front.holders() == [second]), "the address to move", 60)
    second.run("systemctl stop spare-gateway@shop")
    time.sleep(25)
    assert len(front.holders()) == 1
    for host in hosts:
        host.run("systemctl start spare-gateway@shop")
    until(paced(lambda: front.fetch("/head")), "the site")


@pytest.mark.release
def test_a_fresh_host_replaces_the_holder(front: Front, shared_cell: SharedCell) -> None:
    """The new host becomes a front. The former one, when it is back, does not take the address."""
    site, (former,) = front.site, front.holders()
    number = site.hosts.index(former)
    former.cut_power()
    (site.hosts[number],) = site.bed.start("delta", layers=precompiled(site.version))
    site.run("server", "replace", str(number), "--host", site.hosts[number].address, "--yes", code=3)
    assert front.holders() == [site.hosts[1 - number]]
    site.bed.power_on(former)
    time.sleep(20)
    assert front.holders() == [site.hosts[1 - number]]
    site.hosts[1 - number].run("systemctl stop spare-keepalived@shop")
    until(paced(lambda: front.holders() == [site.hosts[number]] and front.fetch("/head")), "the new host", 60)
    assert site.hosts[number].attempt("systemctl is-active haproxy || systemctl is-enabled haproxy").returncode
    site.run("deploy", "--stop")
    assert set(front.holders()) & set(site.hosts) == set()
    shared_cell.close()
