"""The name and version of this release, and its optional dependencies."""

from collections.abc import Mapping

DISTRIBUTION = "spare-replication"
__version__ = "0.6.0.dev0"

EXTRAS: Mapping[str, tuple[str, ...]] = {
    "libvirt": ("libvirt",),
    "bench": ("matplotlib",),
    "rubis": ("gunicorn", "pymysql", "psycopg"),
    "fabric": ("grpc", "fabric_protos"),
    "fast": ("uvloop",),
}
"""The top-level modules that each extra of the distribution installs."""


def release() -> str:
    """Return the version of this release, as `spare version` shows it."""
    return __version__


def install_command(extra: str) -> str:
    """Return the shell command that installs an extra."""
    return f"pip install '{DISTRIBUTION}[{extra}]'"
