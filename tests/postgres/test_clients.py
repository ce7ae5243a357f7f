"""Unmodified clients, drivers and applications work through the proxy, while the executing replicas change."""

import datetime
import json
import re
import shutil
import socket
import subprocess
import uuid
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path

import psycopg
import psycopg2
import psycopg2.extras
import pytest

from tests.needs import unpacked
from tests.postgres import compare
from tests.postgres.plain import Environment, Plain, plain_server, run_client
from tests.postgres.replicas import PASSWORD, Replicas
from tests.waiting import until

pytestmark = [pytest.mark.db, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
PROGRAMS = Path(__file__).with_name("clients")
PSQL = ("psql", "-XAtq", "--set=ON_ERROR_STOP=1")


@pytest.fixture(scope="module")
def plain() -> Iterator[Plain]:
    with plain_server() as server:
        yield server


@pytest.fixture
def front(replicas: Replicas) -> Environment:
    compare.keep_changing(replicas, rotate_every=23, reload_every=97)
    return replicas.environment


# ── PostgreSQL's own programs ──


def test_psql_copies_and_describes_a_table_that_pg_dump_then_dumps(front, tmp_path):
    rows = 'id,name\n1,"a,b"\n2,\n'
    (tmp_path / "in.csv").write_text(rows)
    script = rf"""CREATE TABLE items (id int PRIMARY KEY, name text);
        \copy items from {tmp_path}/in.csv csv header
        \copy items to stdout csv header
        \d items"""
    assert run_client(front, *PSQL, stdin=script) == rows + "id|integer||not null|\nname|text|||\n"
    assert "COPY public.items (id, name) FROM stdin;\n1\ta,b\n2\t\\N\n" in run_client(front, "pg_dump")


@pytest.mark.long
def test_psql_describes_objects_as_with_postgresql_alone(front, plain):
    r"""Sizes differ, and \dn, \du and \dy also list the schema, the role and the event trigger of the store."""
    commands = (
        "d,d+ customers,d+ orders,d+ archive.*,d+ open_orders,d+ totals,d orders_id_seq,d address,dt,di,dv,dm,ds,dP,"
        "df,df+ log_order,sf log_order,sv open_orders,dT+,dD+,dp,ddp,dd,dx,dx+ citext,dX,da,do,dC,dL,dO,dF,db,"
        "des,dRp,dl,dn+ public,du app,drds app"
    )
    script = (PROGRAMS / "shop.sql").read_text() + "".join(f"\\{command}\n" for command in commands.split(","))
    findings, _ = compare.compare(script, front, plain.empty_database)
    assert [one for one in findings if one.verdict != compare.EQUAL or "ERROR" in one.found] == []
    assert findings[-1].text == r"\drds app"
    assert "orders" in run_client(front, *PSQL, stdin="\\l+\n\\dt+\n\\di+\n\\du+\n\\dconfig work_mem")


@pytest.mark.long
def test_the_comparison_tells_the_consequences_of_a_refusal_from_a_difference(front, plain):
    script = {
        "CREATE TABLE t AS VALUES (2, 0), (1, 0);": compare.EQUAL,
        "TABLE t;": compare.REORDERED,
        "TABLE t ORDER BY 2;": compare.REORDERED,
        "SELECT count(*) FROM t FOR UPDATE;": compare.EQUAL,  # PostgreSQL's own 0A000
        "INSERT INTO t\n\nSELECT 3 WHERE txid_current() > 0;": compare.REFUSED,
        "SELECT count(*) FROM t;": compare.FOLLOWING,
        "SELECT count(*), gen_random_uuid() FROM t;": compare.DIFFERENT,
    }
    findings, _ = compare.compare("\n".join(script), front, plain.empty_database)
    assert [one.verdict for one in findings] == list(script.values())
    assert not compare.is_reordering("TABLE t ORDER BY column1;", findings[1].expected, findings[1].found)


def dump_of(database: Environment) -> list[str]:
    return re.sub(r"(?m)^\\(un)?restrict .*", "", run_client(database, "pg_dump")).splitlines()


@pytest.mark.long
@pytest.mark.parametrize(
    ("dump_format", "restore"),
    [
        ("plain", [*PSQL, "--file"]),
        ("custom", ["pg_restore", "--dbname=app", "--single-transaction"]),
        ("custom", ["pg_restore", "--dbname=app", "--jobs=2"]),
    ],
    ids=["psql", "one-transaction", "parallel"],
)
def test_a_database_moves_into_a_cell_and_out_again(front, plain, tmp_path, dump_format, restore):
    dump = ["pg_dump", "--format", dump_format, "--file", tmp_path / "dump"]
    run_client(source := plain.empty_database(), *PSQL, "--file", PROGRAMS / "shop.sql")
    original = dump_of(source)
    run_client(source, *dump)
    run_client(front, *restore, tmp_path / "dump")
    assert dump_of(front) == original
    run_client(front, *dump)
    run_client(target := plain.empty_database(), *restore, tmp_path / "dump")
    assert dump_of(target) == original


@pytest.mark.long
def test_pgbench_keeps_its_balances_with_each_protocol(replicas):
    run_client(replicas.environment, "pgbench", "--initialize")
    compare.keep_changing(replicas, rotate_every=23, reload_every=0)
    for protocol in ("simple", "extended", "prepared"):
        for script in ("tpcb-like", "select-only"):
            report = run_client(replicas.environment, "pgbench", "-n", "-c4", "-t5", "-M", protocol, "-b", script)
            assert "actually processed: 20/20" in report
    with replicas.connect() as db:
        count, total = db.execute("SELECT count(*), sum(delta) FROM pgbench_history").fetchone()
        assert count == 60
        for table in ("accounts", "tellers", "branches"):
            assert db.execute(f"SELECT sum({table[0]}balance) FROM pgbench_{table}").fetchone() == (total,)


# ── drivers ──

ITEMS = "CREATE TABLE items (id int PRIMARY KEY, price numeric, day date, photo bytea, key uuid, tags text[])"
ROWS = [(n, Decimal(n) / 4, datetime.date(2020, 1, n), bytes(n), uuid.UUID(int=n), ["ü", None]) for n in range(1, 10)]


@pytest.mark.usefixtures("front")
@pytest.mark.parametrize("binary", [pytest.param(False, marks=pytest.mark.long), True])
def test_psycopg_with_copy_pipelines_and_server_cursors(replicas, binary):
    types, options = ["int4", "numeric", "date", "bytea", "uuid", "text[]"], "(FORMAT binary)" * binary
    with replicas.connect(prepare_threshold=1) as db, db.cursor(binary=binary) as cursor:
        cursor.execute(ITEMS)
        with cursor.copy(f"COPY items FROM STDIN {options}") as copy:
            copy.set_types(types)
            for row in ROWS[:5]:
                copy.write_row(row)
        with pytest.raises(KeyError), cursor.copy("COPY items (id) FROM STDIN") as copy:  # noqa: PT012
            copy.write_row([99])
            raise KeyError
        with db.pipeline(), db.transaction():
            cursor.executemany("INSERT INTO items VALUES (%s, %s, %s, %s, %s, %s)", ROWS[5:])
            with pytest.raises(psycopg.errors.UniqueViolation), db.transaction():
                cursor.executemany("INSERT INTO items VALUES (%s)", [[50], [1], [51]], returning=True)
            assert cursor.execute("SELECT count(*) FROM items").fetchone() == (9,)
        with cursor.copy(f"COPY items TO STDOUT {options}") as copy:
            copy.set_types(types)
            assert sorted(copy.rows()) == ROWS
        assert list(cursor.stream("TABLE items ORDER BY id")) == ROWS
        with db.transaction(), db.cursor("scrolling", binary=binary, scrollable=True) as named:
            assert named.execute("SELECT * FROM items WHERE id > %s ORDER BY id", [0]).fetchmany(4) == ROWS[:4]
            named.scroll(-2)
            assert list(named) == ROWS[2:]
        with db.cursor("held", withhold=True) as named:
            assert list(named.execute("TABLE items ORDER BY id")) == ROWS


def test_psycopg2_with_copy_and_server_cursors(front, tmp_path):
    db = psycopg2.connect(host="127.0.0.1", port=front["PGPORT"], user="app", password=PASSWORD)
    (path := tmp_path / "rows").write_text("1\n2\n")
    with db, db.cursor() as cursor, path.open() as file:
        cursor.execute(ITEMS)
        cursor.copy_from(file, "items", columns=["id"])
        psycopg2.extras.execute_batch(cursor, "INSERT INTO items VALUES (%s)", [[3], [4], [5]])
    with pytest.raises(psycopg2.errors.UniqueViolation), db, db.cursor() as cursor:
        cursor.executemany("INSERT INTO items VALUES (%s)", [[6], [1]])
    with db.cursor("held", withhold=True) as named:
        named.execute("SELECT id FROM items ORDER BY id DESC")
        assert named.fetchmany(2) == [(5,), (4,)]
        db.commit()
        assert list(named) == [(3,), (2,), (1,)]
    db.close()


@pytest.mark.long
@pytest.mark.needs("java")
def test_jdbc_with_batches_a_fetch_size_and_metadata(front):
    url = f"jdbc:postgresql://127.0.0.1:{front['PGPORT']}/app?user=app&password={PASSWORD}"
    driver = unpacked("usr/share/java/postgresql.jar")
    run_client({}, "java", "-XX:TieredStopAtLevel=1", "-cp", driver, PROGRAMS / "Jdbc.java", url)


@pytest.mark.long
@pytest.mark.needs("node")
def test_node_postgres_with_a_pool_and_a_cursor(front, quick_clients):
    environment = {**front, "NODE_PATH": unpacked("usr/share/nodejs")}
    assert run_client(environment, "node", PROGRAMS / "node_postgres.js").endswith("done\n")


# ── applications ──


@pytest.mark.long
def test_django_migrates_and_serves_its_administration_site(front, tmp_path):
    project = shutil.copytree(ROOT / "images/services/django/project", tmp_path / "project")
    (tmp_path / "secret_key").write_text("a key")
    settings = (project / "settings.py").read_text().replace("/etc/spare/secrets", str(tmp_path))
    (project / "settings.py").write_text(settings + 'DATABASES["default"]["NAME"] = "app"\n')
    variables = {
        "PYTHONPATH": f"{project}:{unpacked('usr/lib/python3/dist-packages')}",
        "DJANGO_SETTINGS_MODULE": "settings",
        "DJANGO_SUPERUSER_PASSWORD": "secret",
    }
    run_client({**front, **variables}, "/usr/bin/python3", PROGRAMS / "django_admin.py")


def configure_crowdsec(directory: Path, database_port: int, port: int) -> Path:
    """Without `online_client` and an agent, CrowdSec contacts nothing but its database."""
    login = {"host": "127.0.0.1", "port": database_port, "user": "app", "password": PASSWORD, "db_name": "app"}
    configuration = {
        "common": {"log_media": "stdout", "log_level": "info"},
        "config_paths": {"config_dir": str(directory), "data_dir": str(directory)},
        "cscli": {"output": "json"},
        "db_config": {"type": "pgx", "sslmode": "disable", **login},
        "api": {
            "client": {"credentials_path": f"{directory}/credentials.yaml"},
            "server": {
                "listen_uri": f"127.0.0.1:{port}",
                "profiles_path": unpacked("etc/crowdsec/profiles.yaml"),
                "console_path": f"{directory}/console.yaml",
            },
        },
    }
    (directory / "credentials.yaml").touch()
    (directory / "config.yaml").write_text(json.dumps(configuration))
    return directory / "config.yaml"


@pytest.mark.long
def test_crowdsec_which_is_written_in_go_migrates_and_serves_its_api(front, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    configuration = configure_crowdsec(tmp_path, int(front["PGPORT"]), port)

    def cscli(command: str) -> str:
        return run_client({}, unpacked("usr/bin/cscli"), "-c", configuration, *command.split())

    cscli("machines add first --password secret")  # Creates the tables.
    run_client(front, *PSQL, "-c", "ALTER TABLE decisions DROP ip_size")  # The server's migration adds it again.
    with subprocess.Popen([unpacked("usr/bin/crowdsec"), "-c", configuration, "-no-cs"], env={}) as server:
        try:
            until(lambda: server.poll() is not None or is_listening(port), "CrowdSec listens")
            for name in ("ann", "bob", "eve"):
                cscli(f"decisions add --scope user --value {name}")
            cscli("decisions delete --id 2")
            alerts = json.loads(cscli("decisions list"))
        finally:
            server.kill()
    assert sorted(one["value"] for alert in alerts for one in alert["decisions"]) == ["ann", "eve"]
    assert run_client(front, *PSQL, "-c", "SELECT count(ip_size) FROM decisions") == "3\n"


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
