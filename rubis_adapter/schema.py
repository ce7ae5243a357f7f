"""The auction site's tables, defined once for MariaDB, PostgreSQL and SQLite.

The schema leaves no choice to the database. The application allocates ids (`ids`). Prices are exact decimals with two
fractional digits, and times are whole seconds. Strings are compared byte by byte without padding. There are no column
defaults, triggers or foreign keys: the application checks references, because a cascade would change rows that the
update manager does not see. The table `spare_state` belongs to the adapter and is not part of the service's state.

Source: RUBiS's data model; SPARE §4.10.2.
"""

from collections.abc import Sequence
from typing import Any, Final

from sqlalchemy import BigInteger, Column, DateTime, Index, Integer, MetaData, Numeric, String, Table, Text
from sqlalchemy.dialects import postgresql

ID_MAX: Final = 2**31 - 1
"""The largest id, quantity, count or rating that all databases can store in an `Integer`."""
PRICE_DIGITS: Final = 12
"""The total digits of a price, including two after the decimal point."""

DESCRIPTION_CHARACTERS_MAX: Final = 8192
COMMENT_CHARACTERS_MAX: Final = 2048

NAMING: Final = {"ix": "%(table_name)s_%(column_0_name)s"}
metadata: Final = MetaData(naming_convention=NAMING)


def _text(characters: int) -> String:
    """A string type of at most `characters` code points, which all databases compare by code point."""
    return String(characters).with_variant(String(characters, collation="C"), "postgresql")


def _long_text() -> Text:
    """A text type whose length is limited by the application."""
    return Text().with_variant(Text(collation="C"), "postgresql")


def _price(name: str) -> Column[object]:
    return Column(name, Numeric(PRICE_DIGITS, 2, asdecimal=True), nullable=False)


def _time(name: str) -> Column[object]:
    whole_seconds = DateTime().with_variant(postgresql.TIMESTAMP(precision=0), "postgresql")
    return Column(name, whole_seconds, nullable=False)


def _id() -> Column[int]:
    return Column("id", Integer, primary_key=True, autoincrement=False)


def _number(name: str) -> Column[int]:
    return Column(name, Integer, nullable=False)


def _table(name: str, *parts: Column[object] | Column[int] | Column[str] | Index) -> Table:
    """Define a transactional table with a binary, non-padding collation. MariaDB's default collation pads."""
    options: dict[str, Any] = {
        f"{dialect}_{option}": value
        for dialect in ("mysql", "mariadb")
        for option, value in (("engine", "InnoDB"), ("default_charset", "utf8mb4"), ("collate", "utf8mb4_nopad_bin"))
    }
    return Table(name, metadata, *parts, **options)


categories: Final = _table("categories", _id(), Column("name", _text(50), nullable=False))

regions: Final = _table("regions", _id(), Column("name", _text(25), nullable=False))

users: Final = _table(
    "users",
    _id(),
    Column("firstname", _text(20), nullable=False),
    Column("lastname", _text(20), nullable=False),
    Column("nickname", _text(20), nullable=False),
    Column("password", _text(20), nullable=False),
    Column("email", _text(50), nullable=False),
    _number("rating"),
    _price("balance"),
    _time("creation_date"),
    _number("region"),
    Index("users_unique_nickname", "nickname", unique=True),
    Index("users_login", "nickname", "password"),
    Index("users_region", "region"),
)


def _auctions(name: str) -> Table:
    """Define a table of auctions. `reserve_price` and `buy_now` are 0 if the seller set none."""
    return _table(
        name,
        _id(),
        Column("name", _text(100), nullable=False),
        Column("description", _long_text(), nullable=False),
        _price("initial_price"),
        _number("quantity"),
        _price("reserve_price"),
        _price("buy_now"),
        _number("nb_of_bids"),
        _price("max_bid"),
        _time("start_date"),
        _time("end_date"),
        _number("seller"),
        _number("category"),
        Index(f"{name}_seller", "seller"),
        Index(f"{name}_category", "category", "end_date", "id"),
    )


items: Final = _auctions("items")
"""Auctions that were running when the data set was generated, and all later ones. Shares its ids with `old_items`."""

old_items: Final = _auctions("old_items")
"""Auctions that had ended when the data set was generated. Never written at run time."""

bids: Final = _table(
    "bids",
    _id(),
    _number("user_id"),
    _number("item_id"),
    _number("qty"),
    _price("bid"),
    _price("max_bid"),
    _time("date"),
    Index("bids_item_id", "item_id"),
    Index("bids_user_id", "user_id"),
)

comments: Final = _table(
    "comments",
    _id(),
    _number("from_user_id"),
    _number("to_user_id"),
    _number("item_id"),
    _number("rating"),
    _time("date"),
    Column("comment", _long_text(), nullable=False),
    Index("comments_from_user_id", "from_user_id"),
    Index("comments_to_user_id", "to_user_id"),
    Index("comments_item_id", "item_id"),
)

buy_now: Final = _table(
    "buy_now",
    _id(),
    _number("buyer_id"),
    _number("item_id"),
    _number("qty"),
    _time("date"),
    Index("buy_now_buyer_id", "buyer_id"),
    Index("buy_now_item_id", "item_id"),
)

IDS_ROW: Final = 1
ids: Final = _table(
    "ids",
    _id(),
    _number("categories"),
    _number("regions"),
    _number("users"),
    _number("items"),
    _number("bids"),
    _number("comments"),
    _number("buy_now"),
)
"""A single row (`id` = `IDS_ROW`) with the last id allocated per table, or 0. `items` also covers `old_items`."""

SPARE_STATE_ROW: Final = 1
spare_state: Final = _table("spare_state", _id(), Column("cursor", BigInteger, nullable=False))
"""A single row (`id` = `SPARE_STATE_ROW`) with the first sequence number whose effects are not in this database."""

SERVICE_TABLES: Final[Sequence[Table]] = (
    categories, regions, users, items, old_items, bids, comments, buy_now, ids,
)  # fmt: skip
"""The tables that form the service's state, in the canonical order of snapshots and updates.

A table's index is part of the wire format, so add new tables only at the end.
"""
