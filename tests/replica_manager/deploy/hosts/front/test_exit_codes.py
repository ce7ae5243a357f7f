"""A command that deploys the front does not report success if clients may not reach the cell."""

from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest
from click.testing import CliRunner

from replica_manager.cli.root import spare
from replica_manager.config.loader import load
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
