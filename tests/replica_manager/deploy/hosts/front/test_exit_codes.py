"""A command that deploys the front does not report success if clients may not reach the cell."""

from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest
from click.testing import CliRunner

from replica_manager.admin.pki.cell_keys import ensure_keys
from replica_manager.cli.root import spare
from replica_manager.config.key_files import revoked_keys
from replica_manager.config.loader import load
from replica_manager.deploy import service_upgrade
from replica_manager.deploy.hosts import deployment, implementation
from replica_manager.deploy.interface import Options
from replica_manager.records.state_files.fitting import ImportedState
from tests.replica_manager.deploy.hosts.fake_hosts import TEXT

pytestmark = pytest.mark.parametrize("is_broken", [False, True])


@pytest.fixture
def file(tmp_path: Path, monkeypatch, is_broken: bool) -> Path:
    front = Mock(needs_attention=is_broken, deploy=lambda: True)
    monkeypatch.setattr(deployment, "Gateways", lambda *_: front)
    for name in ("run_role", "deploy_archivers", "note_user", "clear_former_hosts"):
        monkeypatch.setattr(deployment, name, lambda *_: True)
    for module in (deployment, implementation):
        monkeypatch.setattr(module, "locking_hosts", MagicMock())
    monkeypatch.setattr(implementation, "confirm_import", lambda *_: None)
    (file := tmp_path / "spare.toml").write_text(TEXT)
    return file


@pytest.mark.parametrize("pause_id", ["", "of an upgrade"])
def test_a_replacement_of_the_state_includes_the_front(file: Path, is_broken: bool, pause_id: str) -> None:
    hosts = implementation.Hosts(load(file), Mock(dry_run=False), Options())
    assert hosts.replace_state(ImportedState(file, "00"), lambda _: True, fresh=True, pause_id=pause_id) != is_broken


def test_a_replacement_of_a_member_includes_the_front(file: Path, is_broken: bool) -> None:
    result = CliRunner().invoke(spare, ["server", "replace", "0", "--host", "new", "--yes", "-c", str(file)])
    assert result.exit_code == (3 if is_broken else 0), result.output


def test_a_replacement_includes_the_former_host(file: Path, is_broken: bool, monkeypatch) -> None:
    monkeypatch.setattr(deployment, "clear_former_hosts", lambda *_: False)
    result = CliRunner().invoke(spare, ["server", "replace", "0", "--host", "new", "--yes", "-c", str(file)])
    assert result.exit_code == 3, result.output


def test_a_replacement_of_the_state_includes_the_former_hosts(file: Path, is_broken: bool, monkeypatch) -> None:
    monkeypatch.setattr(deployment, "clear_former_hosts", lambda *_: False)
    hosts = implementation.Hosts(load(file), Mock(dry_run=False), Options())
    assert not hosts.replace_state(ImportedState(file, "00"), lambda _: True, fresh=True)


def test_a_resumed_upgrade_includes_the_front(file: Path, is_broken: bool, monkeypatch) -> None:
    monkeypatch.setattr(service_upgrade, "look", lambda _: Mock(conditions=list))
    monkeypatch.setattr(service_upgrade, "_call_servers", Mock())
    hosts = implementation.Hosts(load(file), Mock(dry_run=False), Options())
    upgrade = service_upgrade.Upgrade("id", "new", "old", "before", "after", "00", is_restored=True)
    assert service_upgrade.complete(hosts, upgrade) != is_broken


def test_former_keys_are_revoked_only_after_the_hosts_have_new_ones(file: Path, is_broken: bool, monkeypatch) -> None:
    keys, seen = file.with_name("keys"), []
    ensure_keys(load(file), keys)
    assert CliRunner().invoke(spare, ["keys", "issue", "--always", "-c", str(file)]).exit_code == 0
    monkeypatch.setattr(deployment, "run_role", lambda *_: bool(seen.append(len(revoked_keys(keys)))))
    monkeypatch.setattr(deployment, "distribute", lambda _: seen.append(len(revoked_keys(keys))))
    assert deployment.deploy(load(file), Options(), print)
    assert seen == [0, 3]
