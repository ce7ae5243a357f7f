"""The data directory: where images, demo cells and reports are kept when no option or configuration names a place."""

import os
from pathlib import Path
lazy import hashlib

DATA_VARIABLE = "SPARE_DATA_DIR"
LOCAL = Path("var")
"""The data directory of a source checkout, and of any working directory in which it is already in use."""
_LOCAL_CONTENT = ("images", "demo", "chaos", "bench")


def data_directory() -> Path:
    """Return the data directory, which need not exist yet.

    It is `$SPARE_DATA_DIR` if that is set; else `./var` in a checkout or where `./var` is already in use; else the
    shared directory.
    """
    is_checkout = Path("replica_manager/__init__.py").is_file()
    if not os.environ.get(DATA_VARIABLE) and (is_checkout or any((LOCAL / name).is_dir() for name in _LOCAL_CONTENT)):
        return LOCAL
    return shared_directory()


def shared_directory() -> Path:
    """Return the data directory that does not depend on the working directory.

    Source: Filesystem Hierarchy Standard 3.0, §5.8; XDG Base Directory Specification.
    """
    if chosen := os.environ.get(DATA_VARIABLE):
        return Path(chosen).absolute()
    if os.geteuid() == 0:
        return Path("/var/lib/spare")
    home = os.environ.get("XDG_DATA_HOME", "")
    return Path(home if os.path.isabs(home) else os.path.expanduser("~/.local/share")) / "spare"


def user_record(cell: str, cell_file: Path, suffix: str = "") -> Path:
    """Return a file about one cell in the user's home, which outlasts the cell's directory and its disks."""
    top = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"))
    return top / "spare/cells" / f"{cell}-{hashlib.sha256(bytes(cell_file)).hexdigest()[:16]}{suffix}"
