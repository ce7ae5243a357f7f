"""What every report says about where it was made."""

import argparse
import hashlib
import os
import platform
import subprocess
import sys
from pathlib import Path
from typing import Any

UNKNOWN = "unknown"
"""The commit outside of a checkout, or where git refuses to tell."""
PROJECT = Path(__file__).resolve().parents[2]


def environment() -> dict[str, Any]:
    """Return commit, command and the state of the machine right now."""
    return {
        "commit": commit(),
        "command": " ".join([Path(sys.argv[0]).name, *sys.argv[1:]]),
        "load_average": list(os.getloadavg()),
        "cpu_count": os.cpu_count(),
        "python": platform.python_version(),
        "kernel": platform.release(),
        "steal_percent": steal_percent(),
    }


def checkout_of(label: str) -> Path:
    """Return the checkout that `NAME@CHECKOUT` names, this one for `NAME`.

    Raises:
        ValueError: that is no checkout.  Python would take the installed code instead, and compare it with itself.
    """
    root = Path(label.partition("@")[2] or PROJECT).resolve()
    if not (root / "replica_manager" / "__init__.py").is_file():
        raise ValueError(f"{label}: {root} is no checkout of this project")
    return root


def labelled_checkout(label: str) -> str:
    """Return `label` if `checkout_of` takes it: the type of an argument."""
    try:
        checkout_of(label)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error
    return label


def commit(project: Path = PROJECT) -> str:
    """Return the commit of a checkout; `unknown` outside of one.

    If files differ from it, `+` and a mark of the difference follow: what was measured with one change must not be
    taken for what was measured with another.  Modules that git does not know yet count, for they are imported too.
    """
    try:
        head = _git(project, "rev-parse", "--short=12", "HEAD").decode().strip()
        difference = _git(project, "diff", "HEAD", "--binary", "--no-ext-diff", "--no-color")
        for name in _git(project, "ls-files", "--others", "--exclude-standard", "-z", "--", "*.py").split(b"\0")[:-1]:
            difference += name + b"\0" + (project / os.fsdecode(name)).read_bytes()
    except (OSError, subprocess.CalledProcessError):
        return UNKNOWN
    return f"{head}+{hashlib.sha256(difference).hexdigest()[:8]}" if difference else head


def _git(project: Path, *words: str) -> bytes:
    return subprocess.run(["git", *words], cwd=project, capture_output=True, check=True).stdout


def steal_percent() -> float:
    """Return the share of CPU time that the machine did not get since its boot.  Source: proc(5), /proc/stat."""
    fields = [int(word) for word in Path("/proc/stat").read_text().splitlines()[0].split()[1:9]]
    return round(100 * fields[7] / max(1, sum(fields)), 2)


def is_on_real_disk(path: Path) -> bool:
    """Whether `path` is on a file system that survives a power cut.  Source: proc(5), /proc/mounts."""
    best = ("", "")
    for line in Path("/proc/mounts").read_text().splitlines():
        _, mount, kind, *_ = line.split()
        if str(path.resolve()).startswith(mount) and len(mount) > len(best[0]):
            best = (mount, kind)
    return best[1] not in {"tmpfs", "ramfs", "devtmpfs"}
