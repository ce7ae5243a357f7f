"""The catalog of this working copy, and sites whose images it keeps from run to run."""

import tomllib
from pathlib import Path

from images.catalog import Catalog
from images.overlay import PROJECT_ROOT
from replica_manager.services.site import Site, open_site

CATALOG = Catalog(PROJECT_ROOT / "var" / "images")
REQUEST = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"
TIME_US = 1_900_000_000 * 10**6


def written_site(directory: Path, description: str) -> Site:
    """Write a description. It gets the secrets of the last site with its name, so that the image is reused."""
    (directory / "service.toml").write_text(description)
    secrets = CATALOG.directory / ".secrets" / tomllib.loads(description)["name"]
    secrets.mkdir(parents=True, exist_ok=True)
    (directory / "secrets").symlink_to(secrets)
    return open_site(directory, CATALOG)
