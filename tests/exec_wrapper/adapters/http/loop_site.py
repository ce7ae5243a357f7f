"""An ASGI site whose pages write a note after their reply, each in another way."""

import asyncio
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from queue import Queue

import anyio.to_thread

TASKS, QUEUES = [], []
JOBS = Queue()


def write(name):
    Path(os.environ["NOTES"], name).write_text(f"{random.random()} {os.urandom(16).hex()}")


async def sleep(name):
    await asyncio.sleep(0.03)
    await asyncio.sleep(0.03)
    write(name)


async def task(name):
    TASKS.append(asyncio.create_task(sleep(name)))


async def timer(name):
    loop = asyncio.get_running_loop()
    loop.call_at(loop.time() + 0.03, loop.call_later, 0.03, write, name)


async def executor(name):
    await asyncio.get_running_loop().run_in_executor(None, time.sleep, 0.03)
    await sleep(name)


async def pooled(name):
    """From the second request on, the executor's thread is older than the request."""
    await asyncio.to_thread(threading.Event().wait, 0.2)
    write(name)


async def long_job(name):
    """Starlette runs a synchronous background task in this way."""
    await anyio.to_thread.run_sync(time.sleep, 5.1)
    await sleep(name)


async def overlong_job(_name):
    await asyncio.to_thread(threading.Event().wait, 3600)


async def older_job(name):
    JOBS.put(name)


async def consume_in_thread():
    pool = ThreadPoolExecutor(1)

    async def take():
        return await asyncio.get_running_loop().run_in_executor(pool, JOBS.get, True, 3600)

    while name := await asyncio.create_task(take()):
        write(name)


async def blocking(name):
    for _ in range(3):
        await asyncio.sleep(0.01)
        time.sleep(0.02)
    write(name)


async def timeout(name):
    with suppress(asyncio.TimeoutError):
        await asyncio.wait_for(asyncio.Event().wait(), 0.05)
    write(name)


async def unregistered(name):
    await asyncio.Task(timeout(name))


async def queue(name):
    QUEUES[0].put_nowait(name)


async def leftovers(name):
    loop = asyncio.get_running_loop()
    loop.call_later(1, write, "cancelled").cancel()
    loop.call_later(3600, write, "distant")
    TASKS.append(asyncio.create_task(asyncio.Event().wait()))
    write(name)


async def endless(name):
    TASKS.append(asyncio.create_task(tick()))
    write(name)


async def tick():
    while True:
        await asyncio.sleep(0.04)


async def consume():
    while True:
        with suppress(asyncio.TimeoutError):
            await sleep(await asyncio.wait_for(QUEUES[0].get(), 4))


async def app(scope, receive, send):
    if scope["type"] == "lifespan":
        QUEUES.append(asyncio.Queue())
        TASKS.extend(map(asyncio.create_task, (tick(), consume(), consume_in_thread())))
        for _ in ("startup", "shutdown"):
            await send({"type": (await receive())["type"] + ".complete"})
        JOBS.put(None)
        return
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": b"%f" % random.random()})
    if scope["path"] != "/":
        await globals()[scope["path"][1:]]("by-" + scope["path"][1:])
    else:  # The barrier comes when the adapter has waited. Until the request ends, the clock shows for how long.
        Path(os.environ["NOTES"]).with_name("barrier-time").write_text(str(time.time()))
