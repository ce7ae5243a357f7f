"""A server on Trio whose pages write a note after their reply. Its argument is the path of its socket."""

import os
import random
import sys
import time
from pathlib import Path

import trio

SENDER, JOBS = trio.open_memory_channel(1)


def write(name):
    Path(os.environ["NOTES"], name).write_text(f"{random.random()} {os.urandom(16).hex()}")


async def sleep(name):
    await trio.sleep(0.1)
    await trio.sleep(0.1)
    write(name)


async def timer(name):
    """The order of the tasks decides which note gets which number."""

    async def note(number):
        write(f"{name}-{number}")

    for turn in range(8):
        await trio.sleep_until(trio.current_time() + 0.03)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(note, 2 * turn)
            nursery.start_soon(note, 2 * turn + 1)


async def timeout(name):
    with trio.move_on_after(0.2):
        await trio.sleep_forever()
    write(name)


async def queue(name):
    SENDER.send_nowait(name)


async def leftovers(name):
    with trio.move_on_after(4):
        write(name)
    await trio.sleep(3600)


async def endless(name):
    write(name)
    await tick()


async def long_job(name):
    await trio.to_thread.run_sync(time.sleep, 5.1)
    write(name)


async def overlong_job(_name):
    await trio.to_thread.run_sync(time.sleep, 3600)


async def tick():
    while True:
        await trio.sleep(0.04)


async def consume():
    while True:
        with trio.move_on_after(4) as waiting:
            name = await JOBS.receive()
        if not waiting.cancelled_caught:
            await sleep(name)


async def serve(stream):
    async with stream:
        if not (request := await stream.receive_some()):
            return
        if not (page := request.split()[1][1:].decode()):
            Path(os.environ["NOTES"]).with_name("barrier-time").write_text(str(time.time()))
        await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
    if page:
        await globals()[page]("by-" + page)


async def main():
    listener = trio.socket.socket(trio.socket.AF_UNIX)
    await listener.bind(sys.argv[1])
    listener.listen()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(tick)
        nursery.start_soon(consume)
        await trio.serve_listeners(serve, [trio.SocketListener(listener)])


if __name__ == "__main__":
    Path(sys.argv[1]).unlink(missing_ok=True)
    trio.run(main)
