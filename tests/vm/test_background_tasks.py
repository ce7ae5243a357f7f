"""FastAPI's background tasks write after the reply. A cell keeps all their rows, and loses no replica."""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from images.catalog import Catalog
from tests.replica_manager.services.descriptions import LOOP_PACKAGES
from tests.replica_manager.services.sites import written_site
from tests.vm.site_cell import require_undisturbed, site_cell

pytestmark = [pytest.mark.vm, pytest.mark.long]

DESCRIPTION = """
server = "replaceable"
reads = ["/"]
[asgi]
app = "shop:app"
directory = "/srv"
[postgresql]
database = "shop"
[[step]]
name = "creating the table"
user = "www-data"
run = "psql shop -c 'CREATE TABLE notes (id serial PRIMARY KEY, number int, code float)'"
[[file]]
path = "/srv/shop.py"
content = '''
import asyncpg, random
from fastapi import BackgroundTasks, FastAPI, Request
app = FastAPI()

@app.on_event("startup")
async def connect():
    app.state.pool = await asyncpg.create_pool(host="/run/postgresql", database="shop", min_size=0, max_size=2)

async def store(number):
    if number % 10 == 2:
        await app.state.pool.execute("SELECT pg_sleep(0.1)")
    for _ in range(5):
        async with app.state.pool.acquire() as database, database.transaction():
            await database.execute("INSERT INTO notes (number, code) VALUES ($1, $2)", number, random.random())

@app.api_route("/notes/{number}", methods=["GET", "POST"])
def add(number: int, tasks: BackgroundTasks, request: Request):
    tasks.add_task(store, number)
    return [request.client.host, random.random()]

@app.get("/counts")
async def counts():
    return [list(row) for row in await app.state.pool.fetch("SELECT number, count(*) FROM notes GROUP BY 1 ORDER BY 1")]
'''
"""


@pytest.mark.timeout(3600)
def test_200_requests_keep_every_row(directory: Path, catalog: Catalog, tmp_path: Path) -> None:
    site = written_site(tmp_path, f'name = "background-tasks"{LOOP_PACKAGES}{DESCRIPTION}')
    with site_cell(directory, catalog, site) as cell:

        def add(number: int) -> None:
            """A GET is first tried in a lane, where only its background task finds out that it must write."""
            status, text = cell.fetch(f"/notes/{number}", "POST" if number % 7 else "GET")
            assert (status, text.startswith('["127.0.0.1"')) == (200, True), text

        for number in range(100):
            add(number)
        with ThreadPoolExecutor(4) as pool:  # These may be grouped.
            list(pool.map(add, range(100, 200)))
        assert json.loads(cell.fetch("/counts")[1]) == [[number, 5] for number in range(200)]
        assert cell.events("stray_change") == []
        require_undisturbed(cell)
