"""Renders the static pages from the same templates as the dynamic ones.

`python -m rubis_adapter.auction.static_site` writes them to `static/`. They are checked in, so that neither an image
build nor a start of the service has to render them.
"""

from collections.abc import Mapping
from typing import Final

from rubis_adapter.auction.addresses import STATIC, STATIC_ROOT
from rubis_adapter.auction.presentation import page_environment
from rubis_adapter.population.data_sets import REGIONS

_PAGES: Final = {
    "index.html": ("Home", "static_home.html"),
    "register.html": ("Register", "static_register.html"),
    "browse.html": ("Browse", "static_browse.html"),
    "sell.html": ("Sell", "static_sell.html"),
    "about_me.html": ("AboutMeAuth", "static_about_me.html"),
}


def static_pages() -> Mapping[str, str]:
    """Return the content of each static page, by its file name under `/rubis_servlets/`."""
    environment = page_environment()
    return {
        file_name: environment.get_template(template).render(page=page, regions=REGIONS)
        for file_name, (page, template) in _PAGES.items()
    }


def main() -> None:
    """Write the static pages."""
    for file_name, text in static_pages().items():
        (STATIC_ROOT / STATIC.strip("/") / file_name).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
