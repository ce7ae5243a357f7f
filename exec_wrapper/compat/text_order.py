"""Estimates a row order from SQL text, for callers of release 0.3.0. Replicas use `row_order.OrderReports`."""

import re
from functools import lru_cache

from exec_wrapper.protocol.sql import wire
from exec_wrapper.protocol.sql.statements import NESTING, name_of, shape, split

_AFTER_LIST = (b"from", b"into", b"where", b"union", b"intersect", b"except", b"order")
_AFTER_ORDER = (b"limit", b"offset", b"fetch", b"for")
_BEFORE_SOURCE = (b"", b"from", b"join", b"lateral", b"as", b"materialized", b"copy", b"over", b"(", b")")
_DIRECTION = (b"asc", b"desc", b"nulls", b"first", b"last")
_READS_TABLE = re.compile(
    rb'^copy [\w"]|(?:\bfrom|\bjoin|\btable|^update) (?:\( )*+(?!select |values |rows )[\w"]++ (?:\. \S++ )?+(?!\()'
)
_HAS_OWN_ORDER = re.compile(
    rb"\b(?:insert|recursive|ordinality|union all|over \([^()]* order by"
    rb"|(?:unnest|generate_\w+|jsonb?_(?:array_elements|each|object_keys)\w*|regexp_matches|\w+_to_table) \() "
)
_CACHED_BYTES_MAX = 16 * 1024
_split = lru_cache(1)(split)


def sort_columns(text: bytes, index: int, description: bytes, ordered_views: frozenset[bytes]) -> list[int] | None:
    """Return the columns that fix the order of a statement's rows, or None if the server's order must stay."""
    analyze = _sort_columns if len(text) <= _CACHED_BYTES_MAX else _sort_columns.__wrapped__
    return analyze(text, index, description, ordered_views)


@lru_cache(256)
def _sort_columns(text: bytes, index: int, description: bytes, ordered_views: frozenset[bytes]) -> list[int] | None:
    tokens = next((statement.tokens for statement in _split(text)[index : index + 1]), [b""])
    if tokens[0] == b"declare" and b"for" in tokens[:-1]:
        tokens = tokens[tokens.index(b"for") + 1 :]
    if tokens[0] not in (b"select", b"with", b"table", b"update", b"delete", b"copy", b"("):
        return None
    names, items = [column.name for column in wire.columns(description)], _items(tokens, b"order", _AFTER_ORDER)
    outline = shape(_without_scalar_queries(tokens))
    if not _READS_TABLE.search(outline) or _HAS_OWN_ORDER.search(
        outline.replace(b"union all", b"") if items else outline
    ):
        return None
    if not items:
        is_ordered = b" order by " in outline or not ordered_views.isdisjoint(map(name_of, tokens))
        return None if is_ordered else []
    selected = _items(tokens, b"select", _AFTER_LIST)
    found = [_column_of(item, selected, names) for item in (items[0][1:], *items[1:])]
    return None if -1 in found else found


def _without_scalar_queries(tokens: list[bytes]) -> list[bytes]:
    """Remove what is in parentheses, unless it may be a source of rows or a window."""
    kept, depth = [b""], 0
    for token in tokens:
        if depth:
            depth += NESTING.get(token, 0)
            continue
        is_source = kept[-1] in _BEFORE_SOURCE
        depth = int(token == b"(" and not is_source and not (kept[-1] == b"," and b"from" in kept[-200:]))
        kept.append(token)
    return kept[1:]


def _items(tokens: list[bytes], first: bytes, ends: tuple[bytes, ...]) -> list[list[bytes]]:
    """Return the comma-separated items that follow the word `first` outside all parentheses."""
    items: list[list[bytes]] = []
    depth, previous = 0, b""
    for token in tokens:
        is_keyword = not depth and previous not in (b".", b"as")
        if is_keyword and items and token in ends:
            break
        if is_keyword and token == (b"," if items else first):
            items.append([])
        elif items:
            items[-1].append(token)
        depth, previous = depth + NESTING.get(token, 0), token
    return items


def _column_of(item: list[bytes], selected: list[list[bytes]], names: list[bytes]) -> int:
    """Return the column that an item of ORDER BY names, or -1."""
    while len(item) > 1 and item[-1] in _DIRECTION and (item[-2] != b"." and item[-2][-1:] not in b"+-*/|%<>="):
        item = item[:-1]
    if len(item) == 1 and item[0].isdigit():
        return int(item[0][-9:]) - 1 if int(item[0][-9:]) <= len(names) else -1
    if item and (len(item) == 1 or (len(item) == 3 and selected == [[item[0], b".", b"*"]] and item[1] == b".")):
        return names.index(name_of(item[-1])) if names.count(name_of(item[-1])) == 1 else -1
    if len(selected) != len(names) or any(column[-1:] == [b"*"] for column in selected):
        return -1
    return next((at for at, column in enumerate(selected) if item == column or [*item, b"as"] == column[:-1]), -1)
