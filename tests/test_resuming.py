"""`make test-long` continues where it stopped."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

MODULE = """
import pathlib, pytest
def step(phase):
    assert not pathlib.Path(f"{__name__}.{phase}").exists()
@pytest.fixture
def cell():
    step("setup")
    yield
    step("teardown")
def test_first():
    pathlib.Path(f"{__name__}.ran").touch()
def test_second(cell):
    step("call")
"""


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["0", pytest.param("2", marks=pytest.mark.long)])
def test_only_files_with_a_test_that_has_not_passed_run_again(tmp_path: Path, workers: str) -> None:
    def run() -> tuple[int, str]:
        command = [sys.executable, "-m", "pytest", "-pxdist", "-n", workers, "-ptests.resuming", "--resume=results"]
        environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        code = subprocess.run(command, cwd=tmp_path, env=environment, check=False).returncode
        marks = sorted(tmp_path.glob("*.ran"))
        for mark in marks:
            mark.unlink()
        return code, "".join(mark.stem[-1] for mark in marks)

    for name in "abcd":
        (tmp_path / f"test_{name}.py").write_text(MODULE)
    faults = [tmp_path / name for name in ("test_a.setup", "test_b.call", "test_c.teardown")]
    for fault in faults:
        fault.touch()
    assert run() == (1, "abcd")
    for fault in faults:
        fault.unlink()
    assert run() == (0, "abc")
    assert run() == (0, "")
