"""The data of a container image moves in and out, and follows the image to a new tag."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection

import pytest

from images.catalog import Catalog, Image
from replica_manager.config.loader import load
from replica_manager.services.site import open_site
from tests.containers.local_images import PYTHON, TOOLS, base_layer, directory, write_image
from tests.exec_wrapper.stores.files.replication import kept_connection
from tests.images.conftest import BUILDER
from tests.vm.operated_site import Site, new_site
from tests.vm.site_cell import REPLACEABLE

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.needs(*BUILDER, *TOOLS), pytest.mark.timeout(1800)]

DESCRIPTION = """
name = "tagged"
state = ["/app/site.db", "/app/later.json"]
state_exclude = ["/data/*.log"]
warm_up = ["/"]
environment = { GREETING = "hello" }
[container]
image = "docker-archive:TAG.tar"
migrate = [["python3", "site_code.py", "command"]]
[postgresql]
database = "shop"
user = "shop"
host = "db"
trust = true
"""
ENTRY = """#!/bin/sh -e
date >>/data/start.log
if [ "$1" = gunicorn ]; then python3 site_code.py entry; echo $$ >/data/server.pid; fi
exec "$@"
"""
CODE = """
import os, pathlib, sqlite3, sys, psycopg2

def run(statement):
    connection = psycopg2.connect(host="db", user="shop", dbname="shop")
    with connection, connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.description and cursor.fetchall()

def app(request, start_response):
    database = sqlite3.connect("site.db", isolation_level=None)
    if request["REQUEST_METHOD"] == "POST":
        run("INSERT INTO orders (item) VALUES ('tea')")
        database.execute("INSERT INTO t (x) VALUES (8)")
        pathlib.Path("/data/upload").write_text("changed")
    start_response("200 OK", [])
    return [repr(run("SELECT * FROM orders") + database.execute("SELECT * FROM t").fetchall()).encode()]

if sys.argv[1:] == ["entry"]:
    if not run("SELECT to_regclass('orders')")[0][0]:
        run("CREATE TABLE orders (item text PRIMARY KEY)")
    if os.environ["TAG"] == "2" and not run("SELECT 1 FROM pg_attribute WHERE attname = 'price'"):
        run("ALTER TABLE orders ADD price int DEFAULT 5")
elif sys.argv[1:] == ["command"]:
    database = sqlite3.connect("site.db", isolation_level=None)
    database.execute("CREATE TABLE IF NOT EXISTS t (x)")
    if os.environ["TAG"] == "2" and len(database.execute("SELECT * FROM t").description) == 1:
        database.execute("ALTER TABLE t ADD y DEFAULT 'new'")
"""


def build(site: Site, catalog: Catalog, tag: str, settings: str) -> Image:
    files = {"app": directory(1000), "data": directory() | {"mode": 0o777}, "app/site_code.py": CODE, "entry": ENTRY}
    write_image(
        site.directory / f"{tag}.tar",
        base_layer(*PYTHON),
        files,
        Entrypoint=["/entry"],
        Cmd=["gunicorn", "--bind=:8000", "site_code:app"],
        Env=[f"TAG={tag}"],
        User="app",
        WorkingDir="/app",
        ExposedPorts={"8000/tcp": {}},
        Volumes={"/data": {}},
    )
    (site.directory / "service.toml").write_text(settings + DESCRIPTION.replace("TAG", tag))
    return open_site(site.directory, catalog).build(catalog)


def ask(site: Site, method: str) -> str:
    with closing(HTTPConnection(load(site.directory / "spare.toml").server[0].public_address)) as connection:
        connection.request(method, "/")
        return connection.getresponse().read().decode()


@pytest.fixture(scope="module", params=["", REPLACEABLE], ids=["kept", "replaceable"])
def settings(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def site(catalog: Catalog, settings: str) -> Iterator[Site]:
    with new_site() as site:
        site.use(build(site, catalog, "1", settings))
        yield site


@pytest.mark.parametrize(
    ("options", "expected"),
    [((), "1000 /app hello"), (("--no-start", "--user", "0"), "0 /app hello"), (("--no-start", "--guest"), "0 /")],
)
def test_a_shell_is_like_a_process_of_the_container(site: Site, options: tuple[str, ...], expected: str) -> None:
    output = site.spare("service", "shell", *options, "sh", "-c", "echo $(id -u) $PWD $GREETING; exit 7", code=7)
    assert expected in output.splitlines()


def test_a_volume_is_not_reported_as_outside_the_stores(site: Site) -> None:
    assert "No file was written outside the stores" in site.spare("service", "get")


def test_only_an_upgrade_moves_the_data_to_a_tag_that_migrates(site: Site, catalog: Catalog, settings: str) -> None:
    (site.directory / "old").mkdir()
    for name in ("upload", "old.log"):
        (site.directory / "old" / name).write_text("text")
    with kept_connection(site.directory / "old.db") as run:
        run("INSERT INTO t VALUES (7)")
    output = site.spare("service", "import", "--files", "/data=old", "--files", "/app/site.db=old.db", "--yes")
    assert "state_exclude: /data/old.log" in output
    assert ask(site, "POST") == "[('tea',), (7,), (8,)]"

    new = build(site, catalog, "2", settings)
    assert "spare service upgrade" in site.spare("image", "roll", "--image", new.image_id, "--yes", code=1)
    assert ask(site, "GET") == "[('tea',), (7,), (8,)]"
    site.use(new)
    site.spare("service", "upgrade", "--yes")
    assert ask(site, "GET") == "[('tea', 5), (7, 'new'), (8, 'new')]"
    assert "all equal" in site.spare("checkpoint")

    site.spare("service", "dump", "exported")
    site.spare("cell", "down", "--yes")
    site.spare("service", "dump", "rescued")
    for files in (site.directory / name / "files" for name in ("exported", "rescued")):
        names = sorted(str(path.relative_to(files)) for path in files.glob("*/*"))
        assert names == ["app/later.json.absent", "app/site.db", "data/upload"]
        assert ((files / "data/upload").read_text(), (files / "data/upload").stat().st_uid) == ("changed", 1000)
        with closing(sqlite3.connect(files / "app/site.db")) as database:
            assert database.execute("SELECT x FROM t").fetchall() == [(7,), (8,)]
    site.spare("service", "import", "exported", "--to", "again.state")
