"""`make test-long` continues where it stopped."""

import os
import shutil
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
    assert (tmp_path / "results.failures").read_text().count("::test_second\n") == len(faults)
    for fault in faults:
        fault.unlink()
    assert run() == (0, "abc")
    assert run() == (0, "")


@pytest.mark.slow
def test_a_failed_check_of_a_shared_fixture_fails_again(pytester, monkeypatch):
    pytester.makeconftest("""
        import pytest
        @pytest.fixture(scope="session")
        def log():
            yield (lines := [])
            assert not lines
    """)
    pytester.makepyfile(test_a="def test(log): log.append('Traceback')", test_b="def test(log): pass")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]))

    for _ in range(2):
        pytester.runpytest_subprocess("-ptests.resuming", "--resume=results").assert_outcomes(passed=2, errors=1)


@pytest.mark.needs("git")
def test_a_shortened_soak_does_not_count_as_the_full_one(tmp_path):
    def results_file(**variables):
        environment = {"PATH": os.environ["PATH"], **variables}
        words = subprocess.check_output([tmp_path / ".ci/test", "release"], env=environment, text=True).split()
        return next(word for word in words if word.startswith("--resume="))

    shutil.copytree(Path(__file__).parents[1] / ".ci", tmp_path / ".ci")
    python = tmp_path / ".venv/bin/python"
    python.parent.mkdir(parents=True)
    python.write_text('#!/bin/sh\necho "$@"\n')
    python.chmod(0o755)
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)

    assert results_file(SPARE_TEST_WORKERS="1") == results_file() != results_file(SPARE_TEST_SOAK_S="60")
