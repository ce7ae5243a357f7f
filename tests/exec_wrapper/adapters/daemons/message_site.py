"""Sends messages through redis-py or psycopg2, in each of the `$WAYS`.

`serve` makes a server note in a file what reaches the channel "server". Without arguments, the program is a daemon that
passes on to there what reaches "daemon". With "job", it sends what it takes from a list, and otherwise its argument.
"""

import os
import select
import sys
import threading
from collections.abc import Callable, Iterator
from functools import cache, partial
from pathlib import Path

WAYS = os.environ["WAYS"].split()
HEARD = Path(os.environ["DATA"]) / "heard"


def connect(way: str):
    if way != "notify":
        options = {"protocol": int(way[-1])} if way.startswith("resp") else {}
        return __import__("redis").Redis(
            os.environ["REDIS_HOST"], decode_responses=True, socket_timeout=None, **options
        )
    connection = __import__("psycopg2").connect(os.environ["DSN"])
    connection.autocommit = True
    return connection


sender = cache(connect)


def send(way: str, channel: str, text: str) -> int:
    """Return the number of receivers, as far as it is known."""
    if way == "notify":
        sender(way).cursor().execute("SELECT pg_notify(%s, %s)", (channel, text))
        return 1
    return min(sender(way).rpush(channel, text), 1) if way == "pop" else sender(way).publish(way + channel, text)


def send_all(channel: str, text: str) -> list[int]:
    return [send(way, channel, text) for way in WAYS]


def subscribe(way: str, channel: str) -> Iterator[str]:
    connection = connect(way)
    if way == "pop":
        return iter(lambda: connection.blpop([channel], 1 << 20)[1], None)
    if way == "notify":
        connection.cursor().execute(f"LISTEN {channel}")
        return _notifications(connection)
    listener = connection.pubsub()
    listener.psubscribe(f"{way}{channel}*") if way == "pattern" else listener.subscribe(way + channel)
    return (one["data"] for one in listener.listen() if one and one["type"].endswith("message"))


def _notifications(connection) -> Iterator[str]:
    while select.select([connection], [], []):
        connection.poll()
        while connection.notifies:
            yield connection.notifies.pop(0).payload


def listen(channel: str, action: Callable[[str, str], object]) -> None:
    for way in WAYS:
        actions = map(partial(action, way), subscribe(way, channel))
        threading.Thread(target=list, args=[actions], daemon=True).start()


def note(way: str, text: str) -> None:
    with HEARD.open("a") as file:
        print(way, text.strip(), file=file)


def heard() -> dict[str, list[str]]:
    lines = [line.split() for line in HEARD.read_text().splitlines()] if HEARD.exists() else []
    return {way: [text for own, text in lines if own == way] for way in WAYS}


def application(environ, start_response):
    """Answers /CHANNEL/TEXT and /."""
    _, *words = environ["PATH_INFO"].rstrip("/").split("/")
    start_response("200 OK", [])
    return [repr(send_all(*words) if words else heard()).encode()]


def serve():
    listen("server", note)
    return application


if __name__ == "__main__":
    if sys.argv[1:] == ["job"]:
        send_all("server", sender("pop").lpop("tasks"))
    elif sys.argv[1:]:
        print(send_all(*sys.argv[1:3]), flush=True)
        eval(" ".join(sys.argv[3:]) or "0")
    else:
        listen("daemon", lambda way, text: send(way, "server", text + "!"))
        threading.Event().wait()
