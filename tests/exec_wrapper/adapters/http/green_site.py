"""A WSGI site whose pages write a note in a greenlet. The worker must have patched the standard library."""

import os
import queue as queues
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

spawn_later = sys.modules["gevent"].spawn_later if "gevent" in sys.modules else sys.modules["eventlet"].spawn_after
JOBS = queues.Queue()


def write(name):
    Path(os.environ["NOTES"], name).write_text(f"{random.random()} {os.urandom(16).hex()}")


def sleep(name):
    time.sleep(0.1)
    time.sleep(0.1)
    write(name)


def timer(name):
    spawn_later(0.1, spawn_later, 0.1, write, name)


def timeout(name):
    threading.Event().wait(0.2)
    write(name)


def queue(name):
    JOBS.put(name)


def leftovers(name):
    event = threading.Event()
    spawn_later(0.01, event.set)
    event.wait(4)
    spawn_later(3600, write, "distant")
    write(name)


def long_job(name):
    ThreadPoolExecutor().submit(lambda: time.sleep(5.1) or sleep(name))


def endless(name):
    write(name)
    tick()


def tick():
    while True:
        time.sleep(0.04)


def repeat():
    spawn_later(0.04, repeat)


def consume():
    while True:
        with suppress(queues.Empty):
            sleep(JOBS.get(timeout=4))


def app(request, start):
    if page := request["PATH_INFO"][1:]:
        spawn_later(0, globals()[page], "by-" + page)
    else:
        Path(os.environ["NOTES"]).with_name("barrier-time").write_text(str(time.time()))
    start("200 OK", [])
    return [b"ok"]


for older in (tick, repeat, consume):
    spawn_later(0, older)
