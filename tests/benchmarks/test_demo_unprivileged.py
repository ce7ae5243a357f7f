"""`spare demo` runs without privileges, optional Python packages, or any program but `env` and `setpriv`."""

import json
import re
import shutil
import signal
import socket
import subprocess
from contextlib import contextmanager
from urllib.request import ProxyHandler, build_opener

import pytest

from benchmarks.harness.cell import directory_mark
from benchmarks.harness.machine_traces import machine_traces
from replica_manager.deploy.machine.cell import spare_command
from tests.unprivileged import User, unprivileged_user
from tests.waiting import TIMEOUT_S, until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

ABSENT_MODULES = ("libvirt", "gunicorn", "pymysql", "psycopg", "matplotlib")


class Demo:
    def __init__(self, user: User) -> None:
        self.directory = user.home / ("a path that is too long for a socket " * 3) / "demo"
        self._log = user.home / "demo.log"
        for program in ("env", "setpriv", "setsid"):
            (user.home / program).symlink_to(shutil.which(program))
        for module in ABSENT_MODULES:
            (user.home / f"{module}.py").write_text("raise ModuleNotFoundError(name=__name__)")
        self._command = [
            *(*user.prefix, f"PATH={user.home}", f"PYTHONPATH={user.home}"),
            *spare_command("demo", "--directory", str(self.directory), "--clients", "15", "--session-s", "10"),
            *("--cell-name", f"demo-{directory_mark(user.home)}"),
        ]

    @property
    def output(self) -> str:
        return self._log.read_text()

    @contextmanager
    def running(self, *options: str, code: int = 0, printed: str = ""):
        """Enter the block once the demo has `printed` a text. It must then exit with `code`, and leave no process."""
        command = [*self._command, *options]
        with self._log.open("w") as log, subprocess.Popen(command, cwd="/", stdout=log, stderr=log) as process:
            try:
                until(lambda: process.poll() is not None or printed in self.output, f"the demo prints {printed!r}")
                assert printed in self.output
                yield process
                assert process.wait(TIMEOUT_S) == code, self.output
            finally:
                process.send_signal(signal.SIGINT)
        assert "Traceback" not in self.output
        assert machine_traces(str(self.directory), "", is_on_loopback=True)["processes"] == []

    def run(self, *options: str, code: int = 0) -> str:
        with self.running(*options, code=code):
            pass
        return self.output


@pytest.fixture
def demo():
    with unprivileged_user() as user:
        yield Demo(user)


def test_a_lie_is_outvoted_and_the_site_and_dashboard_serve_until_ctrl_c(demo):
    with demo.running("--stay", printed="press Ctrl-C") as process:
        for name, text in (("site", b"RUBiS"), ("dashboard", b"SPARE")):
            url = re.findall(rf"{name}: +(http://127\S+)", demo.output)[-1]
            with build_opener(ProxyHandler({})).open(url, timeout=TIMEOUT_S) as page:
                assert text in page.read()
        process.send_signal(signal.SIGINT)
    first, second, *_ = (line for line in demo.output.splitlines() if "still working" not in line)
    assert "child processes, which are not isolated" in first
    assert "for virtual machines: " in second
    report = json.loads((demo.directory / "report.json").read_text())
    assert (report["driver"], report["problems"], report["drill"]["is_masked"]) == ("subprocess", [], True)
    assert report["lie"]["lines"][-1] in demo.output
    assert sorted(report["recovery"]["renewed"]) == [0, 1]


@pytest.mark.long
def test_after_a_busy_port_and_ctrl_c_the_next_run_passes_in_another_mode(demo):
    with socket.create_server(("127.0.0.1", 0)) as busy:
        assert "already in use" in demo.run("--publish", f"127.0.0.1:{busy.getsockname()[1]}", code=1)
    with demo.running(code=130, printed="boots") as process:
        process.send_signal(signal.SIGINT)
    assert "4 rebft servers" in demo.run("--mode", "rebft")


@pytest.mark.long
def test_a_busy_dashboard_port_is_reported_with_the_option_of_the_demo(demo):
    with socket.create_server(("127.0.0.1", 0)) as busy:
        output = demo.run("--dashboard", f"127.0.0.1:{busy.getsockname()[1]}", code=1)
    assert output.endswith("already in use\nhint: choose another address with --dashboard\n")


@pytest.mark.parametrize(
    ("options", "next_step"),
    [
        (["--driver", "libvirt"], "without --service and --driver"),
        (["--directory", "/dev/null/demo"], "choose another place with --directory"),
    ],
)
def test_what_cannot_run_is_refused_before_anything_is_created(demo, options, next_step):
    assert next_step in demo.run(*options, code=1)
    assert not demo.directory.exists()
