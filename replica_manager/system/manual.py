"""Finds the manual of this installation.

Hints and templates cite a page by its path in the repository. The program that shows the text to an operator puts in
the real location, because the text may come from a member on another host.
"""

import os
import re
from pathlib import Path

from replica_manager.system.release import DISTRIBUTION

_CITATION = re.compile(r"(?<![\w/.-])docs/([\w/-]+\.md)")


def manual_directory() -> Path:
    """Return where the manual is in a wheel, in a checkout, or else in the Debian package."""
    package = Path(__file__).parents[1]
    for directory in (package / "manual", package.parent / "docs"):
        if (directory / "index.md").is_file():
            return directory
    return Path("/usr/share/doc") / DISTRIBUTION


def locate_pages(text: str) -> str:
    """Return `text` with the full path of each page of the manual that it cites. Other paths stay as they are."""

    def locate(citation: re.Match[str]) -> str:
        page = manual_directory() / citation[1]
        return str(page) if os.path.isfile(page) else citation[0]

    return _CITATION.sub(locate, text)


def help_footer(page: str) -> str:
    """Return the last paragraph of a command's help, marked so that click does not break the path into lines."""
    return f"\b\nManual: {locate_pages(page)}"
