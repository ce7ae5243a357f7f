"""Programs of a build: their output becomes progress and errors, and nothing of them outlives the builder."""

import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from images.child_process import run
from images.errors import BuildFailed, DiskFull
from images.progress import BuildProgress, open_progress

pytestmark = [pytest.mark.slow, pytest.mark.needs("mounts")]
TIMEOUT_S = 60.0
ENVIRONMENT = {"PATH": "/usr/bin:/bin"}


def _run(script: str, log: Path) -> list[BuildProgress]:
    reports: list[BuildProgress] = []
    progress = open_progress("shop", 1, reports.append)
    with progress.step("work"):
        run(["sh", "-c", script], progress, log, ENVIRONMENT)
    return reports


def _wait_for(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)


def _is_running(mark: str) -> bool:
    """Whether any process of this machine has `mark` in its command line."""
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            if mark.encode() in path.read_bytes():
                return True
        except FileNotFoundError, ProcessLookupError:
            continue
    return False


def test_a_programs_lines_are_the_details_of_its_step(tmp_path: Path) -> None:
    """And the log has all of them."""
    reports = _run("echo 'I: unpacking'; sleep 1.2; echo 'I: packing'", tmp_path / "log")

    assert "unpacking" in {report.detail for report in reports} | {""}
    assert any(report.phase == "running" for report in reports)
    assert (tmp_path / "log").read_text().endswith("I: unpacking\nI: packing\n")


def test_the_password_of_a_proxy_reaches_the_program_and_not_the_log(tmp_path: Path) -> None:
    """Commands name mirrors and proxies as apt's configuration has them, which only root may read."""
    given, log = tmp_path / "given", tmp_path / "log"

    _run(f"echo http://builder:s3cr@t@proxy.example:3128 http://mirror.example/a@b > {given}", log)

    assert given.read_text() == "http://builder:s3cr@t@proxy.example:3128 http://mirror.example/a@b\n"
    assert log.read_text() == f"$ sh -c echo http://proxy.example:3128 http://mirror.example/a@b > {given}\n"
    assert log.stat().st_mode & 0o777 == 0o600


def test_a_failure_reports_the_reason_that_the_program_gave(tmp_path: Path) -> None:
    """Not just that something went wrong: its own words, the exit code, where all output is."""
    with pytest.raises(BuildFailed, match="sh failed with exit code 3: E: no such package") as caught:
        _run("echo I: looking; echo E: no such package >&2; echo I: cleaning up; exit 3", tmp_path / "log")

    assert str(tmp_path / "log") in caught.value.hint
    assert caught.value.output[-1] == "I: cleaning up"


def test_a_full_disk_is_told_apart(tmp_path: Path) -> None:
    """It is not the recipe's fault."""
    with pytest.raises(DiskFull, match="disk space"):
        _run("echo 'tar: ./x: Cannot write: No space left on device' >&2; exit 2", tmp_path / "log")


def test_processes_that_a_program_leaves_running_end_with_it(tmp_path: Path) -> None:
    """A database that a step forgot to stop, for instance."""
    mark = f"sleep 86{time.monotonic_ns() % 10**9}.5"
    _run(f"setsid {mark} > /dev/null 2>&1 & sleep 0.2", tmp_path / "log")

    _wait_for(lambda: not _is_running(mark.replace(" ", "\0")))


@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_programs_end_with_the_builder(tmp_path: Path, ending: signal.Signals) -> None:
    """However the builder ends: by Ctrl-C, by a service manager, or at once."""
    seconds = f"87{time.monotonic_ns() % 10**9}.5"
    mark = f"sleep\0{seconds}"
    builder_code = (
        "import sys; from pathlib import Path; from images.child_process import run;"
        " from images.progress import open_progress;"
        " run(['sh', '-c', sys.argv[1]], open_progress('shop', 1, print), Path(sys.argv[2]), {'PATH': '/usr/bin:/bin'})"
    )
    script = f"setsid sleep {seconds} & sleep {seconds}"
    builder = subprocess.Popen(
        [sys.executable, "-c", builder_code, script, str(tmp_path / "log")], stderr=subprocess.DEVNULL
    )
    try:
        _wait_for(lambda: _is_running(mark))
        builder.send_signal(ending)
        builder.wait(TIMEOUT_S)
        _wait_for(lambda: not _is_running(mark))
    finally:
        builder.kill()
        builder.wait()


def test_every_set_up_step_of_a_service_is_announced(tmp_path: Path) -> None:
    """However short it is."""
    reports = _run("printf 'exec_wrapper.adapters.service: set-up step: %s\\noutput\\n' one two", tmp_path / "log")

    assert [report.detail for report in reports if report.is_announcement] == ["set-up step: one", "set-up step: two"]


def test_output_cannot_control_the_terminal(tmp_path: Path) -> None:
    reports = _run("printf 'exec_wrapper.adapters.dumps: warning: a\\033[2J\\n'", tmp_path / "log")
    assert [report.detail for report in reports if report.is_warning] == ["a[2J"]


def test_a_discarded_mail_is_a_warning(tmp_path: Path) -> None:
    reports = _run("echo exec_wrapper.adapters.dumps: discarded a mail to a@home.test; echo more", tmp_path / "log")
    assert [report.detail for report in reports if report.is_warning] == ["discarded a mail to a@home.test"]


def test_no_line_of_a_secret_reaches_the_log(tmp_path: Path) -> None:
    secret, log = "{\n  first line\n\nsecond\n}", tmp_path / "log"
    progress = open_progress("shop", 1, lambda _: None)
    run(["sh", "-c", 'echo "$KEY"; echo $KEY'], progress, log, ENVIRONMENT | {"KEY": secret}, [secret])
    assert log.read_text().endswith("{\n  [secret]\n\n[secret]\n}\n{ [secret] [secret] }\n")
