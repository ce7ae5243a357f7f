"""A cell file and a catalog in which an operator approves images."""

import json
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result

from images.catalog import Catalog
from replica_manager.cli.root import spare
from tests.images.image_directories import put_image

FILE = """\
[cell]
name = "shop"
[service]
image = "auction"
[hypervisor]
image_dir = "images"
"""


class Desk:
    """The operator's place: configuration, catalog with two images, key."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.file = directory / "spare.toml"
        self.file.write_text(FILE)
        self.catalog = Catalog(directory / "images")
        self.old = put_image(self.catalog, "auction", content="old", age_s=100)
        self.new = put_image(self.catalog, "auction", content="new")

    def run(self, *words: str) -> Result:
        """Run `spare` with `words`."""
        return CliRunner().invoke(spare, words, env={"SPARE_CONFIG": str(self.file), "NO_COLOR": "1"})

    def ok(self, *words: str) -> str:
        """Run `spare image` with `words`, which must succeed."""
        result = self.run("image", *words)
        assert result.exit_code == 0, result.output
        return result.stdout

    def make_key(self) -> None:
        """Make the key and have the cell know it."""
        self.file.write_text(FILE + self.ok("keygen"))

    def states(self) -> list[tuple[Any, ...]]:
        """Return serial, action, image and state of all statements."""
        rows = json.loads(self.ok("history", "-o", "json"))["approvals"]
        return [(row["serial"], row["action"], row["image"], row["state"], row["newest_for"]) for row in rows]
