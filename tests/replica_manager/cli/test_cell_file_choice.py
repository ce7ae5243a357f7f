"""Which cell file a command takes."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from replica_manager.cli.root import spare
from tests.replica_manager.fake_cell import FILE


def test_an_empty_variable_does_not_select_the_working_directory(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "spare.toml").write_text(FILE)
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(spare, ["undeploy", "--purge", "--yes"], env={"SPARE_CONFIG": ""})
    assert (result.exit_code, "SPARE_CONFIG is empty" in result.output) == (2, True), result.output


@pytest.mark.parametrize("variable", ["", "other.toml"])
@pytest.mark.parametrize("words", ["-c named.toml keys init", "keys init -c named.toml"])
def test_the_option_wins_over_the_variable(tmp_path: Path, monkeypatch, variable: str, words: str) -> None:
    (tmp_path / "named.toml").write_text(FILE)
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(spare, words.split(), env={"SPARE_CONFIG": variable})
    assert result.exit_code == 0, result.output
