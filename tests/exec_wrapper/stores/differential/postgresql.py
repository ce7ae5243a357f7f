"""Generates PostgreSQL schemas and requests that are hard to replicate.

The schemas are full of code that accepts a row in the service's session and rejects it anywhere else: it needs the
service's search path or settings, reads other tables, or is redefined later.

The database alone stores its rows in another order than a store does, and keeps index entries that a store computes
again. A statement's result must depend on neither. So no index or query uses a function that changes its
result, only single rows draw from sequences, and a statement on several rows reports every error with the same code.
"""

import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any, ClassVar

import psycopg2

from tests.exec_wrapper.stores.differential.comparison import Request
from tests.exec_wrapper.stores.sql_subjects import SqlSubject

_TEXTS = (
    "''",
    "' '",
    "'NULL'",
    "'a'",
    "'A'",
    "'ü€😀'",
    "'100%s %(x)s'",
    r"""E'a"b,(c)\\ ''{d}'''""",
    r"E'\n\\.\nGRANT x TO y;\n'",
    "repeat('long ', 900)",
)
_VALUES = {
    "int": ("0", "1", "-2147483648", "7"),
    "numeric": ("1.0", "1.00", "'NaN'", "1e-30", "'-Infinity'"),
    "float8": ("1.0 / 3", "'-0'", "0", "'NaN'", "1e308", "5e-324"),
    "real": ("1.2345678", "'Infinity'"),
    "text": _TEXTS,
    "varchar(5)": _TEXTS[:6],
    "char(3)": _TEXTS[:2] + _TEXTS[3:6],
    "bytea": (r"'\x00ff5c27'", "''"),
    "date": ("'infinity'", "'0044-03-15 BC'", "'01/02/2003'"),
    "timestamptz": ("'2024-03-31 02:30'", "'1883-01-01 00:00:00.000001'", "'-infinity'"),
    "timestamp(0)": ("'2024-12-31 23:59:59.9'", "'infinity'"),
    "timetz": ("'24:00+15:59'", "'12:00:00.5-03'"),
    "interval": ("'-1 month 2 days -3 seconds'", "'24 hours'", "'1 day'", "'-1 2:03:04'"),
    "json": ("""'{"a":  1, "a": 2}'""", "'null'"),
    "jsonb": ("""'{"a": [1.50, null]}'""", "'\"\"'"),
    "int[]": ("'{}'", "'{{1,NULL},{3,4}}'", "'[-1:0]={1,2}'"),
    "text[]": ("ARRAY['NULL', NULL, '', ' a,b']", "'{}'"),
    "point": ("point(1.0 / 3, 2)",),
    "money": ("12.34", "-1000"),
    "varbit": ("B'101'", "B''"),
    "xml": ("XMLPARSE(CONTENT 'a<b/>')", "XMLPARSE(DOCUMENT '<!DOCTYPE a><a/>')"),
    "tsvector": ("to_tsvector('english', 'the cats'' hats')",),
    "tstzrange": ("'empty'", "'[2024-01-01,)'"),
    "regclass": ("'audit'", "'more.limits'", "'pg_class'"),
    "mood": ("'sad'", "'glad'", "'so, so'"),
    "temper": ("'sad'", "'glad'", "'so, so'"),
    "picky": ("1", "2", "3", "4", "5"),
    "picky[]": ("'{1,2}'", "'{3,NULL}'", "'{4,5}'"),
    "pair": ("ROW(1, 'a')", "ROW(NULL, NULL)", "ROW(4, '(\"')"),
    "span": ("span(1, 2)", "span(3, 9)", "'empty'"),
}
_EXTENSION_VALUES = {
    "citext": ("'a'", "'A'", "'ü'", "'Ü'", "'b'", "'c'"),
    "hstore": ("'a=>1'", "'a=>NULL'", "''", """'"b c"=>"d,e"'""", "'x=>y, a=>1'"),
    "ltree": ("'a'", "'a.b'", "'a.b.c'", "''"),
}
_KEY_TYPES = ("text", "numeric", "float8", "interval", "temper", "picky", "pair", "int[]")
_SESSION_SETTINGS = {
    "TimeZone": ("'UTC'", "'Asia/Kathmandu'", "'Europe/Berlin'"),
    "DateStyle": ("'ISO, MDY'", "'SQL, DMY'", "'German'"),
    "IntervalStyle": ("postgres", "sql_standard", "iso_8601"),
    "extra_float_digits": ("1", "-5"),
    "bytea_output": ("hex", "escape"),
    "default_toast_compression": ("pglz", "lz4"),
    "xmloption": ("content", "document"),
    "quote_all_identifiers": ("off", "on"),
    "enable_seqscan": ("on", "off"),
    "array_nulls": ("on",),
    "default_transaction_read_only": ("off",),
}
_DATABASE_SETTINGS = (
    "TimeZone = 'America/Caracas'",
    "IntervalStyle = sql_standard",
    "search_path = 'No such, \"schema', public",
    "search_path = ''",
    "bytea_output = escape",
    "xmloption = document",
    "quote_all_identifiers = on",
    "array_nulls = off",
    "default_transaction_read_only = on",
)
_AS_SERVICE = "SET search_path = public, more; SET app.writer = 'service'"
_FUNCTION = "CREATE OR REPLACE FUNCTION {} LANGUAGE {} AS $body$ {} $body$"
_FOUNDATION = (
    "CREATE SCHEMA more",
    "CREATE TABLE more.limits (highest int); INSERT INTO more.limits VALUES (20)",
    "CREATE TABLE audit (what text, n int)",
    "CREATE SEQUENCE cached CACHE 5; CREATE UNLOGGED SEQUENCE fleeting; CREATE SEQUENCE round MAXVALUE 3 CYCLE",
    _FUNCTION.format("more.same(x int) RETURNS int", "sql IMMUTABLE", "SELECT x"),
    _FUNCTION.format("honest(x int) RETURNS int", "sql IMMUTABLE", "SELECT same(honest.x) * 2"),
    _FUNCTION.format("total(OUT sum int, VARIADIC x int[])", "plpgsql IMMUTABLE", "BEGIN sum := same(x[1]); END"),
    _FUNCTION.format(
        "touchy(x int) RETURNS int",
        "plpgsql IMMUTABLE",
        "BEGIN ASSERT current_setting('app.writer') = 'service'; RETURN coalesce(x, 0); END",
    ),
    _FUNCTION.format("verdict(x int) RETURNS bool", "plpgsql", "BEGIN RETURN true; END"),
    _FUNCTION.format("bucket(x int) RETURNS int", "sql IMMUTABLE", "SELECT x"),
    _FUNCTION.format("highest() RETURNS int", "sql STABLE", "SELECT max(highest) FROM limits"),
    _FUNCTION.format("local(x int) RETURNS text", "sql IMMUTABLE", "SELECT to_timestamp(x)::text"),
    _FUNCTION.format("distance(a int, b int) RETURNS float8", "sql IMMUTABLE", "SELECT same(a) - b"),
    _FUNCTION.format(
        "note() RETURNS trigger",
        "plpgsql",
        "BEGIN INSERT INTO audit VALUES (TG_OP, coalesce(NEW.n, OLD.n)); RETURN NULL; END",
    ),
    _FUNCTION.format(
        "refill() RETURNS trigger", "plpgsql", "BEGIN INSERT INTO audit VALUES (TG_WHEN); RETURN NULL; END"
    ),
    "CREATE OPERATOR ### (RIGHTARG = int, FUNCTION = honest)",
    "CREATE TYPE mood AS ENUM ('sad', 'glad', 'so, so'); CREATE DOMAIN temper AS mood",
    "CREATE DOMAIN picky AS int CHECK (verdict(VALUE)) CHECK (touchy(VALUE) <= highest())",
    "CREATE TYPE pair AS (a picky, b text); CREATE TYPE span AS RANGE (SUBTYPE = int, SUBTYPE_DIFF = distance)",
)
_NAMES = ("t{}", "more.t{}", '"Odd; %s ""{}"', "given{}", '"line\nbreak {}"')
# In these, {t} is a table and {i} is a new number.
_TABLE_FEATURES = (
    "ALTER TABLE {t} ADD CHECK (touchy(n) < 11)",
    "ALTER TABLE {t} ADD CHECK (verdict(n))",
    "ALTER TABLE {t} ADD CHECK (n <= highest())",
    "ALTER TABLE {t} ADD CHECK (n % 5 <> {i} % 5) NOT VALID",
    "ALTER TABLE {t} ADD CHECK (current_user <> 'root' AND n::text::varchar NOT IN ('12', '13'))",
    "ALTER TABLE {t} ADD g{i} text GENERATED ALWAYS AS (local(n)) STORED",
    "ALTER TABLE {t} ADD g{i} int GENERATED ALWAYS AS (touchy(n) + bucket(n) + honest(n)) STORED",
    "ALTER TABLE {t} ADD d{i} int DEFAULT touchy({i})",
    "CREATE INDEX i{i} ON {t} (honest(n))",
    "CREATE INDEX i{i} ON {t} ((### n), total(n, 1))",
    "CREATE INDEX i{i} ON {t} (n, same(n), total(n))",
    "CREATE INDEX i{i} ON {t} ((n + same(1)), (n::picky IS NULL)) WHERE n < 0",
    "CREATE INDEX i{i} ON {t} ((1 / coalesce(same(n) + 1, 0))) WHERE n * 1 = 10",
    "CREATE UNIQUE INDEX i{i} ON {t} (honest(n)) WHERE total(n) > 8",
    "ALTER TABLE {t} ADD EXCLUDE USING gist (int4range(honest(n), honest(n) + 3) WITH &&) WHERE (n > 8)",
    "CREATE STATISTICS s{i} ON (honest(n)) FROM {t}",
    "ALTER TABLE {t} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; CREATE POLICY p{i} ON {t} USING (n <> 3)",
    "CREATE TRIGGER note{i} AFTER INSERT OR UPDATE OR DELETE ON {t} FOR EACH ROW EXECUTE FUNCTION note()",
    "CREATE TRIGGER z{i} BEFORE TRUNCATE ON {t} EXECUTE FUNCTION refill()",
    "CREATE TRIGGER z{i} BEFORE TRUNCATE ON audit EXECUTE FUNCTION refill()",
    "CREATE TRIGGER a{i} AFTER TRUNCATE ON audit EXECUTE FUNCTION refill()",
    "CREATE RULE r{i} AS ON DELETE TO {t} DO ALSO INSERT INTO audit VALUES ('rule', OLD.n)",
    "CREATE FUNCTION c{i}({t}) RETURNS text RETURN 'cast'; CREATE CAST ({t} AS text) WITH FUNCTION c{i}",
    "CREATE VIEW v{i} AS SELECT n, 'x' AS x FROM {t} WHERE n BETWEEN 1 AND 5 AND n > 0 UNION SELECT 1, NULL",
    "COMMENT ON TABLE {t} IS E'\\nALTER TABLE a CLUSTER ON b;\\n\\n-- Dumped by x version {i}\\n\\\\restrict a\\n'",
)
_SCHEMA_CHANGES = (
    _FUNCTION.format("verdict(x int) RETURNS bool", "plpgsql", "BEGIN RETURN same(x) % 4 <> {i} % 4; END"),
    _FUNCTION.format("bucket(x int) RETURNS int", "sql VOLATILE", "SELECT same(x) / {i}"),
    "ALTER DOMAIN picky ADD CHECK (VALUE <> {i} % 5) NOT VALID",
    "ALTER TYPE mood ADD VALUE 'm{i}' BEFORE 'glad'",
    "ALTER TYPE pair RENAME ATTRIBUTE b TO b{i}",
    "ALTER TABLE {t} DISABLE TRIGGER USER",
    "ALTER TABLE {t} SET UNLOGGED",
    "ALTER TABLE {t} ALTER n DROP NOT NULL",
    "ALTER SEQUENCE cached CACHE {i} INCREMENT 2",
    "DO $$ BEGIN EXECUTE 'EXPLAIN ANALYZE CREATE TABLE e{i} AS SELECT n FROM audit'; END $$",
    "CREATE TABLE e{i} (LIKE {t} INCLUDING ALL)",
    "CREATE PUBLICATION p{i} FOR TABLE {t}",
    "COMMENT ON DATABASE site IS 'it''s $$ 100% \\ {i}'",
    "ALTER DATABASE site CONNECTION LIMIT 2{i}",
    "ALTER DATABASE site RESET ALL",
)
_REFUSED = (
    Request(["CREATE TABLE failing AS SELECT 1 n; CREATE INDEX ON failing (touchy(n))"], ["fails on other replicas"]),
    Request(["CREATE MATERIALIZED VIEW frozen AS SELECT 1"], ["materialized view"]),
    Request(["CREATE TABLE hashed (m mood) PARTITION BY HASH (m)"], ["hash of an enum"]),
    Request(["CREATE TABLE names AS SELECT 'abs(int)'::regprocedure::regproc"], ["cannot be restored"]),
)
# A store makes every request start without reserved values, as on a new connection.
_FORGET_CACHED = "DO $$ BEGIN IF to_regnamespace('spare_capture') IS NULL THEN DISCARD SEQUENCES; END IF; END $$"
_OWN = "(SELECT oid FROM pg_namespace WHERE nspname IN ('public', 'more'))"
_CONTENT_QUERY = f"""
    SELECT string_agg(format('SELECT %L, ROW(%s)::text FROM ONLY %s', oid::regclass, (
        SELECT string_agg(quote_ident(attname), ',' ORDER BY attname) FROM pg_attribute
        WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND (relkind = 'r' OR attname <> 'log_cnt')
    ), oid::regclass), ' UNION ALL ') FROM pg_class c WHERE relkind IN ('r', 'S') AND relnamespace IN {_OWN}
"""
_DEFINITIONS = f"""
    WITH own AS (SELECT * FROM pg_class WHERE relnamespace IN {_OWN})
    SELECT 'relations', ROW(relname, relkind, relpersistence, relchecks, relispartition, relforcerowsecurity,
        obj_description(oid, 'pg_class'))::text FROM own
    UNION ALL SELECT 'columns', ROW(relname, attname, atttypid::regtype, attnotnull, attgenerated, atthasdef)::text
        FROM own JOIN pg_attribute ON attrelid = oid WHERE attnum > 0 AND NOT attisdropped AND relkind IN ('r', 'p')
    UNION ALL SELECT 'indexes', ROW(relname, indisunique, indisexclusion, indisvalid, indislive)::text
        FROM own JOIN pg_index ON indexrelid = oid
    UNION ALL SELECT 'triggers', ROW(relname, tgname, tgenabled)::text
        FROM own JOIN pg_trigger ON tgrelid = own.oid WHERE NOT tgisinternal AND tgname !~ '^spare_capture'
    UNION ALL SELECT 'sequences', ROW(seqrelid::regclass, seqcache, seqincrement)::text FROM pg_sequence
    UNION ALL SELECT 'constraints', ROW(conrelid::regclass, contypid::regtype, contype, convalidated)::text
        FROM pg_constraint WHERE connamespace IN {_OWN}
    UNION ALL SELECT 'functions', ROW(proname, prosrc, provolatile, prosecdef, proconfig)::text
        FROM pg_proc WHERE pronamespace IN {_OWN} AND prolang > 13
    UNION ALL SELECT 'labels', ARRAY(SELECT enumlabel FROM pg_enum ORDER BY enumsortorder)::text
    UNION ALL SELECT 'publications', ROW(pubname, pubdelete)::text FROM pg_publication
    UNION ALL SELECT 'settings', ROW(setdatabase = 0, setrole::regrole, setconfig)::text
        FROM pg_db_role_setting WHERE setrole <> 'root'::regrole
    UNION ALL SELECT 'database', ROW(datconnlimit, shobj_description(oid, 'pg_database'))::text
        FROM pg_database WHERE datname = 'site'
"""


@dataclass
class _Table:
    """What the generator believes about a table. A schema change that failed makes some later statements fail."""

    name: str
    key_values: tuple[str, ...]
    """The values of the column `id`; empty if it takes its default."""
    has_int_key: bool = False
    is_deferred: bool = False
    """`ON CONFLICT` fails on a deferred key, unless an index with a lower OID has a conflict."""
    columns: dict[str, tuple[str, ...]] = field(default_factory=dict)


class PostgreSqlWorkload:
    """See `Workload`. Every table has the columns `id` and `n`, by which statements select rows."""

    SETTINGS: ClassVar[Mapping[str, str]] = {}

    def __init__(self, source: random.Random) -> None:
        self._source = source
        self._extension = source.choice([*_EXTENSION_VALUES, None])
        self._values = dict(_VALUES)
        if self._extension:
            self._values[self._extension] = _EXTENSION_VALUES[self._extension]
        self._tables: list[_Table] = []
        self._number = 0
        self._observers: dict[SqlSubject, Any] = {}

    def requests(self) -> Iterator[Request]:
        source = self._source
        schema = [f"CREATE EXTENSION {self._extension}"] if self._extension else []
        schema += [*_FOUNDATION, *(statement for _ in range(source.randint(2, 4)) for statement in self._new_table())]
        yield self._request(schema)
        while True:
            chance = source.random()
            if chance < 0.002:
                refused = source.choice(_REFUSED)
                yield self._request([self._insert(), *refused.statements])._replace(refusals=refused.refusals)
            elif chance < 0.022:
                changes = [statement for _ in range(source.randint(1, 5)) for statement in self._schema_change()]
                yield self._request([*self._writes(), *changes, *self._writes()])
            else:
                yield self._request([statement for _ in range(source.randint(1, 8)) for statement in self._writes()])

    def clear(self, subject: SqlSubject) -> None:
        with closing(
            psycopg2.connect(host=subject.options["socket_directory"], dbname="template1", user="root")
        ) as admin:
            admin.autocommit = True
            for statement in (
                "DROP DATABASE site WITH (FORCE)",
                'CREATE DATABASE site OWNER "www-data" TEMPLATE template0 STRATEGY file_copy',
                "COMMENT ON DATABASE site IS 'default administrative connection database'",
                'ALTER ROLE "www-data" RESET ALL',
            ):
                admin.cursor().execute(statement)
        self.observe(subject)  # Connects before the service can change the settings of the database.

    def observe(self, subject: SqlSubject) -> Mapping[str, Any]:
        if subject not in self._observers:
            self._observers[subject] = subject.connect("root")
            self._observers[subject].cursor().execute(f"{_AS_SERVICE}; PREPARE definitions AS {_DEFINITIONS}")
        content: dict[str, list[str]] = {}
        with self._observers[subject].cursor() as cursor:
            cursor.execute(_CONTENT_QUERY)
            for query in filter(None, (cursor.fetchone()[0], "EXECUTE definitions")):
                cursor.execute(query)
                for name, row in sorted(cursor):
                    content.setdefault(name, []).append(row)
        return content

    def _request(self, statements: list[str]) -> Request:
        settings = (f"SET {name} = {self._source.choice(values)}" for name, values in _SESSION_SETTINGS.items())
        return Request(["; ".join([*settings, _AS_SERVICE, _FORGET_CACHED]), *statements])

    # ── definitions ──

    def _new_number(self) -> int:
        self._number += 1
        return self._number

    def _fill_in(self, template: str, table: _Table) -> str:
        return template.format(t=table.name, i=self._new_number())

    def _new_column(self, table: _Table) -> str:
        name, kind = f"c{self._new_number()}", self._source.choice(list(self._values))
        table.columns[name] = self._values[kind]
        return f"{name} {kind}"

    def _new_table(self) -> list[str]:
        source, number = self._source, self._new_number()
        table = _Table(source.choice(_NAMES).format(number), tuple(map(str, range(30))))
        partitioning = source.choice([None] * 6 + ["RANGE (n)", "HASH (n)", "RANGE (touchy(n))", "LIST (honest(n))"])
        columns = ["id int" if partitioning else self._key(table), source.choice(["n int", "n int NOT NULL"])]
        columns += [self._new_column(table) for _ in range(source.randint(0, 4))]
        parents = [other.name for other in self._tables if other.has_int_key]
        if parents and source.random() < 0.6:
            action = source.choice(["CASCADE", "SET NULL"])
            columns.append(f"parent int REFERENCES {source.choice(parents)} ON DELETE {action} ON UPDATE CASCADE")
            table.columns["parent"] = ("NULL", "NULL", f"(SELECT min(id) FROM {parents[0]})")
        statements = [f"CREATE TABLE {table.name} ({', '.join(columns)})"]
        self._tables.append(table)
        if partitioning:
            statements[0] += f" PARTITION BY {partitioning}"
            bounds = {
                "R": ("FOR VALUES FROM (0) TO (6)", "DEFAULT"),
                "L": ("FOR VALUES IN (2, 4, 6, NULL)", "DEFAULT"),
                "H": [f"FOR VALUES WITH (MODULUS 2, REMAINDER {remainder})" for remainder in (0, 1)],
            }[partitioning[0]]
            statements += [f"CREATE TABLE p{self._new_number()} PARTITION OF {table.name} {bound}" for bound in bounds]
        elif source.random() < 0.25:
            child = _Table(f"child{number}", table.key_values or ("1", "2"), columns=dict(table.columns))
            statements.append(f"CREATE TABLE {child.name} ({self._new_column(child)}) INHERITS ({table.name})")
            self._tables.append(child)
        statements += [
            f"CREATE INDEX ON {table.name} USING gist ({name}) WHERE n * 1 > 8"
            for name, values in table.columns.items()
            if values is _VALUES["span"]
        ]
        return statements + [self._fill_in(feature, table) for feature in source.sample(_TABLE_FEATURES, 3)]

    def _key(self, table: _Table) -> str:
        source = self._source
        kind = source.choice(["none", "none", "int", "default", "typed", "typed", "unique", "deferred"])
        if kind == "typed":
            name = source.choice([*_KEY_TYPES, *[self._extension or "text"] * 4])
            table.key_values = self._values[name]
            return f"id {name} PRIMARY KEY"
        table.has_int_key, table.is_deferred = kind in ("int", "default"), kind == "deferred"
        if kind == "default":
            table.key_values = ()
            default = source.choice(["serial", "int GENERATED BY DEFAULT AS IDENTITY (CACHE 3)"])
            return f"id {default} PRIMARY KEY"
        if kind == "none":
            table.key_values = ("1", "2", "NULL")
        constraints = {"int": "PRIMARY KEY", "unique": "UNIQUE NOT NULL", "deferred": "PRIMARY KEY INITIALLY DEFERRED"}
        return "id int " + constraints.get(kind, "")

    def _schema_change(self) -> list[str]:
        source, table = self._source, self._source.choice(self._tables)
        kind = source.randrange(10)
        if kind == 0:
            return self._new_table()
        if kind == 1:
            return [f"ALTER TABLE {table.name} ADD {self._new_column(table)}"]
        if kind == 2 and table.columns:
            name = source.choice(list(table.columns))
            for other in self._tables:
                other.columns.pop(name, None)
            return [f"ALTER TABLE {table.name} DROP {name} CASCADE"]
        if kind == 3:
            target = source.choice(["DATABASE site", "ROLE CURRENT_USER", "ROLE CURRENT_USER IN DATABASE site"])
            return [f"SET quote_all_identifiers = off; ALTER {target} SET {source.choice(_DATABASE_SETTINGS)}"]
        return [_with_one_error(self._fill_in(source.choice(_TABLE_FEATURES if kind < 6 else _SCHEMA_CHANGES), table))]

    # ── rows ──

    def _writes(self) -> list[str]:
        source = self._source
        kinds: list[Callable[[], str]] = [self._insert, self._update, self._delete, self._read, self._other]
        statements = [kind() for kind in source.choices(kinds, [8, 4, 2, 2, 2], k=source.randint(1, 6))]
        shape = source.randrange(10)
        if shape == 0:
            return ["BEGIN", *statements, source.choice(["COMMIT", "ROLLBACK"])]
        if shape == 1:
            return ["BEGIN", statements[0], "SAVEPOINT a", *statements[1:], "ROLLBACK TO a", self._insert(), "COMMIT"]
        return statements

    def _row(self, table: _Table) -> dict[str, str]:
        row = {name: self._source.choice([*values, "NULL"]) for name, values in table.columns.items()}
        if table.key_values:
            row["id"] = self._source.choice(table.key_values)
        return {**row, "n": str(self._source.randrange(12))}

    def _condition(self) -> str:
        number = self._source.randrange(12)
        return self._source.choice([f"n = {number}", f"n = {number}", f"n > {number}", f"honest(n) = {2 * number}"])

    def _insert(self) -> str:
        source, table = self._source, self._source.choice(self._tables)
        rows = [self._row(table) for _ in range(source.choice([1, 1, 1, 2]))] * source.choice([1, 1, 1, 2])
        values = ", ".join(f"({', '.join(row.values())})" for row in rows)
        conflict = source.choice(["", "" if table.is_deferred else " ON CONFLICT DO NOTHING"])
        return f"INSERT INTO {table.name} ({', '.join(rows[0])}) VALUES {values}{conflict}"

    def _update(self) -> str:
        table = self._source.choice(self._tables)
        name, value = self._source.choice(list(self._row(table).items()))
        if name == "parent":
            value = "NULL"
        return _with_one_error(f"UPDATE {table.name} SET {name} = {value} WHERE {self._condition()}")

    def _delete(self) -> str:
        return _with_one_error(f"DELETE FROM {self._source.choice(self._tables).name} WHERE {self._condition()}")

    def _read(self) -> str:
        table = self._source.choice(self._tables)
        return f"SELECT ROW({', '.join(self._row(table))})::text FROM {table.name} WHERE {self._condition()}"

    def _other(self) -> str:
        source, table = self._source, self._source.choice(self._tables).name
        sequence, number = source.choice(["cached", "fleeting", "round"]), source.randint(1, 3)
        return source.choice(
            [
                f"SELECT nextval('{sequence}')",
                f"SELECT nextval('{sequence}')",
                f"SELECT setval('{sequence}', {number}, {source.choice(['true', 'false'])})",
                f"UPDATE limits SET highest = {source.choice([3, 8, 20, 20, 20])}",
                f"TRUNCATE {source.choice(['audit', f'audit, {table}', f'{table}, audit'])} CASCADE",
                f"DELETE FROM audit WHERE ctid = (SELECT min(ctid) FROM audit WHERE what = 'INSERT' AND n = {number})",
                "WITH moved AS (DELETE FROM audit RETURNING n) INSERT INTO audit SELECT 'moved', max(n) FROM moved",
                (
                    f"MERGE INTO audit USING (VALUES ({number})) v (n) ON audit.n = v.n"
                    " WHEN MATCHED THEN UPDATE SET what = 'merged' WHEN NOT MATCHED THEN INSERT VALUES ('new', v.n)"
                ),
                "CREATE TEMP TABLE scratch AS TABLE audit; INSERT INTO scratch TABLE audit; DROP TABLE scratch",
            ]
        )


def _with_one_error(statement: str) -> str:
    """Which of several faulty rows is found first depends on their order, and so would the error's code."""
    return f"DO $do$ BEGIN {statement}; EXCEPTION WHEN integrity_constraint_violation THEN RAISE 'rejected'; END $do$"


WORKLOAD = PostgreSqlWorkload
