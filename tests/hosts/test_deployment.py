"""The first deployment of a cell, with refusals, failures and interruptions, and from the operator's own playbook."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from replica_manager.deploy.hosts.playbook import ANSIBLE
from tests.hosts.sites import ENVIRONMENT, SPARE, STATE, UNITS, sabotage, token_site
from tests.hosts.testbed import Bed

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(3600)]


def test_a_first_deployment_survives_failures_and_never_bootstraps_twice(bed: Bed, tmp_path: Path) -> None:
    """The hosts have nothing but Debian, and one of them is reached through sudo."""
    bed.layers = ()
    site = token_site(bed, tmp_path)
    alpha, beta, gamma = site.hosts
    gamma.install("sudo")
    gamma.run("useradd -m ops -p '*'; cp -r .ssh ~ops; chown -R ops ~ops; echo 'ops ALL=NOPASSWD: ALL' >> /etc/sudoers")
    site.file.write_text(site.file.read_text().replace("[[witness]]", f'[[witness]]\nssh = "ops@{gamma.address}"'))
    listing = "find /etc /root /var/lib /var/cache /usr/lib -maxdepth 2 | sort | md5sum"
    before = site.show(listing), sorted(site.directory.iterdir())
    assert "bootstrap server 1" in site.run("deploy", "--dry-run")
    assert (site.show(listing), sorted(site.directory.iterdir())) == before
    gamma.power_off()
    site.refuse(f"{gamma.address} cannot be used", "deploy")
    site.bed.power_on(gamma)

    site.interrupt("installing packages", "deploy")
    repairs = [sabotage(beta, UNITS[1]), sabotage(gamma, UNITS[2])]
    assert f"{beta.address}: server 1 did not start: the disk is on fire" in site.run("deploy", code=1)
    for host, repair in zip((beta, gamma), repairs, strict=True):
        host.run(f"systemctl stop 'spare-*@*'; {repair}")
    assert "set aside the state of an unfinished bootstrap" in site.run("deploy")
    assert site.fetch(alpha, "t1") == "added"
    assert site.show("ls /run/spare | grep -c once || true") == ["0"] * 3
    assert site.show(f"ls {STATE}/keys | grep '.key$' | xargs") == [
        *("authority.key server-0.key", "authority.key server-1.key", "witness-0.key")
    ]
    assert "PRIVATE KEY" not in (site.directory / "deploy.log").read_text()

    processes = site.processes()
    assert "nothing to do" in site.run("deploy")
    (site.directory / "keys").rename(site.directory / "kept")
    site.refuse("has keys of this cell", "deploy")
    (site.directory / "keys").mkdir()
    site.run("keys", "init")
    site.refuse("trusts another certificate authority", "deploy")
    shutil.rmtree(site.directory / "keys")
    (site.directory / "kept").rename(site.directory / "keys")
    assert site.processes() == processes

    site.run("deploy", "--stop")
    site.run("deploy")
    beta.run(f"systemctl stop {UNITS[1]}; rm -r {STATE}")
    assert "bootstrap" not in site.run("deploy")
    assert site.fetch(beta) == "t1"


def test_blank_hosts_get_an_empty_cell_only_if_the_operator_gives_the_state_up(bed: Bed, tmp_path: Path) -> None:
    site = token_site(bed, tmp_path)
    site.run("deploy")
    site.fetch(site.hosts[0], "t1")
    site.run("backup", "saved", "--no-load")
    for host in site.hosts:
        host.destroy()
    former, site.hosts = site.hosts, bed.start("delta", "epsilon", "zeta")
    for old, new in zip(former, site.hosts, strict=True):
        site.file.write_text(site.file.read_text().replace(old.address, new.address))
    site.refuse("it has had a state", "deploy")
    site.file.with_suffix(".state.json").unlink()  # Release 0.4.0 wrote none.
    site.refuse("an earlier deployment", "deploy")
    assert site.show(f"ls {STATE}/keys 2>/dev/null | wc -l") == ["0"] * 3
    site.run("restore", "saved", *site.options, code=3)  # The lost hosts have the authority's key.
    assert site.fetch(site.hosts[0]) == "t1"
    site.run("undeploy", "--purge", "--yes", *site.options[:2])
    site.run("deploy")
    assert site.fetch(site.hosts[0]) == ""


def test_the_role_works_in_another_playbook(bed: Bed, tmp_path: Path) -> None:
    site = token_site(bed, tmp_path)
    hosts = {host.name: {"ansible_host": host.address, "spare_host": host.address} for host in site.hosts}
    (tmp_path / "hosts.json").write_text(json.dumps({"all": {"hosts": hosts}}))
    variables = {"spare_cell_file": str(site.file), "spare_images": str(site.images), "spare_command": SPARE}

    def play(**keywords: object) -> str:
        (tmp_path / "play.yml").write_text(json.dumps([{"hosts": "all", "roles": ["spare"], **keywords}]))
        command = ["ansible-playbook", "-i", "hosts.json", f"--ssh-common-args=-F {site.bed.ssh_config}", "play.yml"]
        environment = {**ENVIRONMENT, "ANSIBLE_ROLES_PATH": str(ANSIBLE / "roles"), "ANSIBLE_HOME": str(tmp_path)}
        pipes = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True}
        return subprocess.run([*site.bed.enter, *command], cwd=tmp_path, env=environment, check=False, **pipes).stdout

    assert "remove `serial`" in play(vars=variables, serial=1)
    assert "but the cell file has" in play(vars=variables, hosts="alpha,beta")
    assert play(vars=variables).count("failed=0") == 3
    assert site.fetch(site.hosts[0], "t1") == "added"
    assert play(vars=variables).count("changed=0") == 3
