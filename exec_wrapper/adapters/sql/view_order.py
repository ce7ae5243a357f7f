"""Finds the order in which a materialized view was filled, so that a copy can be sorted likewise.

Records list rows in canonical order. Only the sort keys that are columns of the view can restore another one.
"""

import re
from itertools import takewhile
from typing import Any, Callable, Dict, List, NamedTuple, Optional

Node = Dict[str, Any]
_TOKEN = re.compile(r"[{}()]|(?:\\.|[^ \n\t{}()\\])+", re.DOTALL)
_DEPTH_MAX = 64
"""Views can refer to each other in a cycle."""


class SortKey(NamedTuple):
    """An item of ORDER BY. Columns count from 1, and the operator is an OID."""

    column: int
    operator: int
    has_nulls_first: bool


def sort_keys(view: int, rule_of: Callable[[int], Optional[str]]) -> List[SortKey]:
    """Return the leading sort keys that are columns of a view. `rule_of` gives a view's `pg_rewrite.ev_action`."""

    def query_of(relation: int) -> Node:
        return dict(_parse(rule)[0]) if (rule := rule_of(relation)) else {}

    def keys_of(query: Node, named: Dict[str, Node], depth: int) -> List[SortKey]:
        if not query or depth > _DEPTH_MAX:
            return []
        targets = [one for one in query["targetList"] if one["resjunk"] == "false"]
        clauses, sources, keys = query["sortClause"], query["jointree"]["fromlist"], []
        if not clauses and len(windows := query["windowClause"]) == 1:
            clauses = windows[0]["partitionClause"] + windows[0]["orderClause"]
        if clauses:
            columns = {one["ressortgroupref"]: int(one["resno"]) for one in targets}
            for one in clauses:
                column = columns.get(one["tleSortGroupRef"], 0)
                keys.append(SortKey(column, int(one["sortop"]), one["nulls_first"] == "true"))
        elif len(sources) == 1 and "jointype" not in sources[0]:
            entry = query["rtable"][int(sources[0]["rtindex"]) - 1]
            named = {**named, **{one["ctename"]: one["ctequery"] for one in query["cteList"]}}
            inner = entry.get("subquery") or named.get(entry.get("ctename")) or query_of(int(entry.get("relid", 0)))
            columns = {one["expr"].get("varattno"): int(one["resno"]) for one in targets}
            keys = [key._replace(column=columns.get(str(key.column), 0)) for key in keys_of(inner, named, depth + 1)]
        return list(takewhile(lambda key: key.column and key.operator, keys))

    return keys_of(query_of(view), {}, 0)


def _parse(tree: str) -> Any:
    """Turn `{KIND :field value ...}` into a dictionary, and `(item ...)` and `<>` into lists."""
    stack: List[List[Any]] = [[]]
    for token in _TOKEN.findall(tree):
        value = [] if token == "<>" else token  # noqa: S105 - no password
        if value in ("{", "("):
            stack.append([])
            continue
        if value == ")":
            value = stack.pop()
        elif value == "}":
            items = iter(stack.pop())
            value = {one[1:]: next(items, []) for one in items if isinstance(one, str) and one.startswith(":")}
        stack[-1].append(value)
    return stack[0][0]
