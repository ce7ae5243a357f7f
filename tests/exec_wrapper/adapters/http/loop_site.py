"""An ASGI site with a timer that never stops. Its pages write a note after their reply, each in another way."""

import asyncio
import os
import random
from pathlib import Path

TASKS = []


def write(name):
    Path(os.environ["NOTES"], name).write_text(f"{random.random()} {os.urandom(16).hex()}")


async def busy(name):
    for _ in range(2000):
        await asyncio.sleep(0)
    write(name)


async def task(name):
    TASKS.append(asyncio.create_task(busy(name)))


async def executor(name):
    await asyncio.to_thread(sum, range(10**6))
    write(name)


async def timer(name):
    """The timer writes once the test has created the file `go`."""
    while not Path(os.environ["NOTES"]).with_name("go").exists():
        await asyncio.sleep(0.05)
    write(name)


async def tick():
    while True:
        await asyncio.sleep(0.04)


async def app(scope, receive, send):
    if scope["type"] == "lifespan":
        TASKS.append(asyncio.create_task(tick()))
        for _ in ("startup", "shutdown"):
            await send({"type": (await receive())["type"] + ".complete"})
        return
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": b"%f" % random.random()})
    if scope["path"] != "/":
        await globals()[scope["path"][1:]]("by-" + scope["path"][1:])
