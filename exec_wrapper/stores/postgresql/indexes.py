"""Checks that a copy would compute the same index entries as the session that wrote the rows.

A *copy* is a replica that gets the rows from an update or a snapshot. It calls the functions of an index again, without
that session's role and settings; see `indexes.sql`. The executing replica therefore calls them in the same way before
it acknowledges a row. They must succeed, and a B-tree must already contain the keys that they return.

A function can still begin to fail later, for example when it is replaced. A copy then keeps the rows and marks the
index as invalid, so that no query uses it. If it enforces a constraint, new rows are refused until it is rebuilt.
"""

# ruff: noqa: S608 - names and expressions are printed by the server

from collections.abc import Collection

import psycopg2

from exec_wrapper.stores.postgresql.catalog import CONVERTED_TYPES
from exec_wrapper.stores.postgresql.session import CONFINE, Session, is_operating_error
from exec_wrapper.stores.sql_records import batches
from exec_wrapper.stores.store import UnsupportedChange

_INCOMPLETE = """
    SELECT index::regclass::text FROM spare_capture.incomplete_indexes JOIN pg_index ON indexrelid = index
    WHERE indrelid = %d AND (indisunique OR indisexclusion) AND file = pg_relation_filenode(index) ORDER BY 1
"""
# A key has no operator here if a query could not search the index for it.
_KEYS = f"""
    SELECT indexrelid::regclass::text, (SELECT quote_ident(relname) FROM pg_class WHERE oid = indrelid),
        coalesce(pg_get_expr(indpred, indrelid), 'true'), ARRAY(
            SELECT ARRAY[concat('(', pg_get_indexdef(indexrelid, attnum, false), ')',
                ' COLLATE ' || nullif(indcollation[attnum - 1], 0)::regcollation), (
                SELECT format('OPERATOR(%%s.%%s)', oprnamespace::regnamespace, oprname)
                FROM pg_opclass c JOIN pg_am m ON m.oid = opcmethod JOIN pg_amop ON amopfamily = opcfamily
                JOIN pg_operator o ON o.oid = amopopr JOIN pg_type t ON t.oid = atttypid
                WHERE c.oid = indclass[attnum - 1] AND amname = 'btree' AND indisvalid AND typtype IN ('b', 'e', 'r')
                AND (amoplefttype, amoprighttype, amopstrategy) = (opcintype, opcintype, 3)
                AND t.oid NOT IN ({CONVERTED_TYPES})
            )] FROM pg_attribute WHERE attrelid = indexrelid AND attnum BETWEEN 1 AND indnkeyatts ORDER BY attnum
        )
    FROM pg_index WHERE indexrelid = ANY (%s::oid[]) AND num_nonnulls(indexprs, indpred) > 0
    AND (indisvalid OR indexrelid IN (SELECT index FROM spare_capture.incomplete_indexes)) ORDER BY 1
"""
_REMEDY = "let its functions depend only on their arguments and be usable by the table's owner, then REINDEX it"


def require_indexable(session: Session, name: str, rows: list[bytes], only: Collection[int] | None = None) -> None:
    """Raise `UnsupportedChange` unless a copy would index these rows of the table `name` as this replica has.

    `only` limits the check to the indexes with these OIDs.
    """
    table = session.tables[name]
    if not rows or not table.computed_indexes:
        return
    for (index,) in session.query(_INCOMPLETE % table.oid) if only is None else ():
        raise UnsupportedChange(f"index {index} fails for stored rows, and cannot check new ones; {_REMEDY}")
    if not table.calls_functions:
        return
    with session.transaction(), session.guarded(name):
        for index, alias, predicate, keys in session.query(_KEYS, [list(only or table.computed_indexes)]):
            try:
                is_equal = all(_has_keys(session, name, batch, alias, predicate, keys) for batch in batches(rows))
            except psycopg2.Error as error:
                if is_operating_error(error):
                    raise
                cause = type(error).__name__  # The message may quote a value.
                raise UnsupportedChange(f"index {index} fails on other replicas ({cause}); {_REMEDY}") from None
            if not is_equal:
                raise UnsupportedChange(f"index {index} would have other keys on other replicas; {_REMEDY}")


def _has_keys(
    session: Session, name: str, rows: list[bytes], alias: str, predicate: str, keys: list[list[str]]
) -> bool:
    """Compute the rows' keys again, and return whether the index has them. `keys` has each expression and its operator.

    A search for NULL needs another condition than one for a value, so each pattern of NULLs takes a query of its own.
    """
    values = ",".join(f"{key} k{at}" for at, (key, _) in enumerate(keys))
    given = session.given(name, rows, alias)
    computed = f"(SELECT {values} FROM {given} WHERE {predicate} OFFSET 0) spare_keys"
    nulls = "ARRAY[{}]".format(",".join(f"num_nulls(k{at})" for at in range(len(keys))))
    confine = CONFINE % session.tables[name].oid
    session.query("SAVEPOINT search; SET LOCAL enable_seqscan = off; SET TRANSACTION READ ONLY;" + confine)
    patterns = session.query(f"SELECT DISTINCT {nulls} FROM {computed}")
    for (pattern,) in patterns if all(operator for _, operator in keys) else ():
        conditions = (
            key + (" IS NULL" if pattern[at] else f" {operator} spare_keys.k{at}")
            for at, (key, operator) in enumerate(keys)
        )
        search = f"SELECT FROM ONLY {name} WHERE {predicate} AND {' AND '.join(conditions)} OFFSET 0"
        missing_keys = f"SELECT 1 FROM {computed} WHERE {nulls} = ARRAY{pattern} AND NOT EXISTS ({search})"
        if session.query(missing_keys):
            return False
    session.query("ROLLBACK TO search; RELEASE search")
    return True
