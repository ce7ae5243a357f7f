"""An ordinary PostgreSQL with the locale, the time zone and the kind of owner that a cell has."""

import os
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import psycopg

from exec_wrapper.stores.sql_servers import POSTGRESQL_PROGRAMS
from tests.exec_wrapper.database_servers import DATABASE, USER, database_server

Environment = Mapping[str, str]
"""The variables of libpq that select a database."""


class Plain:
    def __init__(self, superuser: psycopg.Connection) -> None:
        self._superuser = superuser

    def empty_database(self, name: str = "app") -> Environment:
        """Replace the database, and remove the roles that its clients have created."""
        execute = self._superuser.execute
        execute(f'DROP DATABASE IF EXISTS "{name}" (FORCE)')
        created = "SELECT oid::regrole::text FROM pg_authid WHERE oid > (SELECT oid FROM pg_authid WHERE rolname = %s)"
        for (role,) in execute(created, [USER]).fetchall():
            execute(f"DROP ROLE {role}")
        execute(f'CREATE ROLE "{name}" LOGIN CREATEROLE')
        execute(f'CREATE DATABASE "{name}" OWNER "{name}" STRATEGY file_copy')
        return {"PGHOST": self._superuser.info.host, "PGPORT": "5432", "PGUSER": name, "PGDATABASE": name}


@contextmanager
def plain_server() -> Iterator[Plain]:
    with (
        database_server("postgresql") as store,
        psycopg.connect(
            host=store.options["socket_directory"], port=5432, user="root", dbname=DATABASE, autocommit=True
        ) as superuser,
    ):
        Path(store.options["data_directory"], "pg_hba.conf").write_text("local all all trust\n")
        superuser.execute("SELECT pg_reload_conf()")
        yield Plain(superuser)


def run_client(environment: Environment, *command: str | Path, stdin: str = "", check: bool = True) -> str:
    """Return what a program prints on both of its outputs."""
    done = subprocess.run(
        command,
        env={"PATH": f"{POSTGRESQL_PROGRAMS}:{os.environ['PATH']}", "LC_ALL": "C.UTF-8", **environment},
        input=stdin.encode(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    output = done.stdout.decode(errors="backslashreplace")
    assert not check or done.returncode == 0, output[-4000:]
    return output
