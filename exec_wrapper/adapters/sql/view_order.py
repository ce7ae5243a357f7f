"""Finds how the query of a materialized view sorts its rows.

Clients read a sorted view in its stored order, so that must be the same on all replicas. If the view has all of its
sort keys as columns, its records are in canonical order, and each replica sorts it by the keys and then by the text of
its rows. Otherwise the stored order is part of the state: the records have it, and the replicas vote on it.
preload/ties.c makes them agree on its ties.
"""

import re
from collections.abc import Callable, Mapping
from functools import lru_cache
from itertools import takewhile
from typing import Any, NamedTuple

Node = dict[str, Any]
_TOKEN = re.compile(r"[{}()]|(?:\\.|[^ \n\t{}()\\])+", re.DOTALL)
_DEPTH_MAX = 64
"""Views can refer to each other in a cycle."""


class SortKey(NamedTuple):
    """An item of ORDER BY."""

    column: int
    """Counts from 1, and is 0 for a value that the view does not store."""
    direction: str
    """`ASC` or `DESC`, or nothing for another operator."""
    nulls: str
    """`FIRST` or `LAST`."""


class ViewOrder(NamedTuple):
    """The order of a view whose query sorts."""

    keys: list[SortKey]
    """The leading keys by which a copy can be sorted. None remain after a join, a grouping or a set operation."""
    is_recorded: bool
    """Whether there are further keys, so that the records must keep the order."""


def view_order(view: int, rule_of: Callable[[int], str | None], directions: Mapping[int, str]) -> ViewOrder | None:
    """Return None if no source of a view's rows is sorted.

    `rule_of` gives a view's `pg_rewrite.ev_action`. `directions` has the operators `<` and `>`, by their OIDs.
    """

    def query_of(relation: int) -> Node:
        return dict(_parse(rule)[0]) if (rule := rule_of(relation)) else {}

    def keys_of(query: Node, named: dict[str, Node], depth: int) -> list[SortKey]:
        """Return the keys of a query's ORDER BY or window, or else of its only source. `named` has its WITH queries."""
        if not query or depth > _DEPTH_MAX:
            return []
        targets = [target for target in query["targetList"] if target["resjunk"] == "false"]
        clauses, sources, keys = query["sortClause"], query["jointree"]["fromlist"], []
        if not clauses and (query["distinctClause"] or (query["groupClause"] and not query["windowClause"])):
            return []
        if not clauses and len(windows := query["windowClause"]) == 1:
            clauses = windows[0]["partitionClause"] + windows[0]["orderClause"]
        if clauses:
            columns = {target["ressortgroupref"]: int(target["resno"]) for target in targets}
            for clause in clauses:
                column = columns.get(clause["tleSortGroupRef"], 0)
                nulls = "FIRST" if clause["nulls_first"] == "true" else "LAST"
                keys.append(SortKey(column, directions.get(int(clause["sortop"]), ""), nulls))
        elif not query["windowClause"] and len(sources) == 1 and "jointype" not in sources[0]:
            entry = query["rtable"][int(sources[0]["rtindex"]) - 1]
            named = {**named, **{cte["ctename"]: cte["ctequery"] for cte in query["cteList"]}}
            inner = entry.get("subquery") or named.get(entry.get("ctename")) or query_of(int(entry.get("relid", 0)))
            columns = {target["expr"].get("varattno"): int(target["resno"]) for target in targets} | {"0": 0}
            keys = [key._replace(column=columns.get(str(key.column), 0)) for key in keys_of(inner, named, depth + 1)]
        return keys

    if not _has_sort(view, query_of):
        return None
    found = keys_of(query_of(view), {}, 0)
    usable = list(takewhile(lambda key: key.column and key.direction, found))
    return ViewOrder(usable, usable != found)


def _has_sort(view: int, query_of: Callable[[int], Node]) -> bool:
    """Return whether the view or any of its sources sorts. This is `FROM_SORT` of preload/queries.c."""
    queries, seen = [query_of(view)], {view}
    for query in filter(None, queries):
        if query["sortClause"] or any(window["orderClause"] for window in query["windowClause"]):
            return True
        views = {int(entry["relid"]) for entry in query["rtable"] if entry.get("relkind") in ("v", "m")} - seen
        seen |= views
        queries.extend(map(query_of, views))
        queries.extend(entry.get("subquery") or entry.get("ctequery") for entry in query["rtable"] + query["cteList"])
    return False


@lru_cache(64)
def _parse(tree: str) -> Any:
    """Turn `{KIND :field value ...}` into a dictionary, and `(item ...)` and `<>` into lists."""
    stack: list[list[Any]] = [[]]
    for token in _TOKEN.findall(tree):
        value = [] if token == "<>" else token  # noqa: S105 - no password
        if value in ("{", "("):
            stack.append([])
            continue
        if value == ")":
            value = stack.pop()
        elif value == "}":
            items = iter(stack.pop())
            value = {item[1:]: next(items, []) for item in items if isinstance(item, str) and item.startswith(":")}
        stack[-1].append(value)
    return stack[0][0]
