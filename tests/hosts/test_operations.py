"""Upgrades, replacements and moves of one deployed cell, when something goes wrong."""

import copy
import itertools
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from images.programs import add_program
from tests.hosts.layers import CURRENT, NEXT, installed, precompiled, with_dependencies
from tests.hosts.sharing import shared_fixture
from tests.hosts.sites import PATIENT, SITE, STATE, UNITS, Site, sabotage, token_site, wait_for_status
from tests.hosts.testbed import Bed

pytestmark = [pytest.mark.long, pytest.mark.netns]

INCOMING = "/var/lib/spare/images/.incoming"
CHANGE = "lag_ms = 20000\n"


@shared_fixture
def site(bed: Bed, directory: Path) -> Iterator[Site]:
    bed.layers = precompiled(NEXT) + installed(CURRENT)
    site = token_site(bed, directory)
    site.file.write_text(site.file.read_text() + PATIENT)
    site.run("deploy")
    yield site


def test_an_upgrade_stops_at_the_first_failure_and_resumes(site: Site, next_package: Path) -> None:
    alpha, beta, gamma = site.hosts
    tokens = site.add_token("t1")
    text, processes = site.file.read_text(), site.processes()
    site.file.write_text(text + CHANGE)

    upgrade, versions = ("deploy", "--package", str(next_package)), "dpkg-query -Wf '${Version}' spare-replication"
    repair = sabotage(gamma, UNITS[2])
    assert "witness 0 did not start" in site.run(*upgrade, code=1)
    assert (site.show(versions), site.processes()[:2]) == (["1.0", "1.0", "1.1"], processes[:2])
    assert "lag_ms" not in alpha.run("cat /etc/spare/cell.toml")
    gamma.run(repair)
    beta.install(site.bed.share(next_package))
    beta.write("/etc/spare/cell.toml", text + CHANGE)
    assert "restart server 1 (new release)" in site.run(*upgrade)
    assert site.show(versions) == ["1.1"] * 3
    assert not set(site.processes()) & set(processes)
    assert "a downgrade needs --package" in site.run("deploy", code=1)

    # Redundancy is not whole while a link is cut, so nothing may restart.
    processes = site.processes()
    site.file.write_text(text)
    gamma.run(f"ip route add blackhole {alpha.address}")
    wait_for_status(alpha, 3)
    assert "timed out; server" in site.run(*upgrade, "--wait", "5", code=1)
    assert site.processes() == processes
    gamma.run(f"ip route delete blackhole {alpha.address}")
    site.file.write_text(text + CHANGE)
    site.use_version(NEXT)
    wait_for_status(alpha, 0)
    assert site.fetch(beta) == tokens


@pytest.mark.release
def test_lost_hosts_are_replaced_but_never_the_last_copy(site: Site) -> None:
    alpha, beta, gamma = site.hosts
    delta, epsilon = site.bed.start("delta", "epsilon", layers=installed(site.version))
    tokens = site.add_token("t2")
    replace = ("witness", "replace", "0", "--host", delta.address, "--yes")
    assert "stop witness 0 for good" in site.run(*replace, "--dry-run")
    processes = site.processes()
    gamma.cut_power()
    site.interrupt("copied keys", *replace)
    site.run(*replace)
    site.hosts[2] = delta
    assert site.processes()[:2] == processes[:2]
    assert site.show("cat /etc/spare/cell.toml") == [site.file.read_text().strip()] * 3
    assert "0" not in site.show(f"ls {STATE}/keys/revoked | wc -l")
    assert site.file.read_text().startswith("# {{ not a template }}\n")

    beta.destroy()
    assert f"{beta.address} cannot be used" in site.run("deploy", "--stop", code=1)
    replace = ("server", "replace", "1", "--host", epsilon.address, "--yes")
    site.refuse("may hold the only copy", *replace)
    alpha.run(f"systemctl start {UNITS[0]}")
    delta.run(f"systemctl start {UNITS[2]}")
    wait_for_status(alpha, 3)
    assert f"{beta.address} keeps the authority's key" in site.run(*replace, code=3)
    site.hosts[1] = epsilon
    assert site.fetch(epsilon) == tokens
    assert "nothing to do" in site.run("deploy")
    (site.directory / f"keys/member-hosts/s1,{beta.address}").unlink()


def test_a_server_moves_only_after_its_new_host_is_prepared(site: Site) -> None:
    alpha, beta, gamma = site.hosts
    (target,) = site.bed.start("zeta", layers=precompiled(site.version) + with_dependencies())
    tokens = site.add_token("t3")
    move, text = ("server", "replace", "1", "--host", target.address, "--yes"), site.file.read_text()
    gamma.run(f"systemctl stop {UNITS[2]}")
    site.refuse("would stop the cell", *move)
    gamma.run(f"systemctl start {UNITS[2]}")
    wait_for_status(alpha, 0)

    processes, began_s = site.processes(), time.time()
    target.write(INCOMING, "a file in place of a directory")
    assert "cannot copy images" in site.run(*move, code=1)
    assert (site.processes(), site.file.read_text()) == (processes, text)
    target.run(f"rm {INCOMING}")
    with site.start(*move) as first:
        output = "".join(itertools.takewhile(lambda line: "plan:" not in line, first.stdout))
        other = copy.copy(site)
        other.directory = shutil.copytree(site.directory, site.directory.with_name("other"), symlinks=True)
        other.refuse("another deployment is running on", "deploy")
        print(output := output + first.stdout.read())
    assert first.returncode == 0
    assert output.index("installed release") < output.index("stopped server 1") < output.index("started server 1")
    site.hosts[1] = target
    assert (site.fetch(target), site.processes()[::2]) == (tokens, processes[::2])
    events = site.ask("events", "--all", "--severity", "warning", "-n", "1000")["events"]
    assert {event["kind"] for event in events if event["at_us"] >= began_s * 1e6} <= {"host_overloaded"}
    beta.run(f"test -s {STATE}/s1/agreement.db; test -s {STATE}/s1/replaced")
    assert beta.attempt(f"systemctl is-enabled {UNITS[1]} spare-renew.timer").stdout.split() == ["disabled"] * 2
    assert beta.run(f"find {STATE}/keys -name '*.key'") == ""
    assert beta.attempt("spare server run --id 1").returncode == 7


def test_a_new_cell_gets_its_supplies_before_the_former_one_stops(site: Site, tmp_path: Path) -> None:
    alpha, target, _ = site.hosts
    tokens = site.add_token("t4")
    shutil.copy(SITE, tmp_path)
    (tmp_path / "news").write_text("another image")
    add_program(site.images, "tokens", tmp_path)
    processes = site.processes()
    target.write(INCOMING, "a file in place of a directory")
    assert "cannot copy images" in site.run("deploy", "--fresh", "--yes", code=1)
    assert (site.processes(), site.fetch(alpha)) == (processes, tokens)
    target.run(f"rm {INCOMING}")
    output = site.run("deploy", "--fresh", "--yes")
    assert output.rindex("copied tokens") < output.index("stopped witness 0")
    assert site.fetch(target) == ""
    target.run(f"test -f {STATE}/s1.former-cell-*/agreement.db")
