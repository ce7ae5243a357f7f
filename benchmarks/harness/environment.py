"""Where a benchmark runs: the code and the machine that a report names, and how child processes are started."""

import hashlib
import os
import platform
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.metadata import PackageNotFoundError
from pathlib import Path
from typing import Any

import psutil

from benchmarks.harness.usage import stolen_seconds, stolen_share
from replica_manager.system import compiled
from replica_manager.system.clock import SystemClock
from replica_manager.system.release import release

UNKNOWN = "unknown"
"""The `commit` of code that is neither a checkout nor installed."""
PROJECT = Path(__file__).resolve().parents[2]
"""The directory that contains the packages: a checkout, or `site-packages`."""
PACKAGES = ("agreement", "benchmarks", "exec_wrapper", "images", "replica_manager", "rubis_adapter")


class NotOnDisk(Exception):
    """Raised when a benchmark would write to a file system in memory, where writes and syncs cost nothing."""

    hint = "choose a directory on a disk with --directory"


def python_command(module: str, *arguments: str) -> list[str]:
    """Return the command line that runs a module with this interpreter, whatever the working directory contains."""
    return [sys.executable, "-P", "-m", module, *arguments]


def wrapper_command(adapter: str, *arguments: str) -> tuple[str, ...]:
    """Return `[service] command` for a wrapper around the module `adapter`."""
    return tuple(python_command("exec_wrapper", "--link", "unix:{channel}", adapter, *arguments))


@contextmanager
def children_with(variable: str, value: str) -> Iterator[None]:
    """Set an environment variable for the child processes that start inside the block."""
    previous = os.environ.get(variable)
    os.environ[variable] = value
    try:
        yield
    finally:
        if previous is None:
            del os.environ[variable]
        else:
            os.environ[variable] = previous


def now_us() -> int:
    """Return the wall clock in microseconds since 1970: the clock of the events of every server on this machine."""
    return SystemClock().wall_us()


def environment() -> dict[str, Any]:
    """Return the commit, the command line, and the current state of the machine."""
    return {
        "commit": commit(),
        "command": " ".join([Path(sys.argv[0]).name, *sys.argv[1:]]),
        "load_average": list(os.getloadavg()),
        "cpu_count": len(os.sched_getaffinity(0)),
        "python": platform.python_version(),
        "server_form": server_form(),
        "kernel": platform.release(),
        "steal_percent": stolen_share((0, 0), stolen_seconds()),
    }


def server_form() -> str:
    """Return whether the servers that a benchmark starts run compiled. Those of `pbft` and `rebft` never do."""
    reason = compiled.objection()
    return f"plain Python ({reason})" if reason else "compiled"


def machine_after() -> dict[str, Any]:
    """Return the state of the machine for the end of a report."""
    return {"load_average_after": list(os.getloadavg()), "steal_percent_after": stolen_share((0, 0), stolen_seconds())}


def commit(project: Path = PROJECT) -> str:
    """Return what identifies the code in `project`: the commit of a checkout, otherwise the installed version.

    A run resumes from earlier samples only if this value is the same. So a checkout with changes, including modules
    that git does not track yet, gets `+` and a digest of the changes. A version always gets `+` and a digest of the
    modules, because many development builds share one version.
    """
    # Without this test, git would name the repository that happens to contain the virtual environment.
    if (project / ".git").exists():
        with suppress(OSError, subprocess.CalledProcessError):
            return _checkout_commit(project)
    try:
        version = release()
    except PackageNotFoundError:
        return UNKNOWN
    modules = sorted(path for package in PACKAGES for path in (project / package).rglob("*.py"))
    return f"{version}+{_digest(b''.join(path.read_bytes() for path in modules))}"


def _checkout_commit(project: Path) -> str:
    head = _git(project, "rev-parse", "--short=12", "HEAD").decode().strip()
    difference = _git(project, "diff", "HEAD", "--binary", "--no-ext-diff", "--no-color")
    for name in _git(project, "ls-files", "--others", "--exclude-standard", "-z", "--", "*.py").split(b"\0")[:-1]:
        difference += name + b"\0" + (project / os.fsdecode(name)).read_bytes()
    return f"{head}+{_digest(difference)}" if difference else head


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:8]


def _git(project: Path, *words: str) -> bytes:
    return subprocess.run(["git", *words], cwd=project, capture_output=True, check=True).stdout


def require_real_disk(path: Path) -> None:
    """Raise `NotOnDisk` unless `path` is on a file system that survives a power cut."""
    mounts = [mount for mount in psutil.disk_partitions(all=True) if path.resolve().is_relative_to(mount.mountpoint)]
    if max(mounts, key=lambda mount: len(mount.mountpoint)).fstype in {"tmpfs", "ramfs", "devtmpfs"}:
        raise NotOnDisk(f"{path} is in memory: syncs and writes would cost nothing")
