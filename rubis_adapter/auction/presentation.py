"""The template environment, and the filters that format values.

Emulated users scan pages as plain text. `itemId=`, `userId=`, `to=` and `&page=` precede values that they use, and
`Sorry` and `ERROR` show the outcome of a request. Links therefore contain a bare `&`. User input must not form any of
these markers, so the characters in question are written as character references, which browsers display unchanged.
"""

from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any, Final
from urllib.parse import quote_plus

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup, escape

from rubis_adapter.auction.addresses import SERVLETS, STATIC

_DISGUISES: Final = {"=": "&#61;", "Sorry": "S&#111;rry", "ERROR": "E&#82;ROR"}


def page_environment() -> Environment:
    """Return the template environment with all templates precompiled, so that no request pays for compilation."""
    environment = Environment(
        loader=PackageLoader("rubis_adapter.auction"),
        autoescape=True,
        finalize=_disguise,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    environment.filters |= {"money": money, "minute": minute, "left": left, "place": place}
    environment.globals |= {"link": link, "servlet": SERVLETS, "static": STATIC}
    for name in environment.list_templates(extensions=["html"]):
        environment.get_template(name)
    return environment


def link(servlet: str, **parameters: object) -> Markup:
    """Return the URL of a page, with the parameters in the given order."""
    query = "&".join(f"{name}={quote_plus(str(value))}" for name, value in parameters.items())
    return Markup(SERVLETS + servlet + ("?" + query if query else ""))  # noqa: S704 - the query is quoted


def money(amount: Decimal) -> str:
    """Format an amount with a currency sign and thousands separators."""
    return f"${amount:,.2f}"


def minute(time: datetime) -> str:
    """Format a time to the minute."""
    return f"{time.year:04}-{time.month:02}-{time.day:02} {time.hour:02}:{time.minute:02}"


def place(region: str) -> str:
    """Format a region name, which the database stores as `ST--City`."""
    return region.replace("--", " · ")


def left(end: datetime, now: datetime) -> str:
    """Format the remaining time of an auction in its two largest units."""
    rest = max(end - now, timedelta())
    hours, minutes = rest.seconds // 3600, rest.seconds // 60 % 60
    if rest.days:
        return f"{rest.days} d {hours} h"
    return f"{hours} h {minutes} min" if hours else f"{minutes} min"


def _disguise(value: Any) -> Any:
    """Escape a string, and mask the markers that an emulated user would mistake for the page's own."""
    if not isinstance(value, str) or isinstance(value, Markup):
        return value
    text = str(escape(value))
    for word, disguise in _DISGUISES.items():
        if word in text:
            text = text.replace(word, disguise)
    return Markup(text)  # noqa: S704 - escaped above
