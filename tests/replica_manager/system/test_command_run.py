"""An operator's command starts as it would from a shell, in both event loops."""

import asyncio

import pytest

from replica_manager.system import event_loop
from replica_manager.system.command_run import run_command


@pytest.mark.parametrize("run", [asyncio.run, event_loop.run])
def test_a_script_without_an_interpreter_line_gets_its_words_and_its_input(run, tmp_path):
    script = tmp_path / "hook"
    script.write_text('echo "$1" "$(cat)"; exit 3\n')
    script.chmod(0o700)
    failure = run(run_command([str(script), "$HOME; *"], {}, b"input", 60))
    assert failure == f"{script} failed with exit code 3: $HOME; * input"
