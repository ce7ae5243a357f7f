"""Reads the commands of an entry in `docs/operate/runbook.md`."""

import re

from tests.operations.live_cell import REPOSITORY

DOCUMENT = (REPOSITORY / "docs/operate/runbook.md").read_text()


def commands(entry: str, block: int = 0) -> list[list[str]]:
    """Return the commands of one block of an entry, without the word `spare`."""
    text = DOCUMENT.split(f"\n### {entry}\n", 1)[1].split("\n#", 1)[0]
    lines = re.findall(r"```\n(.*?)```", text, re.DOTALL)[block].splitlines()
    assert all(line.startswith("spare ") for line in lines)
    return [line.partition("#")[0].split()[1:] for line in lines]
