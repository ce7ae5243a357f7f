"""Runs in a guest instead of a service: answers each message with its identity and with random numbers."""

import json
import os
import random
import socket
import ssl
import time
from pathlib import Path

from exec_wrapper.links import open_link
from exec_wrapper.restoring import after_restore

NOTES = Path("/notes")


def draw() -> list[str]:
    return [os.urandom(16).hex(), random.randbytes(16).hex(), ssl.RAND_bytes(16).hex()]


def note(text: str) -> list[str]:
    with NOTES.open("a") as file:
        file.write(text + "\n")
    os.sync()
    return NOTES.read_text().split()


def main() -> None:
    note("booted")
    boot, first = draw(), list[str]()
    time.clock_settime(time.CLOCK_REALTIME, time.time() - 86_400)  # as if the machine was saved yesterday
    after_restore(lambda: first.extend(value for _ in range(50) for value in draw()))
    link = open_link(os.environ["SPARE_LINK"])
    while True:
        channel = link.open_channel()
        for message in iter(channel.read, b""):
            names = [socket.gethostname(), os.environ["SPARE_DOMAIN"]]
            facts = {"boot": boot, "random": first, "names": names, "time_s": time.time()}
            channel.write(json.dumps({**facts, "notes": note(message.decode())}).encode() + b"\n")


if __name__ == "__main__":
    main()
