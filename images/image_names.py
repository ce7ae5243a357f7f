"""Resolves the two spellings of the fault-injecting image variant.

Users write `+faulty`; release 0.1.0 called the variant `+treacherous`. The old name is part of manifests, and thus of
image digests, signed approvals and the image ids that servers agree on. It therefore remains the stored name, and
`+faulty` is translated wherever a user names an image.
"""

import re
from typing import Final

from images.manifest import DIGEST_CHARACTERS

_PRIMARY: Final = "faulty"
_STORED: Final = "treacherous"
_PRIMARY_SUFFIX: Final = re.compile(rf"\+{_PRIMARY}(?=(-[0-9a-f]{{{DIGEST_CHARACTERS}}})?\Z)")


def stored_variant(variant: str) -> str:
    """Return the name under which the images of a variant are stored."""
    return _STORED if variant == _PRIMARY else variant


def primary_variant(variant: str) -> str:
    """Return the name of a variant that is shown to users."""
    return _PRIMARY if variant == _STORED else variant


def stored_image_name(name: str) -> str:
    """Translate `RECIPE+faulty` and `RECIPE+faulty-DIGEST` to their stored spelling; leave anything else unchanged."""
    return _PRIMARY_SUFFIX.sub(f"+{_STORED}", name)
