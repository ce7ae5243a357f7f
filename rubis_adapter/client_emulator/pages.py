"""Extracts ids, form values and image URLs from the page that an emulated user last received.

Source: the original emulator, which searches for the same strings.
"""

import re
from random import Random
from typing import Final

_ITEM_ID: Final = re.compile(rb"itemId=(\d{1,9})")
_USER_ID: Final = re.compile(rb"userId=(\d{1,9})")
_TO: Final = re.compile(rb"to=(\d{1,9})")
_TO_VALUE: Final = re.compile(rb"name=to value=(\d{1,9})")
_PAGE: Final = re.compile(rb"&page=(\d{1,9})")
_MIN_BID: Final = re.compile(rb"name=minBid value=(\d{1,12}(?:\.\d{1,2})?)")
_MAX_QUANTITY: Final = re.compile(rb"name=maxQty value=(\d{1,9})")
_IMAGE: Final = re.compile(rb'<IMG SRC="([^"\s]{1,200})"')

_CHOSEN_LINKS_MAX: Final = 2
"""Only the first two links to other result pages are used: previous and next."""


def item_id(page: bytes, random: Random) -> int | None:
    """Return the id in a randomly chosen item link."""
    return _one_of(_ITEM_ID.findall(page), random)


def user_id(page: bytes, random: Random) -> int | None:
    """Return the id in a randomly chosen user link."""
    return _one_of(_USER_ID.findall(page), random)


def addressee(page: bytes) -> int | None:
    """Return the user id in the page's comment link."""
    return _first(_TO, page)


def form_addressee(page: bytes) -> int | None:
    """Return the id of the rated user in a comment form."""
    return _first(_TO_VALUE, page)


def result_page(page: bytes, random: Random) -> int:
    """Return the number of the previous or the next result page, chosen at random; 0 if there is neither."""
    return _one_of(_PAGE.findall(page)[:_CHOSEN_LINKS_MAX], random) or 0


def min_bid_cents(page: bytes) -> int | None:
    """Return the minimum bid in a bid form, in cents."""
    match = _MIN_BID.search(page)
    return None if match is None else round(float(match[1]) * 100)


def max_quantity(page: bytes) -> int | None:
    """Return the maximum quantity in a bid or purchase form."""
    return _first(_MAX_QUANTITY, page)


def images(page: bytes) -> list[str]:
    """Return the URLs of the page's images in order, without duplicates."""
    return list(dict.fromkeys(source.decode("ascii", "replace") for source in _IMAGE.findall(page)))


def _first(pattern: re.Pattern[bytes], page: bytes) -> int | None:
    match = pattern.search(page)
    return None if match is None else int(match[1])


def _one_of(found: list[bytes], random: Random) -> int | None:
    return int(random.choice(found)) if found else None
