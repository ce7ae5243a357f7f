"""What the PostgreSQL store needs to know about tables and sequences, read from the system catalogs.

The active database has already accepted every row that the store writes. A second check could give another verdict,
because it runs at another time, with other settings, in another order, or after a function was redefined.
`session_replication_role = replica` turns off triggers, rules and foreign keys, and `root` bypasses row security.
The server has no setting for the rest, so the store suspends it in the system catalogs, and restores it before the
same transaction commits. No other session, and no crash recovery, ever sees a suspension.

    what                                  while it is suspended
    CHECK constraints, partition bounds   are not checked
    domain constraints                    are not checked, at any depth of an array or a composite value
    generated columns                     are ordinary columns, and take the stored value
    exclusion constraints                 are not checked
    unique expression or partial indexes  are maintained, but accept duplicates; so do those on a `tsquery`,
                                          and those on a composite type that has lost an attribute
    functions that indexes call           are guarded, and the planner calls none; see `postgresql.indexes`
    publications                          do not demand a replica identity

Tables and sequences are named as `schema.name`, quoted where SQL needs it.
"""

# ruff: noqa: S608 - the queries are put together from constants

import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from exec_wrapper.stores.store import UnsupportedChange

Query = Callable[[str], list[tuple[Any, ...]]]
LookUp = Callable[..., list[tuple[Any, ...]]]
"""Executes a query whose parameters `$1` and `$2` are lists of OIDs."""

OF_SERVICE = "n.nspname !~ '^pg_' AND n.nspname NOT IN ('information_schema', 'spare_capture')"
"""The condition on `pg_namespace n` for a schema of the service."""

_UNSUPPORTED_KINDS = {"m": "a materialized view", "f": "a foreign table"}
_RELATIONS = f"""
    SELECT c.oid, c.oid::regclass::text, c.relkind, c.relpersistence = 'u',
        (SELECT seqcache FROM pg_sequence WHERE seqrelid = c.oid),
        EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgenabled IN ('A', 'R'))
            OR EXISTS (SELECT FROM pg_rewrite WHERE ev_class = c.oid AND ev_enabled IN ('A', 'R'))
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relkind IN ('r', 'S', 'm', 'f') AND {OF_SERVICE}
"""
_PLAIN_TYPES = "{bool,int2,int4,int8,float4,float8,numeric,text,varchar,bpchar,bytea,date,time,uuid,inet,cidr}"
"""The server reads back every value of these types from the text that it prints, as it does for enums and timestamps.

That is not true of JSON, which can be nested too deeply, of `timetz`, which can have too large an offset, or of a
timestamp with a precision, which can be rounded beyond the last valid one.
"""
PARTS = """
    WITH RECURSIVE parts (type) AS (
        SELECT {} UNION SELECT unnest(ARRAY[p.typelem, p.typbasetype]
            || ARRAY(SELECT a.atttypid FROM pg_attribute a WHERE a.attrelid = p.typrelid AND a.attnum > 0)
            || ARRAY(SELECT rngsubtype FROM pg_range WHERE type IN (rngtypid, rngmultitypid)))
        FROM parts JOIN pg_type p ON p.oid = type
    )
"""
"""Defines `parts` as a type and those that it has at any depth."""
# In the following queries, `$1` has the tables. They reach all rows through indexes, so other tables cost nothing.
# OFFSET keeps the planner from reading a whole catalog instead.
# Each table's parents, whether a foreign key refers to it, and whether it has extended statistics.
_TABLES = """
    SELECT c.oid,
        ARRAY(SELECT inhparent FROM pg_inherits WHERE inhrelid = c.oid AND NOT relispartition ORDER BY inhseqno),
        EXISTS (SELECT FROM pg_depend WHERE (refclassid, refobjid) = (c.tableoid, c.oid)
                AND (SELECT confrelid FROM pg_constraint WHERE (tableoid, oid) = (classid, objid)) = c.oid OFFSET 0),
        EXISTS (SELECT FROM pg_statistic_ext WHERE stxrelid = c.oid OFFSET 0)
    FROM pg_class c WHERE c.oid = ANY ($1::oid[])
"""
# Each column's table, and the fields of `_Column`.
_COLUMNS = f"""
    SELECT attrelid, attnum, quote_ident(attname), attgenerated <> '', t.oid >= 16384 AND typtype <> 'e',
        typtype = 'e' OR t.oid = ANY ('{{timestamp,timestamptz}}'::regtype[]) AND atttypmod IN (-1, 6)
            OR (CASE typcategory WHEN 'A' THEN typelem ELSE t.oid END) = ANY ('{_PLAIN_TYPES}'::regtype[]),
        CASE WHEN t.oid <> ALL ('{{bool,int4,int8,text,varchar}}'::regtype[])
            THEN spare_capture.printer(atttypid, 't.' || quote_ident(attname)) END
    FROM pg_attribute, LATERAL (SELECT * FROM pg_type WHERE oid = atttypid OFFSET 0) t
    WHERE attrelid = ANY ($1::oid[]) AND attnum > 0 ORDER BY 1, 2
"""
# Each index's table, OID and name, its columns if it is the primary key, and whether it is in `Table.computed_indexes`.
_INDEXES = """
    SELECT indrelid, indexrelid, quote_ident(relname), CASE WHEN indisprimary THEN indkey[:indnkeyatts - 1] END,
        num_nonnulls(indexprs, indpred) > 0 OR relam = (SELECT oid FROM pg_am WHERE amname = 'gist')
    FROM pg_index, LATERAL (SELECT * FROM pg_class WHERE oid = indexrelid OFFSET 0) c
    WHERE indrelid = ANY ($1::oid[]) ORDER BY indexrelid::bigint
"""
_TYPE_VERSIONS = """
    SELECT attrelid, attnum, concat_ws(' ', atttypid, atttypmod, CASE WHEN atttypid >= 16384 THEN (
        {} SELECT sum((SELECT relnatts FROM pg_class WHERE oid = (SELECT typrelid FROM pg_type WHERE oid = type)))
        FROM parts WHERE type >= 16384
    ) END) FROM pg_attribute WHERE attrelid = ANY ($1::oid[]) AND attnum > 0
""".format(PARTS.format("atttypid"))
# The indexes on a composite type that has lost an attribute. That can make keys equal, which release 0.3.0 accepted.
_AMBIGUOUS_INDEXES = """
    SELECT attrelid FROM pg_attribute
    WHERE attrelid = ANY (ARRAY(SELECT indexrelid FROM pg_index WHERE indrelid = ANY ($1::oid[]))) AND EXISTS (
        {} SELECT FROM parts WHERE EXISTS (SELECT FROM pg_attribute
            WHERE attrelid = (SELECT typrelid FROM pg_type WHERE oid = type) AND attisdropped OFFSET 0))
""".format(PARTS.format("atttypid"))
_CALLERS = "SELECT relation FROM spare_capture.index_functions WHERE relation = ANY ($1::oid[])"
CONVERTED_TYPES = """
    SELECT castsource FROM pg_cast WHERE castcontext = 'i' AND castsource >= 16384 AND castsource <> opcintype
"""
"""The types for which a query cannot name the operator of a class. With an implicit cast to text, `=` on an enum is
ambiguous."""
# Each table's `Table.lookup`. `$2` has the indexes from `_AMBIGUOUS_INDEXES`, which it must not use.
# The operator is the one of the index, which need not be in the search path. A domain over an enum has no operators,
# so both sides are cast to the base type. The text of a `tsquery` omits parentheses by which its operators compare.
_LOOKUPS = f"""
    SELECT c.oid, (
        SELECT condition FROM (
            SELECT * FROM pg_index WHERE indrelid = c.oid AND indisunique AND indisvalid
            AND num_nonnulls(indexprs, indpred) = 0 AND indexrelid <> ALL ($2::oid[])
            ORDER BY indisprimary DESC, indexrelid OFFSET 0
        ) i, LATERAL (
            SELECT string_agg(format(
                't.%1$I::%2$s OPERATOR(%3$s) given.%1$I::%2$s', attname, format_type(base, -1),
                (SELECT concat(oprnamespace::regnamespace, '.', oprname) FROM pg_operator WHERE oid = amopopr)
            ), ' AND ' ORDER BY position)
            FROM generate_series(0, indnkeyatts - 1) position,
            LATERAL (SELECT * FROM pg_attribute WHERE attrelid = indrelid AND attnum = indkey[position] OFFSET 0) a,
            LATERAL (SELECT * FROM pg_opclass WHERE oid = indclass[position] OFFSET 0) class,
            LATERAL (
                SELECT amopopr FROM pg_amop WHERE (amopfamily, amoplefttype, amoprighttype, amopstrategy)
                    = (opcfamily, opcintype, opcintype, 3) OFFSET 0
            ) o, LATERAL (
                WITH RECURSIVE bases (base, next) AS (
                    SELECT 0::oid, atttypid
                    UNION ALL SELECT next, (SELECT typbasetype FROM pg_type WHERE oid = next) FROM bases WHERE next <> 0
                ) SELECT base FROM bases WHERE next = 0
            ) b
            HAVING bool_and(attnotnull AND opcdefault AND attcollation = indcollation[position]
                AND opcname <> 'tsquery_ops' AND base NOT IN ({CONVERTED_TYPES}))
        ) usable (condition) ORDER BY indisprimary DESC, indexrelid LIMIT 1
    ) FROM unnest($1::oid[]) c (oid)
"""
# Each row has a table (or NULL for a domain), a statement that suspends something, and one that restores it. An update
# of a row in pg_class or pg_index also makes the server forget the expressions that it has cached for the relation.
_SWITCHES = """
    SELECT relation, format('UPDATE %s SET %s WHERE %s;', catalog, suspended, row),
        format('UPDATE %s SET %s WHERE %s;', catalog, restored, row)
    FROM ({}) changes (relation, catalog, row, suspended, restored)
"""
_SUSPENSIONS = _SWITCHES.format("""
        SELECT oid, 'pg_class', 'oid = ' || oid, 'relchecks = 0, relispartition = false',
            format('relchecks = %s, relispartition = %L', relchecks, relispartition)
        FROM pg_class WHERE oid = ANY ($1::oid[]) AND relkind = 'r'
            AND (relchecks > 0 OR relispartition OR EXISTS (SELECT FROM pg_publication WHERE oid > 0))
        UNION ALL
        SELECT attrelid, 'pg_attribute', format('attrelid = %s AND attnum = %s', attrelid, attnum),
            'attgenerated = ''''', format('attgenerated = %L', attgenerated)
        FROM pg_attribute WHERE attrelid = ANY ($1::oid[]) AND attgenerated <> ''
        UNION ALL
        SELECT indrelid, 'pg_index', 'indexrelid = ' || indexrelid, 'indisunique = false, indisexclusion = false',
            format('indisunique = %L, indisexclusion = %L', indisunique, indisexclusion)
        FROM pg_index WHERE indrelid = ANY ($1::oid[]) AND (
            num_nonnulls(indexprs, indpred) > 0 OR indisexclusion OR indisunique AND (indexrelid = ANY ($2::oid[])
            OR (SELECT oid FROM pg_opclass WHERE opcname = 'tsquery_ops' AND opckeytype = 0) = ANY (indclass)))
        UNION ALL
        SELECT c.oid, 'pg_publication', 'oid = ' || p.oid, 'pubdelete = false', 'pubdelete = true'
        FROM pg_publication p, pg_class c WHERE p.oid > 0 AND pubdelete AND c.oid = ANY ($1::oid[]) AND relkind = 'r'
""")
_DOMAIN_SUSPENSIONS = _SWITCHES.format("""
        SELECT NULL, 'pg_constraint', 'oid = ' || oid, 'contype = ''x''', 'contype = ''c'''
        FROM pg_constraint WHERE contypid >= 16384 AND contype = 'c'
        UNION ALL
        SELECT NULL, 'pg_type', 'oid = ' || oid, 'typnotnull = false', 'typnotnull = true'
        FROM pg_type WHERE oid >= 16384 AND typnotnull
""")
# Suspends statistics on expressions, and the expression and partial indexes of the tables in `$2`.
# The planner evaluates the constant parts of a table's valid indexes and of its statistics objects, which may fail.
_EXPRESSIONS = """
    SELECT indrelid, format(statement, false, indexrelid),
        format(statement, indisvalid OR indexrelid IN (SELECT index FROM spare_capture.incomplete_indexes), indexrelid)
    FROM pg_index, concat('UPDATE pg_index SET indisvalid = %L WHERE indexrelid = %s;') statement
    WHERE num_nonnulls(indexprs, indpred) > 0 AND indrelid = ANY ($2::oid[])
    UNION ALL SELECT stxrelid, format(statement, spare_capture.displaced(stxrelid), oid, stxrelid),
        format(statement, stxrelid, oid, stxrelid)
    FROM pg_statistic_ext, concat('UPDATE pg_statistic_ext SET stxrelid = %s WHERE oid = %s;',
        'UPDATE pg_class SET relname = relname WHERE oid = %s;') statement
    WHERE stxrelid = ANY ($1::oid[]) AND stxexprs IS NOT NULL
"""


class Table(NamedTuple):
    """A table that holds rows; a partitioned table is represented by its partitions. Column names are quoted."""

    oid: int
    columns: list[str]
    key: list[str]
    """The columns of the primary key; empty if there is none."""
    key_index: str | None
    is_referenced: bool
    restored_columns: Sequence[str] = ()
    """The order that the columns have once the table is restored from the output of `pg_dump`."""
    generated_columns: Sequence[str] = ()
    lookup: str | None = None
    """A condition that finds the row `t` for the row `given` through a unique index, if there is a suitable one."""
    has_plain_types: bool = False
    computed_indexes: Sequence[int] = ()
    """The indexes whose maintenance may run the service's code."""
    calls_functions: bool = False
    """Whether planning a query on the table, or maintaining its indexes, may evaluate the service's code."""
    suspensions: Mapping[str, str] = {}
    """Each statement that suspends something, with the statement that restores it."""
    domain_suspensions: Mapping[str, str] = {}
    """Those of `suspensions` that are needed to read a row from its text, or to compute its keys."""
    column_numbers: Mapping[str, int] = {}
    """A column keeps its number when it is renamed or gets another type."""
    unusual_types: Mapping[str, str] = {}
    """For each column whose type is not plain, a text that changes if the type is replaced or gets an attribute."""
    printers: Mapping[str, str] = {}
    """For each column whose own text can be inexact, SQL for its text in the row `t`; see `values.sql`."""

    def image(self, columns: Sequence[str]) -> str:
        """Return SQL for the exact text of these columns of the row `t`."""
        return f"ROW({','.join(self.printers.get(column, 't.' + column) for column in columns)})::text"


class SequenceInfo(NamedTuple):
    """The properties of a sequence that affect how its changes are captured."""

    oid: int
    is_unlogged: bool
    cache_size: int


class Catalog(NamedTuple):
    """The service's tables and sequences, in the order of their names."""

    tables: dict[str, Table]
    sequences: dict[str, SequenceInfo]


def read_catalog(query: Query, relations: str = _RELATIONS) -> Catalog:
    """Return the tables and sequences that the query `relations` lists.

    Raises:
        UnsupportedChange: the database has a relation that cannot be replicated.
    """

    def look_up(statement: str, *lists: list[int]) -> list[tuple[Any, ...]]:
        return query(re.sub(r"\$(\d)", lambda found: f"'{{{str(lists[int(found[1]) - 1])[1:-1]}}}'", statement))

    catalog, listed = Catalog({}, {}), sorted(query(relations), key=lambda row: row[1])
    tables = read_tables(look_up, [row[0] for row in listed if row[2] == "r"])
    for oid, name, kind, is_unlogged, cache_size, fires_on_replicas in listed:
        if kind in _UNSUPPORTED_KINDS:
            raise UnsupportedChange(f"{name} is {_UNSUPPORTED_KINDS[kind]}, which cannot be replicated")
        if fires_on_replicas:
            raise UnsupportedChange(f"table {name} has an ALWAYS or REPLICA trigger or rule; it would fire twice")
        if kind == "S":
            catalog.sequences[name] = SequenceInfo(oid, is_unlogged, cache_size)
        else:
            catalog.tables[name] = tables[oid]
    return catalog


class _Column(NamedTuple):
    number: int
    name: str
    is_generated: bool
    has_own_type: bool
    is_plain: bool
    printer: str | None


def read_tables(look_up: LookUp, oids: list[int]) -> dict[int, Table]:
    """Return some tables. `restored_columns` is right only if their parents are among them."""

    def by_table(statement: str, tables: list[int], *more: list[int]) -> dict[int, list[Any]]:
        found: dict[int, list[Any]] = defaultdict(list)
        for row in look_up(statement, tables, *more) if tables else ():
            found[row[0]].append(row[1:])
        return found

    rows, indexes, listed = look_up(_TABLES, oids), by_table(_INDEXES, oids), by_table(_COLUMNS, oids)
    columns = {oid: [_Column(*row) for row in listed[oid]] for oid in oids}
    computed = {oid: [index for index, _, _, is_computed in indexes[oid] if is_computed] for oid in oids}
    with_domains = {oid for oid in oids if computed[oid] or any(column.has_own_type for column in columns[oid])}
    with_expressions = [oid for oid, _, _, has_statistics in rows if has_statistics or computed[oid]]
    versions = by_table(_TYPE_VERSIONS, [oid for oid in oids if not all(column.is_plain for column in columns[oid])])
    ambiguous = list(by_table(_AMBIGUOUS_INDEXES, list(with_domains)))
    lookups, suspensions = by_table(_LOOKUPS, oids, ambiguous), by_table(_SUSPENSIONS, oids, ambiguous)
    callers = by_table(_CALLERS, with_expressions)
    expressions = by_table(_EXPRESSIONS, with_expressions, list(callers))
    of_domains = {row[1]: row[2] for row in look_up(_DOMAIN_SUSPENSIONS)} if with_domains else {}
    inheritance = {oid: ([column.name for column in columns[oid]], parents) for oid, parents, _, _ in rows}
    tables = {}
    for oid, _, is_referenced, _ in rows:
        names, version_of = {column.number: column.name for column in columns[oid]}, dict(versions[oid])
        key_index, key = next(((name, key) for _, name, key, _ in indexes[oid] if key), (None, []))
        domain_suspensions = of_domains if oid in with_domains else {}
        tables[oid] = Table(
            oid=oid,
            columns=list(names.values()),
            restored_columns=_restored_columns(oid, inheritance),
            generated_columns=[column.name for column in columns[oid] if column.is_generated],
            key=[names[number] for number in key],
            key_index=key_index,
            lookup=lookups[oid][0][0],
            is_referenced=is_referenced,
            has_plain_types=not version_of,
            column_numbers={name: number for number, name in names.items()},
            unusual_types={column.name: version_of[column.number] for column in columns[oid] if not column.is_plain},
            printers={column.name: column.printer for column in columns[oid] if column.printer},
            computed_indexes=computed[oid],
            calls_functions=oid in callers or bool(expressions[oid]),
            suspensions={**dict(suspensions[oid] + expressions[oid]), **domain_suspensions},
            domain_suspensions=domain_suspensions,
        )
    return tables


def _restored_columns(oid: int, inheritance: dict[int, tuple[list[str], list[int]]]) -> list[str]:
    """Return the order of a table's columns after a restore.

    `CREATE TABLE ... INHERITS` puts inherited columns first, even if the parent got them after the child's own.
    """
    columns, parents = inheritance.get(oid, ([], []))
    inherited = [column for parent in parents for column in _restored_columns(parent, inheritance)]
    return list(dict.fromkeys(inherited + columns))
