"""A database checks the password that its description sets, and SQL cannot change it."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path

import psycopg2
import pymysql
import pytest

from exec_wrapper.adapters.http.service import Service
from exec_wrapper.protocol.description import Description, StoreSpec
from exec_wrapper.stores.mariadb import store as mariadb
from exec_wrapper.stores.postgresql import store as postgresql
from images.services.compiler import compile_description
from images.services.databases import public_password, script_steps
from images.services.schema import Database, Node, ServiceDescription
from replica_manager.deploy.machine.loopback_ports import free_port
from tests.exec_wrapper.database_servers import NEEDS, SERVERS
from tests.needs import need
from tests.scratch import scratch_directory

pytestmark = [pytest.mark.db, pytest.mark.long]
PASSWORD = 'it\'s "$HOME" `id` 100%s \\n ü'
ERRORS = (psycopg2.Error, pymysql.MySQLError)


@dataclass
class Server:
    kind: str
    user: str
    port: int
    root: Path
    service: Service
    store: StoreSpec

    def run(self, statement, password=PASSWORD, user=""):
        login = {"host": "127.0.0.1", "port": self.port, "user": user or self.user, "database": "shop"}
        if self.kind == "postgresql":
            connection = psycopg2.connect(**login, password=password)
        else:
            connection = pymysql.connect(**login, password=password.encode())
        with closing(connection), connection.cursor() as cursor:
            cursor.execute(statement)
            connection.commit()
            return cursor.description and cursor.fetchone()


@pytest.fixture(scope="module", params=["postgresql My-Shop", "postgresql root", "mariadb My-Shop", "mariadb root"])
def server(request, shim_library) -> Iterator[Server]:
    (kind, user), port = request.param.split(), free_port()
    need(*NEEDS[kind])
    with scratch_directory() as root:
        (root / "secret").write_bytes(PASSWORD.encode())
        places = (f"{root}/db", f"{root}/sockets")
        process, store = SERVERS[kind]("shop", user, {}, *places, port=port, password_file=f"{root}/secret")
        description = Description("shop", "unix:/none", processes=[process], stores=[store], shim_path=shim_library)
        description = replace(description, run_directory=f"{root}/run", secrets_directory=str(root))
        with closing(Service(description)) as service:
            service.start_databases()
            yield Server(kind, user, port, root, service, store)


def test_only_the_right_password_is_accepted(server):
    assert server.run("SELECT 1") == (1,)
    for user in (server.user, "root", "Root", "postgres", "mysql"):
        for password in ("wrong", "", PASSWORD[:-1]):
            with pytest.raises(ERRORS, match=r"(?i)authentication failed|no password supplied|access denied"):
                server.run("SELECT 1", password, user)


def test_sql_cannot_change_the_password(server):
    own = {
        "postgresql": [f"ALTER ROLE CURRENT_USER PASSWORD {new}" for new in ("'new'", "''", "NULL")],
        "mariadb": [
            *(f"SET PASSWORD = {new}" for new in ("PASSWORD('New-pass-1')", "PASSWORD('')", "''", f"'*{'A' * 40}'")),
            "ALTER USER CURRENT_USER IDENTIFIED BY 'new'",
        ],
    }
    for statement in own[server.kind]:
        with pytest.raises(ERRORS, match=r"denied|(?i:password.(policy|validation))|policy"):
            server.run(statement)
    assert server.run("SELECT 1") == (1,)


def test_an_import_and_a_first_start_script_log_in(server):
    (dump := server.root / "dump.sql").write_text("CREATE TABLE notes (id int PRIMARY KEY);")
    module = {"postgresql": postgresql, "mariadb": mariadb}[server.kind]
    with closing(module.make_store(server.store.name, server.store.options)) as store:
        store.open()
        store.load(dump)
    (server.root / f"{server.kind}-0.sql").write_text("INSERT INTO notes VALUES (7);")
    section = Database("shop", user=server.user, password="secret", port=server.port, init=["first.sql"])
    (step,) = script_steps(ServiceDescription("shop", **{server.kind: section}), str(server.root))
    server.service.run_step(step)
    assert server.run("SELECT id FROM notes") == (7,)


def test_without_a_password_postgresql_admits_only_a_client_that_has_none(shim_library):
    need(*NEEDS["postgresql"])
    section = Database("shop", port=free_port())
    variables = compile_description(
        ServiceDescription("shop", node=Node("app.js", "/srv"), postgresql=section)
    ).environment
    with scratch_directory() as root, pytest.MonkeyPatch.context() as patch:
        places, password = (f"{root}/db", f"{root}/sockets"), public_password(section, has_container=False)
        process, store = SERVERS["postgresql"]("shop", "shop", {}, *places, port=section.port, public_password=password)
        description = Description("shop", "unix:/none", processes=[process], stores=[store], shim_path=shim_library)
        with closing(Service(replace(description, run_directory=f"{root}/run"))) as service:
            service.start_databases()
            server = Server("postgresql", "shop", section.port, root, service, store)
            patch.setenv("PGPASSWORD", variables["PGPASSWORD"])
            assert server.run("SELECT 1", password=None) == (1,)
            with pytest.raises(ERRORS, match="authentication failed"):
                server.run("SELECT 1", "wrong")
