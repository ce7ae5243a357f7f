"""The dynamic pages of the auction site: one function for each servlet of RUBiS."""

from collections.abc import Callable, Mapping
from datetime import timedelta
from decimal import Decimal
from typing import Final

from sqlalchemy import Connection, bindparam, select, update

from rubis_adapter.auction import accounts, activity, catalogue
from rubis_adapter.auction.page import InvalidInput, NicknameTaken, Page, PageRequest, Sorry
from rubis_adapter.schema import (
    COMMENT_CHARACTERS_MAX,
    DESCRIPTION_CHARACTERS_MAX,
    ID_MAX,
    IDS_ROW,
    bids,
    buy_now,
    comments,
    ids,
    items,
    users,
)

# -- browsing --------------------------------------------------------------------------------------------------

ITEMS_PER_PAGE: Final = 20
ITEMS_PER_PAGE_MAX: Final = 100
PAGE_MAX: Final = 1_000_000
_REGION_NAME_CHARACTERS_MAX: Final = 25


def browse_categories(request: PageRequest) -> Page:
    """List the categories. They link to their items, to one region's items or, after a login, to the selling form."""
    form, connection = request.form, request.connection
    seller = region = None
    if form.has("nickname") or form.has("password"):
        seller = accounts.log_in(connection, form)
    elif form.has("region"):
        region = catalogue.find_region_by_name(connection, form.text("region", _REGION_NAME_CHARACTERS_MAX))
    categories = catalogue.all_categories(connection)
    if not categories:
        raise Sorry("there are no categories yet.")
    return Page("categories.html", {"categories": categories, "region": region, "seller": seller})


def browse_regions(request: PageRequest) -> Page:
    """List the regions."""
    regions_found = catalogue.all_regions(request.connection)
    if not regions_found:
        raise Sorry("there are no regions yet.")
    return Page("regions.html", {"regions": regions_found})


def search_items_by_category(request: PageRequest) -> Page:
    """Show one page of a category's running auctions."""
    return _search(request, None)


def search_items_by_region(request: PageRequest) -> Page:
    """Show one page of a category's running auctions whose sellers live in one region."""
    return _search(request, request.form.row_id("region"))


def _search(request: PageRequest, region_id: int | None) -> Page:
    form, connection = request.form, request.connection
    category_id = form.row_id("category")
    page = form.integer("page", 0, PAGE_MAX, default=0)
    per_page = form.integer("nbOfItems", 1, ITEMS_PER_PAGE_MAX, default=ITEMS_PER_PAGE)
    category = catalogue.find_category(connection, category_id)
    region = None if region_id is None else catalogue.find_region(connection, region_id)
    now = request.context.now
    found = catalogue.running_items(connection, category_id, region_id, now, page * per_page, per_page + 1)
    if not found:
        raise Sorry("there are no more items here." if page else "there are no items here at the moment.")
    return Page(
        "search.html",
        {
            "category": category,
            "region": region,
            "items": found[:per_page],
            "now": now,
            "page_number": page,
            "per_page": per_page,
            "has_next": len(found) > per_page,
        },
    )


# -- viewing an item -------------------------------------------------------------------------------------------


def view_item(request: PageRequest) -> Page:
    """Show a running or ended auction with its seller."""
    item = catalogue.find_item(request.connection, request.form.row_id("itemId"))
    seller = accounts.find_user(request.connection, item.seller)
    return Page(
        "item.html",
        {
            "item": item,
            "seller": seller,
            "price": catalogue.current_price(item),
            "purchase_price": catalogue.purchase_price(item),
            "is_running": item.end_date > request.context.now and item.quantity > 0,
            "now": request.context.now,
        },
    )


def view_bid_history(request: PageRequest) -> Page:
    """Show the bids on an item."""
    item = catalogue.find_item(request.connection, request.form.row_id("itemId"))
    seller = accounts.find_user(request.connection, item.seller)
    bids = catalogue.bids_on(request.connection, item.id)
    return Page("bid_history.html", {"item": item, "seller": seller, "bids": bids})


# -- bidding ---------------------------------------------------------------------------------------------------


def put_bid_auth(request: PageRequest) -> Page:
    """Show the login page that precedes the bid form."""
    item = catalogue.find_item(request.connection, request.form.row_id("itemId"))
    return Page("login.html", {"item": item, "next_page": "PutBid", "heading": "Log in to bid"})


def put_bid(request: PageRequest) -> Page:
    """Show the bid form."""
    item = catalogue.find_item(request.connection, request.form.row_id("itemId"))
    bidder = accounts.log_in(request.connection, request.form)
    catalogue.require_running(item, request.context.now)
    seller = accounts.find_user(request.connection, item.seller)
    values = {"item": item, "seller": seller, "bidder": bidder, "minimum": catalogue.minimum_bid(item)}
    return Page("bid_form.html", values | {"price": catalogue.current_price(item)})


def store_bid(request: PageRequest) -> Page:
    """Store a bid. The item is locked, so that its bid count and highest bid cannot change meanwhile."""
    form, connection, now = request.form, request.connection, request.context.now
    item_id, user_id = form.row_id("itemId"), form.row_id("userId")
    quantity, quantity_max = form.integer("qty", 1, ID_MAX), form.integer("maxQty", 1, ID_MAX)
    minimum, bid, bid_max = form.price("minBid"), form.price("bid"), form.price("maxBid")
    if quantity > quantity_max:
        raise InvalidInput(f"You cannot bid for {quantity} items, only {quantity_max} are offered.")
    if bid < minimum:
        raise InvalidInput(f"Your bid must be at least {minimum}.")
    if bid_max < bid:
        raise InvalidInput("Your highest bid must not be below your bid.")
    bidder = accounts.find_user(connection, user_id)
    item = catalogue.lock_running_item(connection, item_id, now)
    if quantity > item.quantity:
        raise Sorry(f"only {item.quantity} of these are left.")
    if bid < catalogue.minimum_bid(item):
        raise Sorry(f"somebody was faster: bids start at {catalogue.minimum_bid(item)} now.")
    bid_id = next_id(connection, "bids")
    row = {"id": bid_id, "user_id": user_id, "item_id": item_id, "qty": quantity, "bid": bid, "max_bid": bid_max}
    connection.execute(bids.insert(), row | {"date": now})
    raised = {"nb_of_bids": item.nb_of_bids + 1, "max_bid": max(item.max_bid, bid)}
    connection.execute(items.update().where(items.c.id == item_id).values(raised))
    values = {"item": item, "bidder": bidder, "bid": bid, "quantity": quantity, "reference": request.context.reference}
    return Page("bid_stored.html", values)


# -- buying now ------------------------------------------------------------------------------------------------


def buy_now_auth(request: PageRequest) -> Page:
    """Show the login page that precedes the purchase form."""
    item = catalogue.find_item(request.connection, request.form.row_id("itemId"))
    return Page("login.html", {"item": item, "next_page": "BuyNow", "heading": "Log in to buy"})


def buy_now_form(request: PageRequest) -> Page:
    """Show the purchase form."""
    item = catalogue.find_item(request.connection, request.form.row_id("itemId"))
    buyer = accounts.log_in(request.connection, request.form)
    catalogue.require_running(item, request.context.now)
    seller = accounts.find_user(request.connection, item.seller)
    values = {"item": item, "seller": seller, "buyer": buyer, "price": catalogue.purchase_price(item)}
    return Page("buy_form.html", values)


def store_buy_now(request: PageRequest) -> Page:
    """Store a purchase and reduce the item's quantity. The auction ends when the item is sold out."""
    form, connection, now = request.form, request.connection, request.context.now
    item_id, user_id = form.row_id("itemId"), form.row_id("userId")
    quantity, quantity_max = form.integer("qty", 1, ID_MAX), form.integer("maxQty", 1, ID_MAX)
    if quantity > quantity_max:
        raise InvalidInput(f"You cannot buy {quantity} items, only {quantity_max} are offered.")
    buyer = accounts.find_user(connection, user_id)
    item = catalogue.lock_running_item(connection, item_id, now)
    if quantity > item.quantity:
        raise Sorry(f"only {item.quantity} of these are left.")
    purchase_id = next_id(connection, "buy_now")
    row = {"id": purchase_id, "buyer_id": user_id, "item_id": item_id, "qty": quantity, "date": now}
    connection.execute(buy_now.insert(), row)
    left = {"quantity": item.quantity - quantity}
    if quantity == item.quantity:
        left["end_date"] = now
    connection.execute(items.update().where(items.c.id == item_id).values(left))
    price = catalogue.purchase_price(item)
    values = {"item": item, "buyer": buyer, "quantity": quantity, "price": price, "total": price * quantity}
    return Page("purchase_stored.html", values | {"reference": request.context.reference})


# -- commenting on a user --------------------------------------------------------------------------------------

RATINGS: Final = {5: "Excellent", 3: "Good", 0: "Neutral", -3: "Disappointing", -5: "Bad"}


def put_comment_auth(request: PageRequest) -> Page:
    """Show the login page that precedes the comment form."""
    addressee = accounts.find_user(request.connection, request.form.row_id("to"))
    item = catalogue.find_item(request.connection, request.form.row_id("itemId"))
    values = {"item": item, "next_page": "PutComment", "heading": "Log in to comment", "addressee": addressee}
    return Page("login.html", values)


def put_comment(request: PageRequest) -> Page:
    """Show the comment form."""
    addressee = accounts.find_user(request.connection, request.form.row_id("to"))
    item = catalogue.find_item(request.connection, request.form.row_id("itemId"))
    author = accounts.log_in(request.connection, request.form)
    return Page("comment_form.html", {"item": item, "addressee": addressee, "author": author, "ratings": RATINGS})


def store_comment(request: PageRequest) -> Page:
    """Store a comment. The rated user is locked, so that their rating cannot change meanwhile."""
    form, connection = request.form, request.connection
    item_id, addressee_id, author_id = form.row_id("itemId"), form.row_id("to"), form.row_id("from")
    rating = form.integer("rating", min(RATINGS), max(RATINGS))
    if rating not in RATINGS:
        raise InvalidInput("rating must be one of -5, -3, 0, 3 and 5")
    text = form.long_text("comment", COMMENT_CHARACTERS_MAX)
    item = catalogue.find_item(connection, item_id)
    author = accounts.find_user(connection, author_id)
    addressee = accounts.lock_user(connection, addressee_id)
    comment_id = next_id(connection, "comments")
    row = {"id": comment_id, "from_user_id": author_id, "to_user_id": addressee_id, "item_id": item_id}
    connection.execute(comments.insert(), row | {"rating": rating, "date": request.context.now, "comment": text})
    new_rating = max(-ID_MAX, min(ID_MAX, addressee.rating + rating))
    connection.execute(users.update().where(users.c.id == addressee_id).values(rating=new_rating))
    values = {"item": item, "author": author, "addressee": addressee, "rating": RATINGS[rating], "text": text}
    return Page("comment_stored.html", values | {"reference": request.context.reference})


# -- selling ---------------------------------------------------------------------------------------------------

NAME_CHARACTERS_MAX: Final = 100
DURATION_DAYS_MAX: Final = 365
QUANTITY_MAX: Final = 1_000_000
_NOTHING: Final = Decimal("0.00")


def sell_item_form(request: PageRequest) -> Page:
    """Show the form for a new item."""
    category = catalogue.find_category(request.connection, request.form.row_id("category"))
    seller = accounts.find_user(request.connection, request.form.row_id("user"))
    return Page("sell_form.html", {"category": category, "seller": seller})


def register_item(request: PageRequest) -> Page:
    """Store a new item. Its auction starts immediately."""
    form, connection, now = request.form, request.connection, request.context.now
    row = {
        "name": form.text("name", NAME_CHARACTERS_MAX),
        "description": form.long_text("description", DESCRIPTION_CHARACTERS_MAX),
        "initial_price": form.price("initialPrice"),
        "quantity": form.integer("quantity", 1, QUANTITY_MAX),
        "reserve_price": form.price("reservePrice", default=_NOTHING),
        "buy_now": form.price("buyNow", default=_NOTHING),
        "nb_of_bids": 0,
        "max_bid": _NOTHING,
        "start_date": now,
        "end_date": now + timedelta(days=form.integer("duration", 1, DURATION_DAYS_MAX)),
        "seller": form.row_id("userId"),
        "category": form.row_id("categoryId"),
    }
    seller = accounts.find_user(connection, form.row_id("userId"))
    category = catalogue.find_category(connection, form.row_id("categoryId"))
    item_id = next_id(connection, "items")
    connection.execute(items.insert(), row | {"id": item_id})
    values = {"item": row | {"id": item_id}, "seller": seller, "category": category}
    return Page("item_registered.html", values | {"reference": request.context.reference})


# -- users -----------------------------------------------------------------------------------------------------

_NAME_CHARACTERS_MAX: Final = 20
_EMAIL_CHARACTERS_MAX: Final = 50


def register_user(request: PageRequest) -> Page:
    """Register a new user."""
    form, connection = request.form, request.connection
    names = {name: form.text(name, _NAME_CHARACTERS_MAX) for name in ("firstname", "lastname", "nickname", "password")}
    email = form.text("email", _EMAIL_CHARACTERS_MAX)
    region = catalogue.find_region_by_name(connection, form.text("region", _REGION_NAME_CHARACTERS_MAX))
    if accounts.has_nickname(connection, names["nickname"]):
        raise NicknameTaken(f"The nickname {names['nickname']} is taken, please choose another one.")
    row = names | {"email": email, "rating": 0, "balance": Decimal("0.00"), "region": region.id}
    user_id = next_id(connection, "users")
    connection.execute(users.insert(), row | {"id": user_id, "creation_date": request.context.now})
    values = {"user": row | {"id": user_id}, "region": region.name, "reference": request.context.reference}
    return Page("user_registered.html", values)


def view_user_info(request: PageRequest) -> Page:
    """Show a user's profile and the comments about them."""
    user = accounts.find_user(request.connection, request.form.row_id("userId"))
    values = {"user": user, "region": accounts.region_name(request.connection, user.region)}
    return Page("user.html", values | {"comments": accounts.comments_about(request.connection, user.id)})


def about_me(request: PageRequest) -> Page:
    """Show the logged-in user's bids, purchases, sales and comments."""
    connection, now = request.connection, request.context.now
    user = accounts.log_in(connection, request.form)
    return Page(
        "about_me.html",
        {
            "user": user,
            "region": accounts.region_name(connection, user.region),
            "bidding": activity.running_bids(connection, user.id, now),
            "won": activity.won_items(connection, user.id, now),
            "bought": activity.purchases(connection, user.id, now),
            "selling": activity.running_sales(connection, user.id, now),
            "sold": activity.ended_sales(connection, user.id, now),
            "comments": accounts.comments_about(connection, user.id),
            "now": now,
        },
    )


# -- row ids ---------------------------------------------------------------------------------------------------
# Allocates row ids in the application, because a database's own counter does not roll back with a transaction.

_COUNTERS = {
    column.name: (
        select(column).where(ids.c.id == IDS_ROW).with_for_update(),
        update(ids).where(ids.c.id == IDS_ROW).values({column: bindparam("last_id")}),
    )
    for column in ids.columns
    if column is not ids.c.id
}


def next_id(connection: Connection, counter: str) -> int:
    """Allocate the next id for the table `counter`, which is a column of `ids`.

    Raises:
      Sorry: the ids are exhausted.
    """
    read, write = _COUNTERS[counter]
    last_id: int = connection.execute(read).scalar_one()
    if last_id >= ID_MAX:
        raise Sorry("there is no room for more.")
    connection.execute(write, {"last_id": last_id + 1})
    return last_id + 1


# -- all pages, by the name of their servlet -------------------------------------------------------------------

PageFunction = Callable[[PageRequest], Page]

PAGES: Final[Mapping[str, PageFunction]] = {
    "RegisterUser": register_user,
    "BrowseCategories": browse_categories,
    "SearchItemsByCategory": search_items_by_category,
    "BrowseRegions": browse_regions,
    "SearchItemsByRegion": search_items_by_region,
    "ViewItem": view_item,
    "ViewUserInfo": view_user_info,
    "ViewBidHistory": view_bid_history,
    "BuyNowAuth": buy_now_auth,
    "BuyNow": buy_now_form,
    "StoreBuyNow": store_buy_now,
    "PutBidAuth": put_bid_auth,
    "PutBid": put_bid,
    "StoreBid": store_bid,
    "PutCommentAuth": put_comment_auth,
    "PutComment": put_comment,
    "StoreComment": store_comment,
    "SellItemForm": sell_item_form,
    "RegisterItem": register_item,
    "AboutMe": about_me,
}
