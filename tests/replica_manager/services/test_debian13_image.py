"""`[mariadb]` and `[postgresql]` in an image of Debian 13, with that release's clients."""

from pathlib import Path

import pytest

from exec_wrapper.protocol.wire import SEED_BYTES
from replica_manager.services.instance import Instance
from replica_manager.state.moving import Mover, Target, find_sources
from tests.images.conftest import BUILDER
from tests.replica_manager.services.sites import CATALOG, REQUEST, TIME_US, written_site

pytestmark = [pytest.mark.netns, pytest.mark.needs(*BUILDER), pytest.mark.long]

SITE = """
name = "databases-trixie"
release = "trixie"
packages = ["python3-mysqldb"]
[mariadb]
database = "site"
[postgresql]
database = "site"
[gunicorn]
app = "visits:application"
directory = "/srv"
[[file]]
path = "/srv/visits.py"
content = '''
from contextlib import closing
import MySQLdb, psycopg2

def visit(connection, random):
    with closing(connection):
        cursor = connection.cursor()
        cursor.execute(f"INSERT INTO visit (at, luck) VALUES (now(), {random}())")
        cursor.execute("SELECT version(), visit.* FROM visit ORDER BY id")
        connection.commit()
        return repr(cursor.fetchall()).encode()

def application(environment, start_response):
    start_response("200 OK", [])
    first = visit(MySQLdb.connect(user="www-data", db="site"), "rand")
    return [first, visit(psycopg2.connect("dbname=site"), "random")]
'''
[[step]]
name = "creating the tables"
user = "www-data"
run = '''
table="CREATE TABLE visit (id serial PRIMARY KEY, at timestamp(6), luck float8)"
mariadb site -e "$table"
/usr/lib/postgresql/17/bin/psql site -c "$table"
'''
"""


def test_replicas_agree_and_the_data_can_be_dumped_and_imported(tmp_path: Path) -> None:
    image = written_site(tmp_path, SITE).build(CATALOG)
    outcomes = []
    for _ in range(2):
        with Instance(CATALOG, image) as instance:
            wrapper = instance.start().connect()
            results = [wrapper.execute(REQUEST, TIME_US + step, bytes([step + 1]) * SEED_BYTES) for step in range(2)]
            outcomes.append([(one.reply, one.update) for one in results])
    assert outcomes[0] == outcomes[1]
    reply, update = outcomes[0][1]
    assert all(word in reply for word in (b"11.8", b"PostgreSQL 17", b"datetime(2030,")), reply
    assert update.count(b"visit") >= 2

    mover = Mover(CATALOG, image, print)
    first, second = (Target(tmp_path / name, "cell", 1 << 20) for name in ("first.state", "second.state"))
    dumps = []
    for kind in ("mariadb", "postgresql"):
        (tmp_path / f"{kind}.sql").write_text("CREATE TABLE kept (id int PRIMARY KEY);\nINSERT INTO kept VALUES (7);\n")
        dumps.append(f"{kind}={tmp_path}/{kind}.sql")
    digest = mover.import_site(find_sources(mover.description, None, dumps, []), [], first)
    mover.dump(first.path, tmp_path / "dump")
    assert mover.import_site(find_sources(mover.description, tmp_path / "dump", [], []), [], second) == digest
