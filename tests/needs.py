"""A pytest plug-in that leaves out the tests which this machine cannot run, and lists them at the end.

A test states what it needs with the marker `needs`, and a fixture or a module by calling `need`. With
SPARE_TEST_EVERYTHING=1, which `.ci/run` sets, nothing is left out: such a test fails, and so does any other skip.
"""

import importlib.util
import os
import shutil
import subprocess
from collections import defaultdict
from functools import cache
from pathlib import Path

import pytest

from tests.node_version import NODE_VERSION, has_node

EVERYTHING = "SPARE_TEST_EVERYTHING"
IMPLIED = {
    "vm": ("mounts", "networks", "module:libvirt", "libvirtd", "qemu-system-x86_64", "mmdebstrap"),
    "netns": ("mounts", "networks", "ip", "nft"),
    "disk": ("mounts", "/dev/loop-control", "losetup", "mkfs.ext4"),
    "browser": ("chromium", "module:playwright"),
}
"""What the other markers need."""
_PRIVILEGES = {
    "mounts": ("root with CAP_SYS_ADMIN", "unshare --mount mount -t tmpfs none /tmp"),
    "networks": ("root with CAP_NET_ADMIN, and the program ip", "unshare --net ip link set lo up"),
    "priorities": ("root with CAP_SYS_NICE", "renice -1 $$"),
}
"""Each has a command that succeeds only with it, and that changes nothing outside its own process."""
_PATH = os.environ.get("PATH", os.defpath)
_IS_ROOT = os.geteuid() == 0


def need(*things: str) -> None:
    """Leave out the current test or module unless this machine has all of `things`.

    A thing is `root`, `mounts`, `networks`, `priorities`, `module:NAME`, an absolute path or glob, or a program.
    """
    for thing in things:
        if lack := lacking(thing):
            pytest.skip(f"needs {lack}", allow_module_level=True)


def unpacked(pattern: str) -> str:
    """Return a path in the Debian packages that set-up unpacks instead of installing them, or leave out the test."""
    directory = Path(__file__).parents[1] / ".venv/clients"
    return str(next(directory.glob(pattern), None) or pytest.skip(f"needs {directory / pattern}"))


def static_busybox() -> Path:
    """Return a busybox that needs no libraries. The machine's own may be linked dynamically."""
    return Path(unpacked("**/bin/busybox"))


@cache
def lacking(thing: str) -> str | None:
    """Describe `thing` if this machine lacks it."""
    if thing == "root":
        return None if _IS_ROOT else "root"
    if thing == "node":
        return None if has_node() else f"Node.js {NODE_VERSION} or later as `node` in PATH"
    if thing in _PRIVILEGES:
        description, command = _PRIVILEGES[thing]
        probe = subprocess.run(command, shell=True, env={"PATH": _PATH}, capture_output=True, check=False)
        return None if probe.returncode == 0 else description
    if thing.startswith("module:"):
        name = thing.removeprefix("module:")
        return None if importlib.util.find_spec(name) else f"the Python module {name}"
    if thing.startswith("/"):
        return None if any(Path("/").glob(thing[1:])) else thing
    return None if shutil.which(thing, path=_PATH) else f"the program {thing}"


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "needs(*things): left out on a machine that lacks them; see tests/needs.py")


@pytest.hookimpl(tryfirst=True)  # before any fixture
def pytest_runtest_setup(item: pytest.Item) -> None:
    for marker in item.iter_markers():
        need(*(marker.args if marker.name == "needs" else IMPLIED.get(marker.name, ())))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return _fail_if_required((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    report = yield
    if report.skipped:  # xdist drops a report whose place and text equal another's, and the place would be `need`.
        report.longrepr = (str(collector.path), 1, report.longrepr[2])
    return _fail_if_required(report)


def pytest_terminal_summary(terminalreporter) -> None:
    left_out = defaultdict(set)
    for report in terminalreporter.stats.get("skipped", []):
        left_out[_reason(report)].add(report.nodeid)
    if left_out:
        terminalreporter.section("left out on this machine")
    for reason, names in sorted(left_out.items()):
        files = {name for name in names if "::" not in name}
        counts = {"test": len(names - files), "whole file": len(files)}
        amount = " and ".join(f"{count} {noun}{'s' * (count > 1)}" for noun, count in counts.items() if count)
        places = sorted({"/".join(name.partition("::")[0].split("/")[:2]) for name in names})
        terminalreporter.line(f"{reason}: {amount} in {', '.join(places)}")


def _fail_if_required(report):
    if report.skipped and not hasattr(report, "wasxfail") and os.environ.get(EVERYTHING) == "1":
        report.longrepr = f"{_reason(report)}, and {EVERYTHING}=1 forbids leaving out {report.nodeid}"
        report.outcome = "failed"
    return report


def _reason(report) -> str:
    return report.longrepr[2].removeprefix("Skipped: ")
