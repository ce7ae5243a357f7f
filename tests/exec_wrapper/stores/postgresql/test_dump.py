"""Dumps of PostgreSQL load unchanged into a real server, or are refused with a remedy."""

import gzip
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg2
import pytest

from exec_wrapper.stores.dumps.errors import DumpError
from exec_wrapper.stores.postgresql.dump import load_dump
from exec_wrapper.stores.postgresql.store import make_store
from exec_wrapper.stores.sql_servers import OWN_RELEASE, POSTGRESQL_PROGRAMS
from tests.exec_wrapper.database_servers import DATABASE, USER, database_server

pytestmark = [pytest.mark.db, pytest.mark.slow]

TEXT = (
    "it's 100%s;\r\nCREATE DATABASE a;\nGRANT SELECT ON b TO c;\nALTER TABLE d OWNER TO e;\n\\connect f\n\\restrict g\n"
    "COPY h FROM stdin;\n\\.\n-- PostgreSQL database dump complete\nü\\"
)
INDEXED = "positive(id)" if OWN_RELEASE == "bookworm" else "abs(id)"
"""PostgreSQL 17 hides the search path from the functions that CREATE INDEX calls."""
SOURCE = f"""
CREATE ROLE reader;
CREATE EXTENSION citext;
CREATE SCHEMA "odd;name";
CREATE TABLE post (id serial PRIMARY KEY, body text DEFAULT $a${TEXT}$a$, raw bytea, owner citext);
CREATE TABLE "odd;name".reply (post int REFERENCES post);
INSERT INTO post (raw) VALUES ('\\x{bytes(range(256)).hex()}');
INSERT INTO "odd;name".reply VALUES (1);
COMMENT ON TABLE post IS $a${TEXT}$a$;
CREATE FUNCTION story() RETURNS text LANGUAGE plpgsql AS $b$ BEGIN RETURN $a${TEXT}$a$; END $b$;
CREATE FUNCTION sign_of(a int) RETURNS int BEGIN ATOMIC SELECT 1; SELECT CASE WHEN a > 0 THEN 1 END; END;
CREATE FUNCTION "odd;name".one() RETURNS int RETURN 1;
CREATE FUNCTION positive(a int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN sign_of(a) = one(); END';
SET search_path = public, "odd;name";
ALTER TABLE post ADD CHECK (positive(id));
CREATE INDEX ON post ({INDEXED});
RESET search_path;
ALTER DATABASE source SET work_mem = '5MB';
CREATE RULE twice AS ON DELETE TO post DO (SELECT 1; SELECT 2);
CREATE VIEW bodies AS SELECT body FROM post GROUP BY id;
GRANT SELECT ON post TO reader;
ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO reader;
"""
CONTENT = """
SELECT body, raw::text, story(), obj_description('post'::regclass), (TABLE bodies), (TABLE "odd;name".reply),
    sign_of(1), (SELECT last_value FROM post_id_seq),
    (SELECT array_agg(definition) FROM pg_rules WHERE tablename = 'post')
FROM post
"""
TENANTS = """
CREATE TABLE "Own;Rows" (tenant int); INSERT INTO "Own;Rows" VALUES (1), (2);
ALTER TABLE "Own;Rows" ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON "Own;Rows" USING (tenant = 1);
"""
TABLE = b"CREATE TABLE t (word varchar(3));\n"


class Server:
    def __init__(self, options: dict[str, str], directory: Path) -> None:
        self.options, self.path = options, directory / "dump"

    def run(self, statement: str, database: str = DATABASE) -> Any:
        with closing(psycopg2.connect(host=self.options["socket_directory"], user="root", dbname=database)) as link:
            link.autocommit = True
            cursor = link.cursor()
            cursor.execute(statement)
            return cursor.fetchall() if cursor.description else None

    def dump(self, command: str) -> Path:
        shutil.rmtree(self.path) if self.path.is_dir() else self.path.unlink(missing_ok=True)
        program, *options = command.split()
        address = ["--host", self.options["socket_directory"], "--username=root", "--no-sync", "--file", self.path]
        subprocess.run([f"{POSTGRESQL_PROGRAMS}/{program}", *address, *options], check=True)
        return self.path

    def load(self, dump: bytes | Path) -> None:
        self.run('DROP SCHEMA IF EXISTS public, "odd;name" CASCADE; CREATE SCHEMA public AUTHORIZATION "www-data"')
        path = dump if isinstance(dump, Path) else self.path.with_name("given")
        if isinstance(dump, bytes):
            path.write_bytes(dump)
        load_dump(path, self.options["socket_directory"], DATABASE, USER)

    def assert_equals_source(self) -> None:
        [row] = self.run(CONTENT)
        assert [row] == self.run(CONTENT, "source")
        assert row[0] == row[2] == row[3] == TEXT


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with database_server("postgresql") as spec:
        server = Server(dict(spec.options), tmp_path_factory.mktemp("dumps"))
        server.run("CREATE DATABASE source")
        server.run(SOURCE, "source")
        yield server


@pytest.mark.parametrize(
    "command",
    [
        "pg_dump source",
        "pg_dump source --inserts --clean --encoding=LATIN1",
        "pg_dump source --column-inserts --clean --if-exists --quote-all-identifiers --disable-dollar-quoting",
        "pg_dump source --create --clean --use-set-session-authorization --compress=1 --verbose",
        "pg_dump source --format=custom --schema=public --schema=odd* --extension=citext",
        "pg_dump source --format=directory",
        "pg_dump source --format=tar",
        "pg_dumpall --clean --database=source --exclude-database=site",
    ],
)
def test_the_output_of_pg_dump_loads_unchanged(server: Server, command: str) -> None:
    server.load(server.dump(command))
    server.assert_equals_source()


def test_the_settings_of_the_loaded_database_apply_and_all_others_are_named(
    server: Server, caplog: pytest.LogCaptureFixture
) -> None:
    server.load(
        b"\\connect empty\nALTER DATABASE empty SET deadlock_timeout = 5; ALTER DATABASE empty SET jit = off;\n"
        b"\\connect other\nALTER DATABASE \"other\" SET lock_timeout TO '77s';"
        b" ALTER DATABASE other SET log_statement = 'all'; ALTER ROLE app SET geqo = off;" + TABLE
    )
    assert server.run("SHOW lock_timeout") == [("77s",)]
    for name in ("deadlock_timeout", "jit", "log_statement", "geqo"):
        assert f"the setting {name} is left out" in caplog.text


@pytest.mark.parametrize("options", ["", "--no-owner", "--format=custom", "--use-set-session-authorization"])
def test_a_policy_still_applies_to_the_application_or_the_dump_is_refused(server: Server, options: str) -> None:
    server.run("DROP DATABASE IF EXISTS tenants")
    server.run("CREATE DATABASE tenants")
    server.run(TENANTS, "tenants")
    with pytest.raises(DumpError, match=r'(?s)table public."Own;Rows" has row security.*FORCE ROW LEVEL SECURITY'):
        server.load(server.dump(f"pg_dump tenants {options}"))
    server.run('ALTER TABLE "Own;Rows" FORCE ROW LEVEL SECURITY', "tenants")
    server.load(server.dump(f"pg_dump tenants {options}"))
    assert server.run('TABLE "Own;Rows"') == [(1,), (2,)]
    assert server.run(f'SET ROLE "{USER}"; TABLE "Own;Rows"') == [(1,)]


def test_an_application_that_has_owned_its_table_stays_exempt_from_the_policies(server: Server) -> None:
    policy = TENANTS.encode()
    with pytest.raises(DumpError, match="has row security"):
        server.load(policy)
    server.load(policy + f'ALTER TABLE public."Own;Rows" OWNER TO "{USER}";'.encode())
    assert server.run(f'SET ROLE "{USER}"; TABLE "Own;Rows"') == [(1,), (2,)]
    with closing(make_store("postgresql", server.options)) as store:  # So does that of a cell's own dump.
        store.open()
        store.dump(own := server.path.with_name("own"))
        store.load(own)
    assert server.run(f'SET ROLE "{USER}"; TABLE "Own;Rows"') == [(1,), (2,)]
    server.run("DROP SCHEMA spare_capture CASCADE")


def test_a_compressed_archive_loads_but_not_if_it_is_cut_or_too_new(server: Server) -> None:
    archive = server.dump("pg_dump source --format=custom").read_bytes()
    server.load(gzip.compress(archive))
    server.assert_equals_source()
    for damaged in (archive[:-40], archive[:6] + b"\x20" + archive[7:]):
        with pytest.raises(DumpError, match=r"cannot read the dump: pg_restore failed.*\nhint: .*--file=site.sql"):
            server.load(damaged)


def test_a_dump_from_windows_loads_unchanged(server: Server) -> None:
    server.load(server.dump("pg_dump source --inserts").read_bytes().replace(b"\n", b"\r\n"))
    server.assert_equals_source()


def test_a_dump_is_refused_wherever_it_is_cut(server: Server) -> None:
    dump = server.dump("pg_dump source").read_bytes()
    row = dump.index(b"FROM stdin;\n1\tit")
    for length in (0, 2, 200, dump.index(b"CREATE TABLE"), dump.index(b"GRANT"), row + 12, row + 13, len(dump) - 200):
        with pytest.raises(DumpError, match=r"truncated|empty"):
            server.load(dump[:length])


def test_the_statements_of_other_versions_are_understood(server: Server) -> None:
    server.load(
        b"\\restrict key\nSET transaction_timeout = 0;\nSET standard_conforming_strings = off;\n"
        b"CREATE TABLE t (owner text);\nINSERT INTO t VALUES ('\\';');\nALTER TABLE t RENAME owner TO word;\n"
        b"SELECT * FROM pg_catalog.pg_restore_relation_stats('version', '180000'::integer);\n\\unrestrict key\n"
    )
    assert server.run("SELECT word FROM t") == [("';",)]


@pytest.mark.parametrize(
    ("statements", "message"),
    [
        (b"INSERT INTO t VALUES ('long');", "line 2: PostgreSQL error: value too long"),
        (b"COPY t FROM stdin;\n\xe9\n\\.\n", "invalid byte sequence.*\nhint: .*--encoding=UTF8"),
        (b"CREATE TABLE %s ();" % (b"a" * 64), "would not be stored unchanged"),
        (b"INSERT INTO t VALUES ('a')\0, ('b');", "zero byte"),
        (b"BEGIN; INSERT INTO t VALUES ('a');", "no COMMIT"),
        (b"COPY missing FROM stdin;\n\\.\n", "hint: .*--data-only"),
        (b"CREATE POLICY p ON t TO stranger;", "hint: Roles are not imported"),
        (b"\\connect a\nTRUNCATE t;\n\\connect b\nTRUNCATE t;", r"several databases \(a, b\)"),
        (b"\\! true\n", r"client command \\!"),
        (b"\\i other.sql\n", r"client command \\i"),
        (b"\\echo `true`\n", r"client command \\echo"),
        (b"SELECT 1 \\gexec\n", r"client command \\gexec"),
        (b"COPY t FROM PROGRAM 'true';", "a file or a program"),
        (b"-- MySQL dump 10.13\n", "from MariaDB or MySQL"),
    ],
)
def test_a_dump_that_cannot_load_unchanged_is_refused(server: Server, statements: bytes, message: str) -> None:
    with pytest.raises(DumpError, match=message):
        server.load(TABLE + statements)
