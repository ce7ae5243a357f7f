"""`spare keys` creates the keys next to the cell file on a workstation, and in `state_dir` on a host."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from replica_manager.cli.root import spare
from replica_manager.hosts import facts
from tests.replica_manager.config.test_loader import HOSTS


@pytest.mark.parametrize("command", ["init", "issue"])
@pytest.mark.parametrize("sign_of_a_host", ["", "name", "state_dir", "installed cell file"])
def test_only_a_host_gets_keys_in_its_state_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, sign_of_a_host: str
) -> None:
    file, state = tmp_path / "spare.toml", tmp_path / "state"
    text = HOSTS.replace("[service]", f'state_dir = "{state}"\n[service]')
    file.write_text(text.replace('"h2"', '"localhost"') if sign_of_a_host == "name" else text)
    if sign_of_a_host == "state_dir":
        state.mkdir()
    if sign_of_a_host == "installed cell file":
        monkeypatch.setattr(facts, "CELL_FILE", str(file))
    result = CliRunner().invoke(spare, ["keys", command, "-c", str(file)])
    assert result.exit_code == 0, result.output
    assert list(tmp_path.rglob("authority.crt")) == [(state if sign_of_a_host else tmp_path) / "keys" / "authority.crt"]
    assert state.exists() == bool(sign_of_a_host)
