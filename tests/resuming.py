"""A pytest plug-in that continues an earlier run: `pytest -p tests.resuming --resume FILE`.

FILE gets a line when a test begins, and another when it has passed. A later run leaves out each test file whose
selected tests have all passed. Other files run whole, because their tests may build on each other.

pytest reports the failed teardown of a shared fixture for the last test before it, whichever test is at fault. A failed
teardown therefore cancels what its worker has passed in this run.

A run takes hours, so each failure is also appended at once to FILE with the suffix `.failures`.
"""

import json
from collections import defaultdict
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--resume", type=Path, metavar="FILE", help="record results here, and omit files that have passed")


def pytest_configure(config: pytest.Config) -> None:
    if path := config.getoption("--resume"):
        config.pluginmanager.register(Results(path, getattr(config, "workerinput", {}).get("passed")))


class Results:
    """With xdist, only the controller uses the file, so that a restarted worker collects what the others did."""

    def __init__(self, path: Path, from_controller: list[str] | None) -> None:
        self._path, self._is_worker = path, from_controller is not None
        self._passed = read_passed(path) if from_controller is None else set(from_controller)
        self._called_by_worker: defaultdict[str, set[str]] = defaultdict(set)

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node) -> None:
        node.workerinput["passed"] = sorted(self._passed)

    @pytest.hookimpl(trylast=True)  # after `-m` has deselected
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        unfinished = {item.path for item in items if item.nodeid not in self._passed}
        config.hook.pytest_deselected(items=[item for item in items if item.path not in unfinished])
        items[:] = [item for item in items if item.path in unfinished]

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._record(nodeid, has_passed=False)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        called = self._called_by_worker[getattr(report, "worker_id", "")]
        if report.failed and not self._is_worker:
            with self._path.with_suffix(".failures").open("a") as file:
                print(report.nodeid, report.longreprtext, report.capstdout, report.capstderr, sep="\n", file=file)
        if report.passed and report.when == "call":
            called.add(report.nodeid)
        elif report.passed and report.when == "teardown" and report.nodeid in called:
            self._record(report.nodeid, has_passed=True)
        elif report.failed and report.when == "teardown":
            while called:
                self._record(called.pop(), has_passed=False)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._passed:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter) -> None:
        terminalreporter.line(f"{len(self._passed)} tests had passed before; delete {self._path} to repeat them")

    def _record(self, nodeid: str, *, has_passed: bool) -> None:
        if not self._is_worker:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with self._path.open("a") as file:
                print(json.dumps([nodeid, has_passed]), file=file)


def read_passed(path: Path) -> set[str]:
    """Return the tests whose latest run passed."""
    latest = dict(map(json.loads, path.read_text().splitlines())) if path.exists() else {}
    return {nodeid for nodeid, has_passed in latest.items() if has_passed}
