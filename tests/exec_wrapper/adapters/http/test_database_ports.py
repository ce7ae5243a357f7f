"""A service reaches its database over TCP, without a password, and gains no rights by the name that it uses."""

import gzip
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from exec_wrapper.adapter_contract import state_parts
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.http.late_work import DATABASE_WAIT_S
from images.services.databases import script_files, script_steps
from images.services.schema import Database, ServiceDescription
from replica_manager.deploy.machine.loopback_ports import free_port
from tests.exec_wrapper.adapters.http.lanes import LANES, Site, body, running
from tests.exec_wrapper.database_servers import NEEDS, SERVERS
from tests.needs import need
from tests.scratch import scratch_directory
from tests.waiting import until

pytestmark = [pytest.mark.db, pytest.mark.long]
HOSTS = ("127.0.0.1", "::ffff:127.0.0.1")


@dataclass
class Server:
    kind: str
    user: str
    database: str
    port: int
    site: Site

    def sql(self, *statements: str, **changes: str) -> str:
        """Return the expression with which the site runs statements."""
        login = {"host": HOSTS[0], "port": self.port, "user": self.user, "database": self.database, **changes}
        return f"sql_at({self.kind!r}, {login!r}, *{statements!r})"

    def answer(self, *statements: str, **changes: str) -> str:
        return body(self.site.execute(self.sql(*statements, **changes)).reply)


@pytest.fixture(
    scope="module",
    params=["postgresql postgres postgres", "postgresql root My-Shop", "mariadb My-Shop my_shop", "mariadb root shop"],
)
def server(request: pytest.FixtureRequest, shim_library: str) -> Iterator[Server]:
    (kind, user, database), port = request.param.split(), free_port()
    need(*NEEDS[kind])
    with scratch_directory() as root:
        process, store = SERVERS[kind](database, user, {}, f"{root}/db", f"{root}/sockets", port=port)
        with running(shim_library, others=([process], store)) as site:
            server = Server(kind, user, database, port, site)
            assert server.answer("CREATE TABLE notes (id int PRIMARY KEY)", "INSERT INTO notes VALUES (1)") == "None"
            yield server


@pytest.mark.parametrize("host", HOSTS)
def test_each_lane_reads_with_its_own_time_and_cannot_write(server, host):
    own = "inet_client_port(), random()" if server.kind == "postgresql" else "user(), rand()"
    replies = server.site.assert_reads_like_execute(server.sql(f"SELECT id, now(), {own} FROM notes", host=host))
    assert len(set(replies)) == LANES
    server.site.assert_is_prevented(server.sql("INSERT INTO notes VALUES (2)", host=host))


@pytest.mark.parametrize("host", HOSTS)
def test_a_message_between_requests_names_its_sender(server, host):
    shim = server.site.adapter._service.shim
    shim.take_stray_writer()
    script = f"import socket; socket.create_connection(({host!r}, {server.port})).send(b'x')"
    subprocess.run(["/usr/bin/python3", "-c", script], env=shim.preloaded({}), check=True)
    assert "python3" in shim.take_stray_writer()


def test_no_account_at_the_port_can_write_outside_the_store(server):
    own = {
        "postgresql": ["SET session_replication_role = replica", "CREATE EXTENSION file_fdw"],
        "mariadb": ["SET sql_log_bin = 0", "CREATE TABLE mysql.other (id int)", "CREATE DATABASE myxshop"],
    }
    for statement in ("CREATE DATABASE other", "CREATE USER other", *own[server.kind]):
        assert "denied" in server.answer(statement)
    for user in ("root", "postgres", "mysql", "spare_superuser"):
        assert "swallowed" in server.answer("CREATE DATABASE other", user=user)
    for database in {"postgres", "template1"} - {server.database} if server.kind == "postgresql" else ():
        assert server.answer("SELECT 1", database=database) == "[(1,)]"
        for statement in ("CREATE TABLE other ()", "CREATE SCHEMA other", "SELECT lo_create(0)"):
            assert "denied" in server.answer(statement, database=database)


def test_mariadb_refuses_a_password_that_the_account_does_not_have(server):
    for user in (server.user, "root") if server.kind == "mariadb" else ():
        assert "Access denied" in server.answer("SELECT 1", user=user, password="wrong")


def test_a_migration_survives_a_rebuild(server):
    adapter, statement = server.site.adapter, "CREATE VIEW shown AS SELECT 1 AS one"
    if server.kind == "postgresql":
        statement += '; CREATE EXTENSION pg_trgm; CREATE EXTENSION "uuid-ossp"; CREATE EXTENSION IF NOT EXISTS plpgsql'
    assert server.answer(statement) == "None"
    before, cursor = state_parts(adapter), adapter.cursor()
    assert server.answer("DROP VIEW shown", "DROP TABLE notes") == "None"
    adapter.rewind(cursor)
    assert state_parts(adapter) == before
    assert server.answer("SELECT * FROM shown") == "[(1,)]"


@pytest.mark.needs("busybox")
def test_the_probes_of_entry_points_succeed_for_any_user_id(server):
    own = {"postgresql": "pg_isready -h $0 -p $1 -U any", "mariadb": "mysqladmin status -h $0 -P $1 -uroot"}
    for probe in ("busybox nc $0 $1 </dev/null", ": >/dev/tcp/$0/$1", own[server.kind]):
        subprocess.run(["bash", "-c", probe, HOSTS[0], str(server.port)], user=4711, cwd="/", check=True)


def test_first_start_scripts_run_as_the_owner(server, capfd):
    client = {
        "postgresql": 'psql -v ON_ERROR_STOP=1 --username "$POSTGRES_USER" --dbname "$POSTGRES_DB"',
        "mariadb": 'mysql -uroot --password="$MYSQL_ROOT_PASSWORD" "$MYSQL_DATABASE"',
    }[server.kind]
    scripts = {
        "a b.sql": b"CREATE TABLE seeds (name text);",
        "b.sql.gz": gzip.compress("INSERT INTO seeds VALUES ('🌱');".encode()),
        "c.sh": f"{client} <<<'SELECT char_length(name) + 4710 FROM seeds'".encode(),
        "sourced.sh": b""" "${psql[@]}" "${mysql[@]}" <<<'SELECT count(*) + 814 FROM seeds'""",
        "piped.sh": f"cat /missing.sql | {client}".encode(),
        "d.sql": b"CREATE DATABASE other; SELECT 1;",
    }
    section = Database(server.database, user=server.user, port=server.port, init=list(scripts))
    service = ServiceDescription("shop", **{server.kind: section})
    with scratch_directory() as directory:
        for file in script_files(service):
            (directory / Path(file.path).name).write_bytes(scripts[file.source])
        *good, piped, bad = script_steps(service, str(directory))
        for step in good:
            server.site.adapter._service.run_step(step)
        assert {"4711", "815"} <= set(capfd.readouterr().err.split())
        for step in (piped, bad):
            with pytest.raises(StartFailed):
                server.site.adapter._service.run_step(step)
    assert "E: d.sql has failed" in capfd.readouterr().err


def test_a_lane_waits_for_a_thread_that_reads_and_then_writes(server):
    slow = {"postgresql": "count(*) FROM generate_series(1, 1000000)", "mariadb": "benchmark(1000000, md5(1))"}
    work = server.sql(f"SELECT {slow[server.kind]}", "INSERT INTO notes VALUES (2)")
    server.site.assert_is_prevented(f"__import__('threading').Thread(target=lambda: {work}).start()")


def test_a_lane_knows_the_database_threads_for_which_it_need_not_wait(server):
    shim = server.site.adapter._service.shim
    slow = server.sql("SELECT pg_sleep(1)" if server.kind == "postgresql" else "SELECT sleep(1)")
    server.site.read_in_every_lane("1")
    with ThreadPoolExecutor(1) as pool:
        seen = pool.submit(until, lambda: len(shim.threads_of_other_lanes()) == 1)
        while not seen.done():
            server.site.read_in_every_lane(slow)
        seen.result()
    until(lambda: not shim.threads_of_other_lanes())


def test_a_write_after_a_long_query_belongs_to_its_request(server):
    sleep = f"{'pg_' * (server.kind == 'postgresql')}sleep({DATABASE_WAIT_S * 0.6})"
    work = server.sql(f"SELECT {sleep}, {sleep}", "INSERT INTO notes VALUES (3)")
    assert server.site.execute(f"__import__('threading').Thread(target=lambda: {work}).start()").update
