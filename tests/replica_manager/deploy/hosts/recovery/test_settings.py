"""The keys of the cell file, the refusals of the command, and the keys that a renewed host gets."""

import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from agreement.identifiers import MemberId
from replica_manager.admin.pki.cell_keys import supersede_member_key
from replica_manager.config.changes import changed_keys, restart_keys
from replica_manager.config.findings import ConfigError
from replica_manager.config.key_files import is_superseded, key_limits, limit_keys
from replica_manager.config.loader import load
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.recovery.site import _locked
from tests.replica_manager.deploy.hosts.fake_hosts import DOWN, FRESH, TEXT, config_of
from tests.replica_manager.deploy.hosts.keyed_hosts import Hosts

pytestmark = pytest.mark.slow
COMMAND = 'host_command = ["./reinstall"]'


@pytest.fixture
def cell(tmp_path: Path) -> Hosts:
    it = Hosts(tmp_path)
    it.deploy()
    return it


def with_keys(cell: Hosts, *lines: str) -> str:
    return "\n".join((cell.text, "[recovery]", *lines, ""))


def test_the_keys_need_each_other_and_untrusted_hosts(cell: Hosts) -> None:
    for text, cause in (
        (f"{TEXT}[recovery]\n{COMMAND}\n", "a mode whose servers may lie"),
        (with_keys(cell, "host_interval_s = 60"), "needs `host_command`"),
        (with_keys(cell, 'host_command = ["true", "\\u0000"]'), "NUL character"),
    ):
        cell.file.write_text(text)
        with pytest.raises(ConfigError, match=cause):
            load(cell.file)
    cell.file.write_text(with_keys(cell, COMMAND))
    assert load(cell.file).recovery.host_command == [str(cell.file.with_name("reinstall"))]


def test_servers_restart_only_when_host_recovery_is_switched_on(cell: Hosts) -> None:
    first, member = config_of(with_keys(cell, COMMAND)), MemberId.server(0)
    second = config_of(with_keys(cell, 'host_command = ["other"]', "host_limit_s = 5", "host_interval_s = 5"))
    assert restart_keys(cell.config, first, member) == ["recovery.host_command"]
    assert (restart_keys(first, second, member), changed_keys(first, second, member)) == (
        [],
        ["recovery.host_interval_s"],
    )


@pytest.mark.parametrize(
    ("line", "words", "cause"),
    [
        ("", "--hosts --yes", "--hosts needs `host_command`"),
        (COMMAND, "--hosts", "there is no terminal to confirm it on"),
        (COMMAND, "--hosts --schedule --yes", "--schedule needs `host_interval_s`"),
        (COMMAND, "--hosts --server 9 --yes", "the cell has no server 9"),
        (COMMAND, "--hosts --yes", "reinstall is not an executable program"),
        ('host_command = ["true"]', "--hosts --yes", "needs the package|has no image"),
        (COMMAND, "--hosts --yes --ssh-config careless", "ForwardAgent is set for a"),
        (COMMAND, "--schedule", "need --hosts"),
    ],
)
def test_a_turn_that_could_not_finish_does_not_begin(cell: Hosts, line: str, words: str, cause: str) -> None:
    cell.file.write_text(with_keys(cell, line))
    (careless := cell.file.with_name("careless")).write_text("ForwardAgent yes\n")
    arguments = [str(careless) if word == careless.name else word for word in words.split()]
    command = [sys.executable, "-m", "replica_manager", "recover", "-c", str(cell.file), *arguments]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode in (1, 2)
    assert any(one in done.stderr for one in cause.split("|")), done.stderr
    assert not (cell.keys / "host-recovery.json").exists()


def test_only_one_turn_runs_at_a_time(cell: Hosts) -> None:
    with _locked(load(cell.file)), pytest.raises(DeployError, match="another turn"), _locked(load(cell.file)):
        pass


def test_a_renewed_host_gets_no_signing_key_from_the_deployment_and_is_not_started(cell: Hosts) -> None:
    renew = {"action": "renew", "member": "server-3"}
    with pytest.raises(DeployError, match="was started during its turn"):
        cell.plan(**renew)
    cell.hosts, cell.log = dict.fromkeys("abc", DOWN) | {"d": FRESH}, []
    cell.deploy(**renew)
    assert (cell.secrets("d"), cell.hosts["d"].cell_text, cell.log) == (["server-3.key"], cell.text, [])


def test_all_former_tls_keys_of_a_server_are_revoked_by_one_file(cell: Hosts) -> None:
    def certificate(server: int) -> bytes:
        return ssl.PEM_cert_to_DER_cert((cell.keys / f"server-{server}.crt").read_text())

    config, certificates = load(cell.file), [certificate(3)]
    for _ in range(5):  # within one second
        supersede_member_key(config, cell.keys, MemberId.server(3))
        certificates.append(certificate(3))
    assert [is_superseded(cell.keys, "server-3", one) for one in certificates] == [True] * 5 + [False]
    assert not is_superseded(cell.keys, "server-2", certificate(2))
    limits = key_limits(cell.keys)
    limit_keys(cell.keys, {"server-3": 1, "../server-2": 5})
    assert (key_limits(cell.keys), len(list(cell.keys.glob("revoked/*before*")))) == (limits, 1)
    cell.deploy()
    assert all(f"revoked/server-3.before-{limits['server-3']}" in host.keys for host in cell.hosts.values())
