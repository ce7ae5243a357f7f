"""Small cell files, and the findings about a text."""

from pathlib import Path

from replica_manager.admin.checks.preflight import check
from replica_manager.config.findings import Finding

SMALLEST = '[cell]\nname = "shop"\n[service]\nimage = "key-value"\n'
HOSTS = """\
[cell]
name = "shop"
kind = "hosts"
[service]
image = "key-value"
[[server]]
id = 0
host = "h0"
public_address = "192.0.2.1:80"
private_address = "198.51.100.1:7000"
[[server]]
id = 1
host = "h1"
public_address = "192.0.2.2:80"
private_address = "198.51.100.2:7000"
[[witness]]
id = 0
host = "h2"
private_address = "198.51.100.3:7000"
"""


def findings_of(directory: Path, text: str, *, images: tuple[str, ...] = ("key-value",)) -> list[Finding]:
    """Check `text` on a machine that has `images`."""
    path = directory / "spare.toml"
    path.write_text(text)
    return check(path, lambda _, one: None if one.image in images else (f"no image `{one.image}`", "build it"))


def errors_of(directory: Path, text: str) -> list[tuple[int, str]]:
    """Return line and key of every error."""
    return [(found.line, found.path) for found in findings_of(directory, text) if found.severity == "error"]


def with_cell(extra: str) -> str:
    """The smallest file with more lines in `[cell]`."""
    return SMALLEST.replace("[service]", f"{extra}\n[service]")
