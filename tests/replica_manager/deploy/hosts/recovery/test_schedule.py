"""`spare recover --hosts --schedule` while the cell file changes."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from replica_manager.admin.host_recovery import Turn
from replica_manager.cli import host_recovery
from replica_manager.cli.commands import MARGIN_S, recover
from replica_manager.cli.root import spare
from replica_manager.config.loader import load
from tests.replica_manager.deploy.hosts.keyed_hosts import Hosts

pytestmark = pytest.mark.slow


def test_the_schedule_outlasts_any_error_and_follows_new_timeouts(tmp_path: Path, monkeypatch) -> None:
    cell, limits_s = Hosts(tmp_path), list[float]()
    text = cell.text + '[recovery]\nhost_command = ["true"]\nhost_interval_s = 60\n'
    cell.file.write_text(f"{text}\n[timeouts]\nstate_ms = 100000\n")
    boot_s = load(cell.file).timeouts.boot_ms / 1000

    def renew_host(_config, _options, _servers, _report, limit_s: float):
        limits_s.append(limit_s)
        cell.file.write_text(f"{text}\n[timeouts]\nstate_ms = 900000\n")
        raise KeyError("cell") if len(limits_s) == 1 else KeyboardInterrupt

    monkeypatch.setattr(host_recovery, "renew_host", renew_host)
    monkeypatch.setattr(host_recovery, "RETRY_S", 0)
    result = CliRunner().invoke(recover, ["-c", str(cell.file), "--hosts", "--schedule", "--yes"])
    assert (result.exit_code, "KeyError" in result.output) == (0, True), result.output
    assert limits_s == [boot_s + state_s + MARGIN_S for state_s in (100, 900)]


@pytest.mark.parametrize(("has_companions", "code"), [(True, 0), (False, 3)])
def test_a_round_fails_if_the_front_does(tmp_path: Path, monkeypatch, has_companions: bool, code: int) -> None:
    cell = Hosts(tmp_path)
    cell.file.write_text(cell.text + '[recovery]\nhost_command = ["true"]\n')
    monkeypatch.setattr(host_recovery, "renew_host", lambda *_: (Turn(0, "a", 0, b"key"), has_companions))
    result = CliRunner().invoke(spare, ["recover", "-c", str(cell.file), "--hosts", "--server", "0", "--yes"])
    assert result.exit_code == code, result.output
