"""Requests that a replica executes before it serves, so that no client waits for lazy initialization.

The first request that needs them loads programs from disk, compiles templates and opens connections. Under CPU
emulation, the code is also translated. A passive replica that is activated to vote would do all this while a client
waits, and would be suspected for being late.
"""

from typing import Final

from rubis_adapter.auction.addresses import SERVLETS

_PAGES: Final = (
    "BrowseCategories",
    "BrowseRegions",
    "SearchItemsByCategory?category=1&categoryName=1&page=0&nbOfItems=20",
    "SearchItemsByRegion?region=1&category=1&categoryName=1&page=0&nbOfItems=20",
    "ViewItem?itemId=1",
    "ViewUserInfo?userId=1",
    "ViewBidHistory?itemId=1",
    "BuyNowAuth?itemId=1",
    "PutBidAuth?itemId=1",
    "PutCommentAuth?itemId=1&to=1",
    "SellItemForm?user=1&category=1",
)
"""If an id does not exist, the site returns another page, which warms it up just as well."""

WARM_UP_REQUESTS: Final = tuple(
    f"GET {target} HTTP/1.1\r\nHost: rubis\r\n\r\n".encode("ascii")
    for target in ("/", *(f"{SERVLETS}{page}" for page in _PAGES))
)
"""These pages are read-only, whatever the database contains."""

WRITE_ATTEMPT: Final = (
    f"GET {SERVLETS}StoreComment?itemId=1&to=1&from=2&rating=0&comment=warm HTTP/1.1\r\nHost: rubis\r\n\r\n"
).encode("ascii")
"""Only for `read`, which stops it at its first write."""
