"""Finds the relations about which the store must read again after catalog rows have changed.

A change affects the objects that its rows describe, and those that contain one of them: a table contains its indexes
and the types of its columns, and a row type contains its table. A catalog that is not listed here affects everything.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from exec_wrapper.adapters.sql.definitions import FIRST_OID, REQUIRED, Rows, values_of

_DESCRIBED = {
    "pg_attrdef": ("adrelid",),
    "pg_attribute": ("attrelid",),
    "pg_class": ("oid",),
    "pg_constraint": ("conrelid", "confrelid"),
    "pg_depend": ("objid",),
    "pg_index": ("indexrelid", "indrelid"),
    "pg_inherits": ("inhrelid", "inhparent"),
    "pg_namespace": ("oid",),
    "pg_partitioned_table": ("partrelid",),
    "pg_policy": ("polrelid",),
    "pg_proc": (),
    "pg_rewrite": ("ev_class",),
    "pg_sequence": ("seqrelid",),
    "pg_statistic_ext": ("stxrelid",),
    "pg_trigger": ("tgrelid",),
    "pg_type": ("oid",),
}
"""The columns that name what a row describes."""
_WITHOUT_EFFECT = {
    *("pg_auth_members", "pg_authid", "pg_database", "pg_db_role_setting", "pg_default_acl", "pg_description"),
    *("pg_enum", "pg_init_privs", "pg_shdepend", "pg_shdescription", REQUIRED),
}
_CONTAINED = {
    "pg_attribute": (("atttypid", "attrelid"),),
    "pg_index": (("indexrelid", "indrelid"),),
    "pg_range": (("rngsubtype", "rngtypid"), ("rngsubtype", "rngmultitypid")),
    "pg_type": (("typrelid", "oid"), ("typelem", "oid"), ("typbasetype", "oid")),
}
"""The columns that name a part and its whole."""
_FUNCTIONS, _DOMAIN_CONSTRAINTS = 1, 2
"""These stand for all objects of their kind. A function may call any other, and all domains are suspended together."""
_BTREE, _GIST = "403", "783"  # OIDs in `pg_am`.
_OF_INDEXES = ("pg_attribute", "pg_class", "pg_depend", "pg_index")


class Dependents:
    """Knows which objects contain which. `columns` has the names of the values in the rows of each catalog."""

    def __init__(self, columns: Mapping[str, list[str]]) -> None:
        self._columns = columns
        self._wholes: dict[int, Counter[int]] = {}  # For each object, the objects that contain it.

    def described(self, rows: Iterable[tuple[str, str]]) -> set[int]:
        """Return the OIDs of the clients' objects that rows describe. They include all such relations."""
        found = {int(row[column]) for name, row in self._parsed(rows, _DESCRIBED) for column in _DESCRIBED[name]}
        return {oid for oid in found if oid >= FIRST_OID}

    def affected(self, gone: Rows, new: Rows) -> set[int] | None:
        """Before `record`, return the OIDs of the objects that a change affects, or None if it may affect all."""
        rows = [*gone, *new]
        names = {name for name, _ in rows} - _WITHOUT_EFFECT
        if not names <= _DESCRIBED.keys() or ("pg_namespace" in names and self._renames_schema(gone, new)):
            return None
        found = self.described(rows) | ({_FUNCTIONS} if "pg_proc" in names else set())
        for _, row in self._parsed(rows, ("pg_constraint", "pg_type")):
            if row.get("contypid", "0") != "0" or row.get("typnotnull") == "true":
                found.add(_DOMAIN_CONSTRAINTS)
        waiting = list(found)
        while waiting:
            wholes = set(self._wholes.get(waiting.pop(), ())) - found
            found |= wholes
            waiting += wholes
        return found - {_FUNCTIONS, _DOMAIN_CONSTRAINTS}

    def outdated(self, gone: Rows, new: Rows) -> set[int] | None:
        """Like `affected`. The store need not know of a new B-tree on columns that enforces nothing."""
        return set() if not gone and self.are_plain_indexes(new) else self.affected(gone, new)

    def are_plain_indexes(self, new: Rows) -> bool:
        """Return whether rows only define valid B-trees on columns, which enforce nothing."""
        if not all(name in _OF_INDEXES for name, _ in new):
            return False
        rows = list(self._parsed(new, _OF_INDEXES))
        trees = {row["oid"] for _, row in rows if row.get("relam") == _BTREE}
        return all(row[_DESCRIBED[name][0]] in trees and not _is_special_index(row) for name, row in rows)

    def record(self, gone: Rows, new: Rows) -> None:
        """Follow a change."""
        for part, whole in self._links(new):
            self._wholes.setdefault(part, Counter())[whole] += 1
        for part, whole in self._links(gone):
            wholes = self._wholes[part]
            wholes[whole] -= 1
            if not wholes[whole]:
                del wholes[whole]
            if not wholes:
                del self._wholes[part]

    def _renames_schema(self, gone: Rows, new: Rows) -> bool:
        before = {row["oid"]: row["nspname"] for _, row in self._parsed(gone, ["pg_namespace"])}
        after = {row["oid"]: row["nspname"] for _, row in self._parsed(new, ["pg_namespace"])}
        return any(before[oid] != after[oid] for oid in before.keys() & after.keys())

    def _links(self, rows: Rows) -> Iterator[tuple[int, int]]:
        """Yield (part, whole) for each containment that the rows define."""
        for name, row in self._parsed(rows, [*_CONTAINED, "pg_class", "pg_statistic_ext"]):
            for part, whole in _CONTAINED.get(name, ()):
                if int(row[part]) >= FIRST_OID:
                    yield int(row[part]), int(row[whole])
                    if name == "pg_attribute":
                        yield _DOMAIN_CONSTRAINTS, int(row[whole])
            if row.get("indexprs") or row.get("indpred") or row.get("stxexprs") or row.get("relam") == _GIST:
                caller = int(row[_DESCRIBED[name][0]])
                yield from ((_FUNCTIONS, caller), (_DOMAIN_CONSTRAINTS, caller))

    def _parsed(self, rows: Iterable[tuple[str, str]], names: Iterable[str]) -> Iterator[tuple[str, dict[str, str]]]:
        for name, row in rows:
            if name in names:
                yield name, dict(zip(self._columns[name], values_of(row), strict=False))


def _is_special_index(row: dict[str, str]) -> bool:
    if row.get("indexprs") or row.get("indpred") or row.get("indisvalid") == "false":
        return True
    return "true" in map(row.get, ("indisunique", "indisexclusion"))
