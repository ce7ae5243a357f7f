"""A site on MariaDB under the generic adapter, for domains that are child processes.

Its state is generated once, and each new domain starts from a copy of those files, as it would from an image. Sending
gigabytes through a cell, or packing them into an image, would take far longer than the measurements.

    python -m benchmarks.recovery.mariadb_site wrap SEED DISK LINK      a domain
    python -m benchmarks.recovery.mariadb_site serve DIRECTORY          its HTTP server, with the sockets in DIRECTORY

`POST /ID` edits a row of the large table, and replies with the number of edits so far. `PUT /ID` does not count
its edit, so its cost stays constant.
"""

import socketserver
import subprocess
import sys
import tempfile
from contextlib import closing
from dataclasses import replace
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pymysql

from exec_wrapper.adapters.__main__ import main as run_adapter
from exec_wrapper.adapters.http.service import Service
from exec_wrapper.adapters.shim import compile_command
from exec_wrapper.adapters.state import make_state
from exec_wrapper.protocol.description import Description, Directory, Process
from exec_wrapper.stores.mariadb.connection import Connection
from exec_wrapper.stores.sql_servers import mariadb_server

MODULE = "benchmarks.recovery.mariadb_site"
ROWS_PER_MIB = 512
"""A row has 2 KiB of text."""
_DATABASE = "site"
_TABLES = (
    b"CREATE TABLE page (id int PRIMARY KEY, version int, body varchar(2048)) CHARSET latin1",
    b"CREATE TABLE edit (id int AUTO_INCREMENT PRIMARY KEY, page int)",
)
_FILL = b"INSERT INTO page SELECT seq, 0, REPEAT(MD5(seq), 64) FROM seq_1_to_%d"


def generate(seed: Path, size_mib: int) -> None:
    """Create the directory `seed` with the files of a domain whose rows have this size."""
    seed.mkdir(parents=True)
    subprocess.run(compile_command(str(seed / "shim.so")), check=True)
    with tempfile.TemporaryDirectory(prefix="spare-") as run:
        description = _describe(seed, Path(run))
        with closing(Service(description)) as service, closing(make_state(description, is_resumable=True)) as state:
            state.start(service)
            with closing(Connection(f"{run}/mysqld.sock", _DATABASE)) as connection:
                for statement in (*_TABLES, _FILL % (size_mib * ROWS_PER_MIB)):
                    connection.query(statement)
            state.stores["mariadb"].open()
            state.adopt(1)
            state.sync()


def _describe(files: Path, run: Path) -> Description:
    """The server runs as root, because no other user can enter the directory of a domain's disk."""
    server, store = mariadb_server(_DATABASE, directory=f"{files}/db", socket_directory=str(run))
    command = [*server.command, "--user=root", f"--log-error={files}/mariadb.log"]
    prepare = ["/bin/sh", "-c", 'output=$("$@" 2>&1) || { echo "$output"; exit 1; }', "quiet", *server.prepare_command]
    directories = [Directory(f"{files}/db"), Directory(str(run))]
    server = replace(server, user="root", command=command, prepare_command=prepare, directories=directories)
    address, code = f"unix:{run}/http.sock", str(Path(__file__).parents[2])
    site = Process("site", [sys.executable, "-m", MODULE, "serve", str(run)], "root", {}, code, ready_address=address)
    return Description(
        "pages",
        address,
        processes=[server, site],
        stores=[store],
        state_directory=f"{files}/state",
        run_directory=str(run),
        shim_path=f"{files}/shim.so",
    )


def _wrap(seed: str, disk: str, link: str) -> int:
    files, run = Path(disk, "site"), Path(link.removeprefix("unix:")).with_suffix(".run")
    if not files.exists():
        subprocess.run(["/bin/cp", "-aT", "--reflink=auto", seed, f"{files}.new"], check=True)
        Path(f"{files}.new").rename(files)
    (files / "service.json").write_text(_describe(files, run).to_json())
    return run_adapter(["--description", f"{files}/service.json", "serve", "--link", link])


def _serve(run: str) -> None:
    database = pymysql.connect(unix_socket=f"{run}/mysqld.sock", user="www-data", database=_DATABASE, ssl_disabled=True)

    class Handler(BaseHTTPRequestHandler):
        def do_PUT(self) -> None:
            with database.cursor() as cursor:
                cursor.execute("UPDATE page SET version = version + 1 WHERE id = %s", [int(self.path[1:])])
            database.commit()
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

        def do_POST(self) -> None:
            with database.cursor() as cursor:
                cursor.execute("UPDATE page SET version = version + 1 WHERE id = %s", [int(self.path[1:])])
                cursor.execute("INSERT INTO edit (page) VALUES (%s)", [int(self.path[1:])])
                cursor.execute("SELECT count(*) FROM edit")
                body = b"%d" % cursor.fetchall()[0][0]
            database.commit()
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))

    socketserver.UnixStreamServer(f"{run}/http.sock", Handler).serve_forever()


if __name__ == "__main__":
    if sys.argv[1] == "wrap":
        sys.exit(_wrap(*sys.argv[2:]))
    _serve(sys.argv[2])
