"""In each store, one changed byte on a passive container's disk is found and repaired with no command given."""

import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from images.build import build
from images.catalog import Catalog, Image
from replica_manager.lab.cell import LocalCell, ignore, loopback_members, spare_command, write_config
from replica_manager.services.site import open_site
from tests.operations.test_damage_at_rest import require_repair
from tests.vm.probe_cell import PROBE_SITE
from tests.vm.site_cell import CELL, spare

pytestmark = [pytest.mark.vm, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(3600)]
SCRUBS = "[gateway]\nenabled = false\n[recovery]\nscrub_interval_s = 5\n"
MORE_STORES = """
[redis]
[mail]
senders = ["site@example.test"]
[[command]]
name = "fill"
command = ["sh", "-e", "/srv/fill"]
[[file]]
path = "/srv/fill"
content = '''
redis-cli set key genuine
printf 'From: site@example.test\\nSubject: genuine\\n\\ngenuine\\n' | /usr/sbin/sendmail user@example.test
'''
"""
FILES = {
    "mariadb": "data/ibdata1",
    "postgresql": "data/base/*/*",
    "files": "site/tokens",
    "sqlite": "site/site.db",
    "redis": "data/appendonlydir/*",
    "outbox": "outside/*",
    "journal": "journal",
}
WRITE_PAGES = {
    "mariadb": ["mariadb", "-e", "SET GLOBAL innodb_log_file_size = @@innodb_log_file_size + 4096"],
    "postgresql": ["psql", "template1", "root", "-c", "CHECKPOINT"],
}


@contextmanager
def scrubbing_cell(directory: Path, catalog: Catalog, image: Image) -> Iterator[LocalCell]:
    place = directory / str(time.monotonic_ns())
    place.mkdir()
    values = {"image": image.image_id, "images": catalog.directory, "request_bytes_max": 16 << 20}
    text = CELL.format(process=place.name[-8:], mode="spare", **values) + SCRUBS + loopback_members(is_http=True)
    with LocalCell(write_config(place / "cell.toml", text)).running() as cell:
        yield cell


def run(cell: LocalCell, *command: str) -> None:
    subprocess.run(spare_command("service", "run", "-c", str(cell.file), *command), check=True)


def write_pages(cell: LocalCell, store: str, server: int) -> None:
    """New rows are at first only in a database's log. A suspended replica answers when the next scrub wakes it."""
    enter = ["nsenter", "--all", "--root", "--wd", f"--target={cell.domain_pid(cell.domain(server, 'passive'))}"]
    subprocess.run([*enter, *WRITE_PAGES[store]], check=True)


@pytest.fixture(scope="module")
def site_image(directory: Path, catalog: Catalog) -> Image:
    site = shutil.copytree(PROBE_SITE, directory / "site")
    (site / "service.toml").write_text((site / "service.toml").read_text() + MORE_STORES)
    return open_site(site, catalog).build(catalog)


def test_each_store_of_a_site(directory: Path, catalog: Catalog, site_image: Image) -> None:
    with scrubbing_cell(directory, catalog, site_image) as cell:
        run(cell, "fill")
        for number, (store, pattern) in enumerate(FILES.items()):
            if store in WRITE_PAGES:
                write_pages(cell, store, number % 2)
            require_repair(cell, pattern, b"genuine", server=number % 2)


def test_an_index_of_a_database_for_sql_clients(directory: Path, catalog: Catalog) -> None:
    with scrubbing_cell(directory, catalog, open_site("postgresql", catalog).build(catalog)) as cell:
        script = "CREATE TABLE t AS SELECT 'genuine' AS name; CREATE INDEX ON t (upper(name))"
        run(cell, "psql", "-c", script)
        spare(cell, "checkpoint")
        write_pages(cell, "postgresql", 0)
        require_repair(cell, FILES["postgresql"], b"GENUINE")


@pytest.mark.parametrize(("recipe", "files"), [("rubis-mariadb", "rubis/users.ibd"), ("rubis-postgres", "base/*/*")])
def test_the_database_of_rubis(directory: Path, catalog: Catalog, recipe: str, files: str) -> None:
    with scrubbing_cell(directory, catalog, build(recipe, catalog, ignore)) as cell:
        # Fill the buffers. Otherwise a comparison may read the page first, which stops the replica without this alarm.
        spare(cell, "checkpoint")
        require_repair(cell, files, b"password7")
