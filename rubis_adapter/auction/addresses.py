"""The site's URL paths, static files and form limits.

They are separate from the pages, so that the adapter, the tiers and clients can use them without loading the
application.
"""

from pathlib import Path
from typing import Final

SERVLETS: Final = "/rubis_servlets/servlet/edu.rice.rubis.servlets."
STATIC: Final = "/rubis_servlets/"
STATIC_ROOT: Final = Path(__file__).parent / "static"
"""The web server's document root."""
STATIC_ADDRESSES: Final = frozenset(
    ["/", STATIC.rstrip("/"), STATIC]
    + [f"/{path.relative_to(STATIC_ROOT)}" for path in STATIC_ROOT.rglob("*") if path.is_file()]
)
"""All valid paths other than servlets."""
CACHE_CONTROL: Final = "public, max-age=3600"
"""The `Cache-Control` header of static pages. It is part of the reply that is voted on."""
READ_ONLY_SERVLETS: Final = ("View", "Search", "Browse", "Put", "BuyNow", "AboutMe", "SellItemForm")
"""The servlets that never write have names that start with one of these."""

FORM_TYPE: Final = "application/x-www-form-urlencoded"
BODY_BYTES_MAX: Final = 256 * 1024
"""Larger than the longest description with every byte percent-encoded."""
