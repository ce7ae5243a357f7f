"""A command with `--fresh` archives the newest updates after the question, and in a pause that lasts to the stop."""

import contextlib
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest
from click.testing import CliRunner

from replica_manager.cli.root import spare
from replica_manager.deploy import archive, last_writes, restore
from replica_manager.protocol.control_errors import Unreachable
from replica_manager.state.backups import collecting
from replica_manager.state.backups.directory import BackupError
from tests.replica_manager.deploy.hosts.fake_hosts import TEXT


@pytest.mark.parametrize(
    ("command", "cell", "steps"),
    [
        *(
            (command, "serves", "ask push pause push deploy resume")
            for command in ("restore", "restore FILE", "deploy")
        ),
        ("restore", "cannot upload", "ask push"),
        ("restore FILE", "cannot upload", "ask push deploy"),
        ("restore", "is down", "ask deploy"),
    ],
)
def test_a_running_cell_is_replaced_only_after_an_upload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, cell: str, steps: str
) -> None:
    (file := tmp_path / "spare.toml").write_text(f'{TEXT}\n[backup]\nrepository = "sftp:backup.test:/shop"\n')
    calls, repository = Mock(), Mock()
    repository.catalog.return_value.cell = "shop"
    calls.push.side_effect = BackupError("the repository is full") if cell == "cannot upload" else None
    monkeypatch.setattr(
        collecting, "connect_as_peer", MagicMock(side_effect=Unreachable("down") if cell == "is down" else None)
    )

    @contextlib.contextmanager
    def paused(_config):
        calls.pause()
        yield
        calls.resume()

    monkeypatch.setattr(last_writes, "paused", paused)
    monkeypatch.setattr(last_writes, "prepare_stop", Mock())
    monkeypatch.setattr(last_writes, "look_at_servers", lambda _: Mock(is_standby=False))
    monkeypatch.setattr("replica_manager.deploy.hosts.implementation.started_role", lambda _: Mock(warning=""))
    monkeypatch.setattr(archive, "open_repository", lambda *_: repository)
    monkeypatch.setattr(restore, "state_until", lambda *_, **__: contextlib.nullcontext(file))
    monkeypatch.setattr(archive, "_push", calls.push)
    monkeypatch.setattr(restore, "_examine", lambda *_: "")
    monkeypatch.setattr(restore, "read_import", Mock())
    monkeypatch.setattr("replica_manager.cli.terminal.confirm_plan", calls.ask)
    monkeypatch.setattr("replica_manager.deploy.hosts.implementation.confirm_import", Mock())
    monkeypatch.setattr("replica_manager.deploy.hosts.deployment.deploy", calls.deploy)
    result = CliRunner().invoke(spare, [*command.replace("FILE", str(file)).split(), "-c", str(file), "--fresh"])
    assert [call[0] for call in calls.mock_calls] == steps.split(), result.output
    assert bool(result.exit_code) == ("`spare deploy --stop`" in result.output) == ("deploy" not in steps)
