"""Makes and restores stopped cells of processes with the services and backups of a release.

Each is an archive of the cell's directory. Its keys and passwords protect nothing.

| archive | content |
| --- | --- |
| `postgresql.tar.xz` | a cell that serves `SQL`, with the files of its databases, and a state file |
| `outbox.tar.xz` | a shop with waiting mail for `RECIPIENTS` |
| `repository.tar.xz` | a cell and its restic repository: a backup, archived updates, and updates not yet uploaded |
"""

import json
import re
import shutil
import subprocess
import sys
import tarfile
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import psycopg

from benchmarks.sites.outside_costs import SENDER
from exec_wrapper.adapters.shim import compile_command
from exec_wrapper.adapters.sql.adapter import SqlAdapter
from exec_wrapper.adapters.sql.server import sql_server
from exec_wrapper.protocol.description import Description, parse_description
from exec_wrapper.protocol.sql.signing import PUBLIC_KEY
from images.services.front_key import public_half
from replica_manager.deploy.machine.loopback_ports import free_port
from tests.needs import need
from tests.operations.live_cell import LiveCell
from tests.operations.mailing_site import create_mailing_site, domain_command, set_rules
from tests.upgrade.recordings import RECORDED
from tests.upgrade.stored_files import append_all, configure, new_cell, state_digests

PASSWORD = "the-password"
SQL = (
    "CREATE TYPE mood AS ENUM ('calm', 'cross'); CREATE TYPE place AS (x int, name text)",
    "CREATE FUNCTION tidy(text) RETURNS text LANGUAGE sql IMMUTABLE RETURN lower(trim($1))",
    "CREATE TABLE notes (id serial PRIMARY KEY, owner name, title text, mood mood, at place, facts jsonb, page xml)",
    "CREATE UNIQUE INDEX ON notes (tidy(title)); CREATE TABLE visits (note int REFERENCES notes, share float8)",
    (
        "INSERT INTO notes (owner, title, mood, at, facts, page)"
        " SELECT (ARRAY['app', 'tenant'])[n % 2 + 1], 'Note ' || n,"
        " 'calm', (n, 'ü')::place, jsonb_build_object('n', n), xmlelement(name p, n) FROM generate_series(1, 50) n"
    ),
    "INSERT INTO visits VALUES (1, 0.1), (1, 0.1), (2, '-0'), (3, 'NaN'); DELETE FROM notes WHERE id > 45",
    "ALTER TABLE notes ADD body text DEFAULT 'none'; UPDATE notes SET body = repeat(title, 9000) WHERE id = 7",
    f"CREATE ROLE tenant LOGIN PASSWORD '{PASSWORD}'; GRANT SELECT ON notes TO tenant",
    "ALTER TABLE notes ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON notes USING (owner = current_user)",
    "CREATE MATERIALIZED VIEW owners AS SELECT owner, count(*) FROM notes GROUP BY 1",
)
QUERIES = (
    *(f"SELECT md5(t::text) FROM {table} t ORDER BY 1" for table in ("notes", "visits", "owners")),
    "SELECT last_value FROM notes_id_seq",
)
NEEDS = {
    "repository": ["restic"],
    "outbox": ["gcc"],
    "daemon": ["gcc"],
    "postgresql": ["gcc", "root", "/usr/lib/postgresql/*/bin/postgres"],
}
RECIPIENTS = ["first@example.test", "second@example.test"]
APPENDS = [b"in the backup,", b"archived,", b"archived later,", b"only in the cell,"]
_WRAPPED = 'listen = "http"\ndeterminism = "best-effort"\ncommand = '
_START_POSTGRESQL = """\
chmod a+x "$1"/.. "$1"/../state "$2"/../.. "$2"/.. "$2"
[ -e "$2/state" ] || [ ! -e "$1/state" ] || cp -r "$1/state" "$2"
sed "s|@DISK@|$2|g" "$1/service.json" > "$2/service.json"
exec "$3" -P -m "$4" --description "$2/service.json" serve --link "unix:$5"
"""


def make_services(directory: Path) -> None:
    """Write the archives."""
    for name, fill in (("postgresql", _fill_postgresql), ("outbox", _fill_outbox), ("repository", _fill_repository)):
        store_cell(directory / f"{name}.tar.xz", fill)


def store_cell(target: Path, fill: Callable[[LiveCell], dict]) -> None:
    """Let `fill` configure and use a new cell. Then archive its directory, with the facts that `fill` has returned."""
    with new_cell() as cell:
        facts = fill(cell)
        cell.ok("cell", "down")
        (cell.directory / "facts.json").write_text(json.dumps(facts))
        for file in cell.directory.rglob("spare.toml"):
            text = file.read_text().replace(sys.executable, "PYTHON").replace(str(file.parent), "HERE")
            file.with_name("template.toml").write_text(re.sub(r"(?<=127\.0\.0\.1:)\d+", "PORT", text))
        with tarfile.open(target, "w:xz", preset=9) as archive:
            # Files of the same name follow each other, so that the copies of four replicas compress well.
            for path in sorted(cell.directory.rglob("*"), key=lambda path: (path.is_file(), path.name)):
                relative = path.relative_to(cell.directory)
                if not _is_of_this_machine(relative):
                    archive.add(path, relative, recursive=False)


def _is_of_this_machine(path: Path) -> bool:
    names = {"domain", "run", "sockets", "spare.toml", "service.json", "shim.so", "postmaster.opts"}
    return path.suffix in (".log", ".console") or not names.isdisjoint(path.parts)


def restore_service(cell: LiveCell, version: int, name: str, install: Callable | None = None) -> dict:
    """Put the stored cell in the place of `cell`, with today's code in its domains. Return the recorded facts."""
    need("xz", *NEEDS.get(name, ()))
    subprocess.run(["tar", "-xf", RECORDED / f"version-{version}/{name}.tar.xz", "-C", cell.directory], check=True)
    if name in ("outbox", "postgresql"):
        install_domain(cell, name)
    elif install is not None:
        install(cell)
    configure_as_stored(cell)
    return json.loads((cell.directory / "facts.json").read_text())


def configure_as_stored(cell: LiveCell) -> None:
    configure(cell, (cell.directory / "template.toml").read_text().replace("HERE", str(cell.directory)))


def install_domain(cell: LiveCell, name: str) -> None:
    """Write what takes the place of an image."""
    domain, shim = cell.directory / "domain", str(cell.directory / "shim.so")
    for old in (domain, cell.directory / "site"):
        shutil.rmtree(old, ignore_errors=True)
    subprocess.run(compile_command(shim), check=True)
    if name == "outbox":
        create_mailing_site(cell.directory, shim, sys.executable)
        set_rules(cell.directory, f'[mail]\nsenders = ["{SENDER}"]\n')
        return
    secrets = cell.directory / "secrets"
    (secrets / PUBLIC_KEY).write_bytes(public_half((secrets / "front_key").read_bytes()))
    places = {"directory": "@DISK@/db", "socket_directory": "@DISK@/sockets"}
    server, store = sql_server("app", str(secrets), None, "@DISK@/run", **places)
    places = {"state_directory": "@DISK@/state", "run_directory": "@DISK@/run", "shim_path": shim}
    description = Description(
        "postgresql", "", processes=[server], stores=[store], request_timeout_ms=600_000, **places
    )
    domain.mkdir()
    (domain / "service.json").write_text(description.to_json())
    (domain / "start").write_text(_START_POSTGRESQL)


def configure_wrapped(cell: LiveCell, rest: str = "") -> None:
    lines = _WRAPPED + json.dumps(domain_command(cell.directory / "domain", sys.executable))
    rest = f"stall_start_ms = 5000\nstall_max_ms = 300000\n{rest}"
    written = LiveCell(cell.directory, rest=rest, service_lines=lines, crash_ms=30_000, is_http=True)
    configure(cell, written.file.read_text().replace("boot_ms = 60000", "boot_ms = 240000"))


@contextmanager
def sql_session(cell: LiveCell, user: str = "app") -> Iterator[psycopg.Connection]:
    """Start a proxy, and connect to it."""
    port = free_port()
    command = [sys.executable, "-m", "replica_manager", "proxy", "-c", cell.file, "--state-dir", cell.directory / "run"]
    with subprocess.Popen([*command, f"--postgres-listen=127.0.0.1:{port}"], stderr=subprocess.PIPE) as front:
        try:
            assert any(b"listening" in line for line in front.stderr)
            with closing(psycopg.connect(f"postgres://{user}:{PASSWORD}@127.0.0.1:{port}/app", autocommit=True)) as db:
                yield db
        finally:
            front.terminate()


def rows_of(db: psycopg.Connection) -> list[list]:
    """Return the results of `QUERIES`."""
    return [[value for (value,) in db.execute(query)] for query in QUERIES]


def _fill_postgresql(cell: LiveCell) -> dict:
    (cell.directory / "secrets").mkdir()
    (cell.directory / "secrets/password").write_text(PASSWORD)
    (cell.directory / "secrets/front_key").write_text("the-key-of-the-front-of-a-stored-cell")
    install_domain(cell, "postgresql")
    domain = cell.directory / "domain"  # All replicas begin with one state, because a password gets a random salt.
    cell.directory.chmod(0o755)
    SqlAdapter(parse_description((domain / "service.json").read_text().replace("@DISK@", str(domain)))).close()
    configure_wrapped(cell)
    cell.ok("cell", "up")
    with sql_session(cell) as db:
        for statement in SQL:
            db.execute(statement)
        rows = rows_of(db)
    cell.ok("state", "export", str(cell.directory / "backup.state"))
    return {"rows": rows}


def _fill_outbox(cell: LiveCell) -> dict:
    install_domain(cell, "outbox")
    address = f"127.0.0.1:{free_port()}"
    configure_wrapped(cell, f'[gateway]\naddress = "{address}"\nservice = "site"\n')
    cell.ok("cell", "up")
    for recipient in RECIPIENTS:
        urllib.request.urlopen(f"http://{address}/quotes", f"email={recipient}".encode()).close()
    return json.loads(cell.ok("outbox", "-o", "json"))


def _fill_repository(cell: LiveCell) -> dict:
    written = LiveCell(cell.directory, rest='[backup]\nrepository = "vault"\n', crash_ms=30_000)
    configure(cell, written.file.read_text())
    cell.ok("backup", "--init")
    cell.ok("cell", "up")
    points = []
    for value in APPENDS[:-1]:
        append_all(cell, [value])
        points.append({"digest": state_digests(cell)[0], "until": cell.ask(0)["delivered"] + 1})
        cell.ok("backup", *(["--updates"] if value != APPENDS[0] else []))
    append_all(cell, APPENDS[-1:])
    return {"points": points}
