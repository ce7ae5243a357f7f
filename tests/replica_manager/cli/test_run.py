"""The options of `spare server run` and `spare witness run`."""

import click
import pytest

from replica_manager.cli.run import run_server_command, run_witness_command


@pytest.mark.parametrize(("kind", "command"), [("SERVER", run_server_command), ("WITNESS", run_witness_command)])
@pytest.mark.parametrize("spelling", ["bootstrap", "born"])
def test_bootstrap_has_two_spellings_as_a_flag_and_in_the_environment(
    kind: str, command: click.Command, spelling: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Unit files that were written for release 0.1.0 use `born`."""
    prefix = f"SPARE_{kind}_RUN"

    def is_bootstrap(*words: str) -> object:
        return command.make_context("run", ["--id", "0", *words], auto_envvar_prefix=prefix).params["bootstrap"]

    assert is_bootstrap() is False
    assert is_bootstrap(f"--{spelling}") is True
    monkeypatch.setenv(f"{prefix}_{spelling.upper()}", "1")
    assert is_bootstrap() is True
