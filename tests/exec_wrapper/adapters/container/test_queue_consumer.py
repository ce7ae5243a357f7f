"""A read may hand work to a task that is older than the request, and that no hook counts."""

from dataclasses import replace

import pytest

from exec_wrapper.stores.sql_servers import postgresql_server
from tests.exec_wrapper.adapters.container.conftest import Box
from tests.exec_wrapper.database_servers import NEEDS

pytestmark = [pytest.mark.db, pytest.mark.long, pytest.mark.needs(*NEEDS["postgresql"])]

APPLICATION = r"""
import asyncio, contextlib, psycopg2, urllib.parse
from psycopg2.extensions import POLL_OK

async def sql(statement):
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    with contextlib.closing(psycopg2.connect("host=127.0.0.1 user=shop", async_=True)) as connection:
        while connection.poll() != POLL_OK:
            pass
        cursor = connection.cursor()
        cursor.execute(statement)
        loop.add_reader(connection.fileno(), readable.set)
        await readable.wait()
        loop.remove_reader(connection.fileno())
        while connection.poll() != POLL_OK:
            pass
        return cursor.description and cursor.fetchall()

async def serve(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError):
        query = urllib.parse.unquote((await reader.readuntil(b"\r\n\r\n")).split()[1][2:])
        result = await (jobs.put(query) if query.startswith("INSERT") else sql(query or "SELECT 1"))
        writer.write(b"HTTP/1.0 200 OK\r\n\r\n%r" % (result,))

async def main():
    await asyncio.start_server(serve, "127.0.0.1", 80)
    while job := await jobs.get():
        with contextlib.suppress(psycopg2.Error):
            await sql("SELECT count(*) FROM generate_series(1, 1000000)")
            await sql(job)

jobs = asyncio.Queue()
asyncio.run(main())
"""


def test_a_read_is_declined_if_a_consumer_reads_and_then_writes(box: Box) -> None:
    plain = box.describe("exec python3 main.py", {"app/main.py": APPLICATION})
    server, store = postgresql_server("shop", "shop", {}, f"{box.place}/db", f"{box.place}/sockets", port=5432)
    site = box.start(replace(plain, processes=[server, *plain.processes], stores=[store]))
    assert site.execute("CREATE TABLE visits (id int)").update
    assert site.read("SELECT 1") != [None]
    assert site.read("INSERT INTO visits VALUES (1)") == [None]
    assert site.execute("INSERT INTO visits VALUES (1)").update
