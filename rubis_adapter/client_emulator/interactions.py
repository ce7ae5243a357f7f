"""The interactions of an emulated user, which are the states of the transition tables.

Source: the state names of the RUBiS client emulator. The page marks must match the site's templates.
"""

from enum import StrEnum
from typing import Final


class Interaction(StrEnum):
    """A kind of request. The order of the members is the column order of the transition tables."""

    HOME = "Home"
    REGISTER = "Register"
    REGISTER_USER = "RegisterUser"
    BROWSE = "Browse"
    BROWSE_CATEGORIES = "BrowseCategories"
    SEARCH_ITEMS_IN_CATEGORY = "SearchItemsInCategory"
    BROWSE_REGIONS = "BrowseRegions"
    BROWSE_CATEGORIES_IN_REGION = "BrowseCategoriesInRegion"
    SEARCH_ITEMS_IN_REGION = "SearchItemsInRegion"
    VIEW_ITEM = "ViewItem"
    VIEW_USER_INFO = "ViewUserInfo"
    VIEW_BID_HISTORY = "ViewBidHistory"
    BUY_NOW_AUTH = "BuyNowAuth"
    BUY_NOW = "BuyNow"
    STORE_BUY_NOW = "StoreBuyNow"
    PUT_BID_AUTH = "PutBidAuth"
    PUT_BID = "PutBid"
    STORE_BID = "StoreBid"
    PUT_COMMENT_AUTH = "PutCommentAuth"
    PUT_COMMENT = "PutComment"
    STORE_COMMENT = "StoreComment"
    SELL = "Sell"
    SELECT_CATEGORY_TO_SELL_ITEM = "SelectCategoryToSellItem"
    SELL_ITEM_FORM = "SellItemForm"
    REGISTER_ITEM = "RegisterItem"
    ABOUT_ME_AUTH = "AboutMeAuth"
    ABOUT_ME = "AboutMe"


BACK: Final = "Back"
"""The column of the transition tables that returns to the previous interaction."""
END_OF_SESSION: Final = "EndOfSession"
"""The column of the transition tables that ends the session. A new user then starts."""

STATIC: Final = frozenset(
    {Interaction.HOME, Interaction.REGISTER, Interaction.BROWSE, Interaction.SELL, Interaction.ABOUT_ME_AUTH}
)
"""Pages that the web server serves from files; all others run the application."""

MODIFYING: Final = frozenset(
    {
        Interaction.REGISTER_USER,
        Interaction.REGISTER_ITEM,
        Interaction.STORE_BID,
        Interaction.STORE_BUY_NOW,
        Interaction.STORE_COMMENT,
    }
)
"""Interactions that change the database when they succeed."""

_SERVLET_OF: Final = {
    Interaction.SEARCH_ITEMS_IN_CATEGORY: "SearchItemsByCategory",
    Interaction.BROWSE_CATEGORIES_IN_REGION: "BrowseCategories",
    Interaction.SEARCH_ITEMS_IN_REGION: "SearchItemsByRegion",
    Interaction.SELECT_CATEGORY_TO_SELL_ITEM: "BrowseCategories",
}


def servlet_name(interaction: Interaction) -> str:
    """Return the name of the servlet that serves `interaction`, or the interaction's own name for a static page."""
    return _SERVLET_OF.get(interaction, interaction.value)


def page_mark(interaction: Interaction) -> bytes:
    """Return the mark that identifies the page of `interaction`: `data-page="…"` with the servlet's name.

    A static page uses the name of its interaction: `Home`, `Register`, `Browse`, `Sell` or `AboutMeAuth`.
    """
    return f'data-page="{servlet_name(interaction)}"'.encode("ascii")
