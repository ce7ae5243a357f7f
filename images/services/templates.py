"""The service descriptions that ship with SPARE, one per subdirectory of this package."""

from pathlib import Path
from typing import Final

from images.services.schema import DESCRIPTION_FILE

TEMPLATES: Final = Path(__file__).parent


def template_names() -> tuple[str, ...]:
    """Return the names of the shipped descriptions, sorted."""
    return tuple(sorted(path.parent.name for path in TEMPLATES.glob(f"*/{DESCRIPTION_FILE}")))
