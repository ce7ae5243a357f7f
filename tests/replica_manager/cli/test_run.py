"""The options of `spare server run` and `spare witness run`."""

import click
import pytest

from replica_manager.cli.run import run_server_command, run_witness_command


@pytest.mark.parametrize(("kind", "command"), [("SERVER", run_server_command), ("WITNESS", run_witness_command)])
def test_bootstrap_is_a_flag_and_a_variable(kind: str, command: click.Command, monkeypatch: pytest.MonkeyPatch) -> None:
    prefix = f"SPARE_{kind}_RUN"

    def is_bootstrap(*words: str) -> object:
        return command.make_context("run", ["--id", "0", *words], auto_envvar_prefix=prefix).params["bootstrap"]

    assert is_bootstrap() is False
    assert is_bootstrap("--bootstrap") is True
    monkeypatch.setenv(f"{prefix}_BOOTSTRAP", "1")
    assert is_bootstrap() is True
