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

from typing import Any, Callable, Dict, List, Mapping, NamedTuple, Optional, Sequence, Tuple

from exec_wrapper.stores.store import UnsupportedChange

Query = Callable[[str], List[Tuple[Any, ...]]]

OF_SERVICE = "n.nspname !~ '^pg_' AND n.nspname NOT IN ('information_schema', 'spare_capture')"
"""The condition on `pg_namespace n` for a schema of the service."""

_UNSUPPORTED_KINDS = {"m": "a materialized view", "f": "a foreign table"}
_RELATIONS = """
    SELECT c.oid, c.oid::regclass::text, c.relkind, c.relpersistence = 'u',
        (SELECT seqcache FROM pg_sequence WHERE seqrelid = c.oid),
        EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgenabled IN ('A', 'R'))
            OR EXISTS (SELECT FROM pg_rewrite WHERE ev_class = c.oid AND ev_enabled IN ('A', 'R'))
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relkind IN ('r', 'S', 'm', 'f') AND {of_service}
""".format(of_service=OF_SERVICE)
_PLAIN_TYPES = "{bool,int2,int4,int8,float4,float8,numeric,text,varchar,bpchar,bytea,date,time,uuid,inet,cidr}"
"""The server reads back every value of these types from the text that it prints, as it does for enums and timestamps.

That is not true of JSON, which can be nested too deeply, of `timetz`, which can have too large an offset, or of a
timestamp with a precision, which can be rounded beyond the last valid one.
"""
_TABLES = """
    SELECT c.oid,
        ARRAY(SELECT quote_ident(attname) FROM pg_attribute
              WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum),
        ARRAY(SELECT quote_ident(attname) FROM pg_attribute WHERE attrelid = c.oid AND attgenerated <> ''),
        ARRAY(SELECT inhparent FROM pg_inherits WHERE inhrelid = c.oid AND NOT c.relispartition ORDER BY inhseqno),
        ARRAY(SELECT quote_ident(attname) FROM unnest(i.indkey) WITH ORDINALITY k (number, position)
              JOIN pg_attribute ON attrelid = c.oid AND attnum = number WHERE position <= i.indnkeyatts
              ORDER BY position),
        (SELECT quote_ident(relname) FROM pg_class WHERE oid = i.indexrelid),
        EXISTS (SELECT FROM pg_constraint WHERE confrelid = c.oid),
        (SELECT json_object_agg(quote_ident(attname), attnum) FROM pg_attribute
         WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped),
        (
            SELECT json_object_agg(quote_ident(attname), concat_ws(' ', atttypid, atttypmod, (
                WITH RECURSIVE parts (type) AS (
                    SELECT t.oid UNION SELECT unnest(ARRAY[p.typelem, p.typbasetype]
                        || ARRAY(SELECT a.atttypid FROM pg_attribute a WHERE a.attrelid = p.typrelid)
                        || ARRAY(SELECT rngsubtype FROM pg_range WHERE type IN (rngtypid, rngmultitypid)))
                    FROM parts JOIN pg_type p ON p.oid = type
                ) SELECT sum((SELECT relnatts FROM pg_class WHERE reltype = type)) FROM parts WHERE type >= 16384
            )))
            FROM pg_attribute JOIN pg_type t ON t.oid = atttypid WHERE attrelid = c.oid AND attnum > 0
            AND typtype <> 'e' AND NOT (t.oid = ANY ('{{timestamp,timestamptz}}'::regtype[]) AND atttypmod IN (-1, 6))
            AND (CASE typcategory WHEN 'A' THEN typelem ELSE t.oid END) <> ALL ('{plain}'::regtype[])
        ),
        EXISTS (
            SELECT FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
            WHERE attrelid = c.oid AND t.oid >= 16384 AND typtype <> 'e'
        ),
        ARRAY(SELECT indexrelid FROM pg_index JOIN pg_class x ON x.oid = indexrelid JOIN pg_am a ON a.oid = x.relam
              WHERE indrelid = c.oid AND (num_nonnulls(indexprs, indpred) > 0 OR amname = 'gist'))
    FROM pg_class c LEFT JOIN pg_index i ON i.indrelid = c.oid AND i.indisprimary
    WHERE c.relkind IN ('r', 'm') AND c.oid >= 16384
""".format(plain=_PLAIN_TYPES)
CONTAINING_TYPES = """
    WITH RECURSIVE parts (whole, part) AS MATERIALIZED (
        SELECT oid, unnest(ARRAY[typelem, typbasetype]) FROM pg_type WHERE typelem <> 0 OR typbasetype <> 0
        UNION ALL SELECT reltype, atttypid FROM pg_attribute JOIN pg_class ON oid = attrelid
        WHERE attnum > 0 AND reltype <> 0
        UNION ALL SELECT unnest(ARRAY[rngtypid, rngmultitypid]), rngsubtype FROM pg_range
    ), containing (type) AS ({} UNION SELECT whole FROM containing JOIN parts ON part = type) TABLE containing
"""
"""The types that a query selects, and those that have one of them at any depth."""
# Dropping an attribute can make keys equal, and release 0.3.0 has accepted that.
_AMBIGUOUS_INDEXES = "SELECT attrelid FROM pg_attribute WHERE attrelid >= 16384 AND atttypid IN (%s)" % (
    CONTAINING_TYPES.format(
        "SELECT reltype FROM pg_class JOIN pg_attribute ON attrelid = oid WHERE attrelid >= 16384 AND attisdropped"
    )
)
_PRINTERS = """
    SELECT attrelid, quote_ident(attname), printer FROM (
        SELECT attrelid, attname, spare_capture.printer(atttypid, 't.' || quote_ident(attname))
        FROM pg_attribute JOIN pg_class ON oid = attrelid
        WHERE attrelid >= 16384 AND relkind IN ('r', 'm') AND attnum > 0 AND NOT attisdropped OFFSET 0
    ) columns WHERE printer IS NOT NULL
"""
CONVERTED_TYPES = """
    SELECT castsource FROM pg_cast WHERE castcontext = 'i' AND castsource >= 16384 AND castsource <> opcintype
"""
"""The types for which a query cannot name the operator of a class. With an implicit cast to text, `=` on an enum is
ambiguous."""
# The operator is the one of the index, which need not be in the search path. A domain over an enum has no operators,
# so both sides are cast to the base type. The text of a `tsquery` omits parentheses by which its operators compare.
_LOOKUPS = """
    WITH RECURSIVE bases (domain, base) AS (
        SELECT oid, typbasetype FROM pg_type WHERE typtype = 'd'
        UNION ALL SELECT domain, typbasetype FROM bases JOIN pg_type ON oid = base AND typtype = 'd'
    )
    SELECT DISTINCT ON (indrelid) indrelid, string_agg(format(
        't.%1$I::%2$s OPERATOR(%3$s.%4$s) given.%1$I::%2$s',
        attname, format_type(coalesce(base, atttypid), -1), oprnamespace::regnamespace, oprname
    ), ' AND ')
    FROM pg_index CROSS JOIN generate_series(0, indnkeyatts - 1) position
    JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[position]
    JOIN pg_opclass c ON c.oid = indclass[position]
    JOIN pg_amop ON (amopfamily, amoplefttype, amoprighttype, amopstrategy) = (opcfamily, opcintype, opcintype, 3)
    JOIN pg_operator o ON o.oid = amopopr
    LEFT JOIN (bases JOIN pg_type b ON b.oid = base AND b.typtype <> 'd') ON domain = atttypid
    WHERE indrelid >= 16384 AND indisunique AND indisvalid AND num_nonnulls(indexprs, indpred) = 0
        AND indexrelid <> ALL ({ambiguous})
    GROUP BY indrelid, indexrelid, indisprimary
    HAVING bool_and(attnotnull AND opcdefault AND attcollation = indcollation[position] AND opcname <> 'tsquery_ops')
        AND NOT bool_or(coalesce(base, atttypid) IN ({converted}))
    ORDER BY indrelid, indisprimary DESC, indexrelid
"""
# Each row has a table (or NULL for a domain), a statement that suspends something, and one that restores it. An update
# of a row in pg_class or pg_index also makes the server forget the expressions that it has cached for the relation.
_SUSPENSIONS = """
    WITH changes (relation, catalog, row, suspended, restored) AS (
        SELECT oid, 'pg_class', 'oid = ' || oid, 'relchecks = 0, relispartition = false',
            format('relchecks = %s, relispartition = %L', relchecks, relispartition)
        FROM pg_class WHERE relkind = 'r' AND (relchecks > 0 OR relispartition OR EXISTS (TABLE pg_publication))
        UNION ALL
        SELECT attrelid, 'pg_attribute', format('attrelid = %s AND attnum = %s', attrelid, attnum),
            'attgenerated = ''''', format('attgenerated = %L', attgenerated)
        FROM pg_attribute WHERE attgenerated <> ''
        UNION ALL
        SELECT indrelid, 'pg_index', 'indexrelid = ' || indexrelid, 'indisunique = false, indisexclusion = false',
            format('indisunique = %L, indisexclusion = %L', indisunique, indisexclusion)
        FROM pg_index WHERE num_nonnulls(indexprs, indpred) > 0 OR indisexclusion OR indexrelid = ANY ({ambiguous})
            OR (SELECT oid FROM pg_opclass WHERE opcname = 'tsquery_ops' AND opckeytype = 0) = ANY (indclass)
        UNION ALL
        SELECT c.oid, 'pg_publication', 'oid = ' || p.oid, 'pubdelete = false', 'pubdelete = true'
        FROM pg_publication p, pg_class c WHERE pubdelete AND relkind = 'r'
        UNION ALL
        SELECT NULL, 'pg_constraint', 'oid = ' || oid, 'contype = ''x''', 'contype = ''c'''
        FROM pg_constraint WHERE contypid >= 16384 AND contype = 'c'
        UNION ALL
        SELECT NULL, 'pg_type', 'oid = ' || oid, 'typnotnull = false', 'typnotnull = true'
        FROM pg_type WHERE oid >= 16384 AND typnotnull
    )
    SELECT relation, format('UPDATE %s SET %s WHERE %s;', catalog, suspended, row),
        format('UPDATE %s SET %s WHERE %s;', catalog, restored, row)
    FROM changes
"""
# The planner evaluates the constant parts of a table's valid indexes and of its statistics objects, which may fail.
_EXPRESSIONS = """
    SELECT indrelid, format(statement, false, indexrelid),
        format(statement, indisvalid OR indexrelid IN (SELECT index FROM spare_capture.incomplete_indexes), indexrelid)
    FROM pg_index, concat('UPDATE pg_index SET indisvalid = %L WHERE indexrelid = %s;') statement
    WHERE num_nonnulls(indexprs, indpred) > 0 AND indrelid IN (SELECT relation FROM spare_capture.index_functions)
    UNION ALL SELECT stxrelid, format(statement, spare_capture.displaced(stxrelid), oid, stxrelid),
        format(statement, stxrelid, oid, stxrelid)
    FROM pg_statistic_ext, concat('UPDATE pg_statistic_ext SET stxrelid = %s WHERE oid = %s;',
        'UPDATE pg_class SET relname = relname WHERE oid = %s;') statement WHERE stxexprs IS NOT NULL
"""


class Table(NamedTuple):
    """A table that holds rows; a partitioned table is represented by its partitions. Column names are quoted."""

    oid: int
    columns: List[str]
    key: List[str]
    """The columns of the primary key; empty if there is none."""
    key_index: Optional[str]
    is_referenced: bool
    restored_columns: Sequence[str] = ()
    """The order that the columns have once the table is restored from the output of `pg_dump`."""
    generated_columns: Sequence[str] = ()
    lookup: Optional[str] = None
    """A condition that finds the row `t` for the row `given` through a unique index, if there is a suitable one."""
    has_plain_types: bool = False
    computed_indexes: Sequence[int] = ()
    """The indexes whose maintenance may run the service's code."""
    calls_functions: bool = False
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
        return "ROW(%s)::text" % ",".join(self.printers.get(column, "t." + column) for column in columns)


class SequenceInfo(NamedTuple):
    """The properties of a sequence that affect how its changes are captured."""

    oid: int
    is_unlogged: bool
    cache_size: int


class Catalog(NamedTuple):
    """The service's tables and sequences, in the order of their names."""

    tables: Dict[str, Table]
    sequences: Dict[str, SequenceInfo]


def read_catalog(query: Query, relations: str = _RELATIONS) -> Catalog:
    """Return the tables and sequences that the query `relations` lists.

    Raises:
        UnsupportedChange: the database has a relation that cannot be replicated.
    """
    catalog = Catalog({}, {})
    tables = _read_tables(query)
    for oid, name, kind, is_unlogged, cache_size, fires_on_replicas in sorted(query(relations), key=lambda r: r[1]):
        if kind in _UNSUPPORTED_KINDS:
            raise UnsupportedChange("%s is %s, which cannot be replicated" % (name, _UNSUPPORTED_KINDS[kind]))
        if fires_on_replicas:
            raise UnsupportedChange("table %s has an ALWAYS or REPLICA trigger or rule; it would fire twice" % name)
        if kind == "S":
            catalog.sequences[name] = SequenceInfo(oid, is_unlogged, cache_size)
        else:
            catalog.tables[name] = tables[oid]
    return catalog


def _read_tables(query: Query) -> Dict[int, Table]:
    ambiguous = "ARRAY%s::oid[]" % [oid for (oid,) in query(_AMBIGUOUS_INDEXES)]
    lookups = {row[0]: row[1] for row in query(_LOOKUPS.format(ambiguous=ambiguous, converted=CONVERTED_TYPES))}
    suspensions: Dict[Optional[int], Dict[str, str]] = {None: {}}
    expressions = query(_EXPRESSIONS)
    for oid, suspend, restore in query(_SUSPENSIONS.format(ambiguous=ambiguous)) + expressions:
        suspensions.setdefault(oid, {})[suspend] = restore
    callers = {row[0] for row in query("TABLE spare_capture.index_functions") + expressions}
    printers: Dict[int, Dict[str, str]] = {}
    for oid, column, printer in query(_PRINTERS):
        printers.setdefault(oid, {})[column] = printer
    rows = query(_TABLES)
    inheritance = {oid: (columns, parents) for oid, columns, _, parents, *_ in rows}
    return {
        oid: Table(
            oid=oid,
            columns=columns,
            restored_columns=_restored_columns(oid, inheritance),
            generated_columns=generated,
            key=key,
            key_index=key_index,
            lookup=lookups.get(oid),
            is_referenced=is_referenced,
            has_plain_types=not unusual,
            column_numbers=numbers or {},
            unusual_types=unusual or {},
            printers=printers.get(oid, {}),
            computed_indexes=indexes,
            calls_functions=oid in callers,
            suspensions={**suspensions.get(oid, {}), **(suspensions[None] if indexes or has_own_types else {})},
            domain_suspensions=suspensions[None] if indexes or has_own_types else {},
        )
        for oid, columns, generated, _, key, key_index, is_referenced, numbers, unusual, has_own_types, indexes in rows
    }


def _restored_columns(oid: int, inheritance: Dict[int, Tuple[List[str], List[int]]]) -> List[str]:
    """`CREATE TABLE ... INHERITS` puts inherited columns first, even if the parent got them after the child's own."""
    columns, parents = inheritance[oid]
    inherited = [column for parent in parents for column in _restored_columns(parent, inheritance)]
    return list(dict.fromkeys(inherited + columns))
