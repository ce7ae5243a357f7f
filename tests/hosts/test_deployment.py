"""`spare deploy` and `replace` on real hosts when something goes wrong: refusals, failures and interruptions."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import tomlkit

from images.programs import add_program
from replica_manager.admin.pki.cell_keys import ensure_keys
from replica_manager.config.loader import load
from replica_manager.hosts.playbook import ANSIBLE
from tests.hosts.testbed import TIMEOUT_S, Bed, Guest, wait_for

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(3600)]

SITE = Path(__file__).with_name("token_site.py")
WRAPPER = ["env", "PYTHONPATH={program}", "python3", "-m", "exec_wrapper", "--link", "unix:{channel}", SITE.stem]
SPARE = (sys.executable, "-m", "replica_manager")
ENVIRONMENT = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2]), "COLUMNS": "1000"}
# A restore runs WRAPPER on this machine, so `python3` must find the wrapper, as in an activated environment.
ENVIRONMENT["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
UNITS = ("spare-server@0", "spare-server@1", "spare-witness@0")
STATE = "/var/lib/spare/shop"
RELEASE_0_1_0 = Path(__file__).parents[1] / "upgrade/recorded/version-2/program.tar.xz"
FORMER_UNIT = """\
[Service]
Environment=PYTHONPATH=/opt/old:/opt/libraries
EnvironmentFile=-/run/born
ExecStart=python3 -m replica_manager {kind} run --id %i --config /etc/spare/cell.toml $BORN
[Install]
WantedBy=multi-user.target
"""
CHANGE = "\n[timeouts]\nlag_ms = 20000\n"


class Site:
    """A cell's directory on this machine, and its fresh hosts."""

    def __init__(
        self,
        bed: Bed,
        directory: Path,
        package: Path,
        names: tuple[str, ...] = ("alpha", "beta", "gamma"),
        mode: str = "spare",
    ) -> None:
        self.bed, self.directory, self.file = bed, directory / "shop", directory / "shop" / "spare.toml"
        self.hosts = bed.start(*names)
        self.images = directory / "images"
        self.options = ["--ssh-config", str(bed.ssh_config), "--images", str(self.images)]
        hosts = ",".join(host.address for host in self.hosts)
        self.directory.mkdir()
        self.run("init", ".", "--service", "key-value", "--driver", "subprocess", "--hosts", hosts, "--mode", mode)
        document = tomlkit.parse(self.file.read_text())
        document["service"] = {"image": "tokens", "command": [*WRAPPER, "{disk}"], "listen": "http"}
        document["alarm"] = {"command": ["./alarm"]}
        self.file.write_text("# {{ not a template }}\n" + tomlkit.dumps(document))
        (directory / "program").mkdir()
        shutil.copy(SITE, directory / "program")
        shutil.copy("/bin/true", self.directory / "alarm")
        shutil.copy(package, self.directory)
        add_program(self.images, "tokens", directory / "program")

    def start(self, *words: str) -> "subprocess.Popen[str]":
        options = self.options if words[0] == "deploy" or words[1:2] == ("replace",) else []
        command = [*self.bed.enter, *SPARE, *words, *options]
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen(command, cwd=self.directory, env=ENVIRONMENT, text=True, process_group=0, **pipes)

    def run(self, *words: str, code: int = 0) -> str:
        with self.start(*words) as process:
            output = process.communicate(timeout=3 * TIMEOUT_S)[0]
        print(f"$ spare {' '.join(words)}\n{output}", flush=True)
        assert process.returncode == code
        return output

    def refuse(self, cause: str, *words: str) -> None:
        """The command must fail before it has a plan."""
        before = self.file.read_text()
        output = self.run(*words, code=1)
        assert (cause in output, "plan:" in output, self.file.read_text()) == (True, False, before)

    def interrupt(self, after: str, *words: str) -> None:
        """Press Ctrl-C when the command has printed `after`."""
        with self.start(*words) as process:
            assert any(after in line for line in process.stdout)
            os.killpg(process.pid, signal.SIGINT)
            print(process.communicate(timeout=TIMEOUT_S)[0])
        assert process.returncode == 130

    def fetch(self, host: Guest, token: str = "") -> str:
        """Add a token through the server on `host`, or read all tokens."""
        request = f"'http://{host.address}:7700/{token}', {b'' if token else None}"
        return host.run("python3", f"import urllib.request as web; print(web.urlopen({request}).read().decode())")

    def show(self, script: str) -> list[str]:
        """Run a script on each host, with its unit in `$unit`."""
        return [host.run(f"unit={unit}; {script}") for host, unit in zip(self.hosts, UNITS, strict=True)]

    def processes(self) -> list[str]:
        return self.show("systemctl show --value --property InvocationID $unit")


def sabotage(host: Guest, unit: str) -> str:
    """Keep a unit from starting. Return the script that repairs it."""
    path = f"/etc/systemd/system/{unit}.service.d/broken.conf"
    host.write(path, "[Service]\nExecStartPre=/bin/sh -c 'echo error: the disk is on fire; exit 1'\n")
    host.run("systemctl daemon-reload")
    return f"rm {path}; systemctl daemon-reload"


@pytest.fixture
def site(bed: Bed, tmp_path: Path, package: Path) -> Site:
    return Site(bed, tmp_path, package)


def test_a_first_deployment_survives_failures_and_never_bootstraps_twice(site: Site) -> None:
    alpha, beta, gamma = site.hosts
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

    site.run("deploy", "--fresh", "--yes")
    assert site.fetch(beta) == ""
    beta.run(f"test -f {STATE}/s1.former-cell-*/agreement.db")


def test_an_upgrade_stops_at_the_first_failure_and_resumes(site: Site, next_package: Path) -> None:
    alpha, beta, gamma = site.hosts
    gamma.install("sudo")
    gamma.run("useradd -m ops -p '*'; cp -r .ssh ~ops; chown -R ops ~ops; echo 'ops ALL=NOPASSWD: ALL' >> /etc/sudoers")
    site.file.write_text(site.file.read_text().replace("[[witness]]", f'[[witness]]\nssh = "ops@{gamma.address}"'))
    site.run("deploy")
    site.fetch(alpha, "t1")
    text, processes = site.file.read_text(), site.processes()
    site.file.write_text(text + "\n[limits]\nclient_table_entries_max = 7\n")
    site.refuse("client_table_entries_max cannot change", "deploy")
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
    wait_for("a degraded cell", lambda: alpha.attempt("spare status -c /etc/spare/cell.toml").returncode == 3)
    assert "timed out; server" in site.run(*upgrade, "--wait", "5", code=1)
    assert site.processes() == processes
    gamma.run(f"ip route delete blackhole {alpha.address}")
    site.run(*upgrade)
    assert site.fetch(beta) == "t1"


def test_a_cell_of_release_0_1_0_that_was_installed_by_hand_is_adopted(site: Site, package: Path) -> None:
    document = tomlkit.parse(site.file.read_text())
    wrapper = ["env", "PYTHONPATH=/mnt:/opt/libraries", *WRAPPER[2:], "{disk}"]
    document["service"] = {"command": wrapper, "listen": "http"}
    del document["alarm"], document["witness"][0]["admin_address"]
    site.file.write_text(tomlkit.dumps(document))
    keys = site.directory / "keys"
    ensure_keys(load(site.file), keys)
    shared = [site.bed.share(file) for file in (package, RELEASE_0_1_0, SITE)]
    for host, unit in zip(site.hosts, UNITS, strict=True):
        kind, number = unit.removeprefix("spare-").split("@")
        host.run(f"dpkg -x {shared[0]} /opt/new; ln -s /opt/new/usr/lib/spare/package/lib/*/site-* /opt/libraries")
        host.run(f"python3 -m tarfile -e {shared[1]} /opt/old; echo BORN=--born > /run/born")
        host.write("/opt/old/spare-0.1.0.dist-info/METADATA", "Name: spare\nVersion: 0.1.0\n")
        for name in ("authority.crt", f"{kind}-{number}.crt", f"{kind}-{number}.key"):
            host.write(f"{STATE}/keys/{name}", (keys / name).read_text())
        host.write("/etc/spare/cell.toml", site.file.read_text())
        host.write(f"/etc/systemd/system/spare-{kind}@.service", FORMER_UNIT.format(kind=kind))
    site.show("systemctl enable --now $unit; rm /run/born")
    old = "PYTHONPATH=/opt/old:/opt/libraries python3 -m replica_manager status -c /etc/spare/cell.toml"
    wait_for("the old cell to serve", lambda: all(host.attempt(old).returncode == 0 for host in site.hosts[:2]))
    site.fetch(site.hosts[0], "t1")

    site.refuse("installed by hand", "deploy")
    site.show("rm /etc/systemd/system/spare-*@.service")
    assert "restart server 1 (new release)" in site.run("deploy")
    assert site.fetch(site.hosts[1]) == "t1"
    assert site.show("systemctl is-enabled $unit") == ["enabled"] * 3
    assert "nothing to do" in site.run("deploy")
    site.run("status", "-o", "json")


def test_lost_hosts_are_replaced_but_never_the_last_copy(site: Site) -> None:
    alpha, beta, gamma = site.hosts
    delta, epsilon = site.bed.start("delta", "epsilon")
    site.run("deploy")
    site.fetch(alpha, "t1")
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
    wait_for("a degraded cell", lambda: alpha.attempt("spare status -c /etc/spare/cell.toml").returncode == 3)
    site.run(*replace)
    assert site.fetch(epsilon) == "t1"
    assert "nothing to do" in site.run("deploy")


def test_the_role_works_in_another_playbook(site: Site, tmp_path: Path) -> None:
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
