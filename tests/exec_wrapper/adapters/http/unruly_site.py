"""A WSGI site that misbehaves on request.  It keeps files in the directory `$NOTES`."""

import itertools
import os
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

NOTES = Path(os.environ["NOTES"])
pool = ThreadPoolExecutor(1)


def write_later(name: str) -> None:
    time.sleep(0.1)
    (NOTES / name).write_text(f"{time.time()} {os.urandom(4).hex()}")


def detach(script: str, name: str) -> None:
    subprocess.run(["setsid", "--fork", "sh", "-c", script, "sh", NOTES / name], check=True)


def fill(path: Path) -> None:
    with suppress(OSError), path.open("wb") as file:
        while True:
            file.write(bytes(1 << 20))


def deadlock(name: str) -> None:
    (NOTES / name).write_text("half")
    lock = threading.Lock()
    with lock:
        lock.acquire()


def tick(name: str) -> None:
    while True:
        time.sleep(0.03)
        (NOTES / name).write_text(str(time.time()))


def in_thread(*steps: Callable[[str], object]) -> Callable[[str], None]:
    return lambda name: threading.Thread(target=lambda: [step(name) for step in steps], daemon=True).start()


kept_open = os.open(NOTES / "kept", os.O_WRONLY | os.O_CREAT | os.O_APPEND) if os.environ.get("KEPT") else -1
counter = itertools.count()
helpers: list[subprocess.Popen[str]] = []


def ask_helper(name: str) -> None:
    if not helpers:
        script = ["sh", "-c", 'while read -r name; do echo written >>"$NOTES/$name"; echo; done']
        helpers.append(subprocess.Popen(script, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
    print(name or "../ignored", file=helpers[0].stdin, flush=True)
    assert helpers[0].stdout.readline()


PAGES: dict[str, Callable[[str], object]] = {
    "/write": lambda name: (NOTES / name).write_text("written"),
    "/count": lambda name: (NOTES / name).write_text(str(next(counter))) if name else next(counter),
    "/append": lambda name: os.write(kept_open, name.encode()),
    "/broken": lambda _name: os.write(2, b"this page is broken\n"),
    "/slow-write": write_later,
    "/child": lambda name: subprocess.Popen(["sh", "-c", 'sleep 0.1; date +%s >"$1"', "sh", NOTES / name]),
    "/detached": lambda name: detach('sleep 0.1; (sleep 0.1; date +%s >"$1") &', name),
    "/thread": in_thread(write_later),
    "/pool": lambda name: pool.submit(write_later, name),
    "/helper": ask_helper,
    "/idle-daemon": lambda name: detach('exec python3 -Sc "import signal; signal.pause()" "$1"', name),
    "/daemon": lambda name: detach('echo half >"$1"; sleep 1000; echo whole >"$1"', name),
    "/busy-daemon": lambda name: detach('while :; do date >>"$1"; sleep 0.1; done', name),
    "/timer": lambda name: threading.Timer(900, write_later, [name]).start(),
    "/deadlock": deadlock,
    "/fill-store": lambda name: fill(NOTES / name),
    "/fill-scratch": lambda name: fill(Path(os.environ.get("SCRATCH", "/var/tmp"), name)),
}
if os.environ.get("TICKING"):
    in_thread(tick)("ticks")


def application(environment: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
    """Do what the path names, with the file that the query names; reply with the files from before."""
    listing = " ".join(os.listdir(NOTES)).encode()
    PAGES.get(environment["PATH_INFO"], str)(environment["QUERY_STRING"])
    start_response("500 Broken" if environment["PATH_INFO"] == "/broken" else "200 OK", [])
    return [listing]
