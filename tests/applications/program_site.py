"""A WSGI application that runs several programs, each in its own directory. A request is a JSON list.

Every feature is right on an ordinary server that is sometimes restarted gracefully.
"""

import atexit
import json
import os
import queue
import shutil
import sqlite3
import threading
import time
import uuid
from contextlib import closing
from pathlib import Path

STATE = Path(os.environ["STATE_DIRECTORIES"])
HOLD_S = 3600


class Feature:
    """It is created at each start of the server."""

    shows_restarts = False

    def __init__(self, path: Path) -> None:
        self.path = path
        self.start()

    def start(self):
        pass

    def write(self, word, delay_s):
        self.append(word)

    def read(self):
        return self.path.read_text().split() if self.path.exists() else []

    def finish_work(self):
        """Wait for its threads. Only the twin is asked to."""

    def append(self, word):
        with self.path.open("a") as file:
            file.write(word + "\n")

    def replace(self, words):
        self.path.with_suffix(".new").write_text("".join(word + "\n" for word in words))
        self.path.with_suffix(".new").replace(self.path)

    def sql(self, statement, *values):
        with closing(sqlite3.connect(self.path)) as database, database:
            return database.execute(statement, values).fetchall()


class File(Feature):
    pass


class Rows(Feature):
    def write(self, word, delay_s):
        self.sql("CREATE TABLE IF NOT EXISTS words (word)")
        return self.sql("INSERT INTO words VALUES (?) RETURNING rowid", word)

    def read(self):
        return self.sql("SELECT rowid, word FROM words") if self.path.exists() else []


class Cache(Feature):
    """Reads its file only at the start."""

    def start(self):
        self.words = super().read()

    def write(self, word, delay_s):
        self.words.append(word)
        self.replace(self.words)

    def read(self):
        return self.words


class Stamps(Feature):
    """Names files by the time."""

    def write(self, word, delay_s):
        self.path.mkdir(exist_ok=True)
        for _ in range(3):
            (self.path / str(time.time_ns())).write_text(word)

    def read(self):
        return [file.read_text() for file in sorted(self.path.glob("*"))]


class Helper(Feature):
    """Writes from a thread that ends within the request."""

    def write(self, word, delay_s):
        thread = threading.Thread(target=self.append, args=[word])
        thread.start()
        thread.join()


class Compaction(Feature):
    """Its start drops the older lines of each letter, and it remembers where the newest are."""

    def start(self):
        newest = {word[0]: word for word in super().read()}
        if newest:
            self.replace(newest.values())
        self.places = {letter: place for place, letter in enumerate(newest)}

    def write(self, word, delay_s):
        self.places[word[0]] = len(super().read())
        self.append(word)

    def read(self):
        words = super().read()
        return {letter: words[place : place + 1] for letter, place in self.places.items()}


class Invoices(Feature):
    """Its start reserves a block of numbers."""

    shows_restarts = True

    def start(self):
        self.sql("CREATE TABLE IF NOT EXISTS blocks (block INTEGER PRIMARY KEY)")
        self.sql("CREATE TABLE IF NOT EXISTS invoices (number INTEGER PRIMARY KEY, word)")
        [(self.block,)] = self.sql("INSERT INTO blocks DEFAULT VALUES RETURNING block")
        self.number = 1000 * self.block

    def write(self, word, delay_s):
        self.number += 1
        self.sql("REPLACE INTO invoices VALUES (?, ?)", self.number, word)
        return self.number

    def read(self):
        return self.sql("SELECT * FROM invoices")


class Memory(Feature):
    shows_restarts = True

    def start(self):
        self.words = []

    def write(self, word, delay_s):
        self.words.append(word)

    def read(self):
        return sorted(self.words)


class Buffer(Memory):
    """Saves only when the server stops."""

    shows_restarts = False

    def start(self):
        self.words = Feature.read(self)
        atexit.register(lambda: self.path.parent.exists() and self.replace(self.words))


class Holds(Memory):
    """Forgets a word after longer than any run of the checker."""

    def write(self, word, delay_s):
        self.words.append(word)
        after(HOLD_S, self.words.remove, word)


class LateSaves(Feature):
    def start(self):
        self.timers = []

    def write(self, word, delay_s):
        self.timers.append(after(delay_s, self.append, word))

    def read(self):
        return sorted(super().read())

    def finish_work(self):
        for timer in self.timers:
            timer.join()


class Links(LateSaves):
    """A word expires. It is read only afterwards."""

    def start(self):
        self.timers, self.words = [], []

    def write(self, word, delay_s):
        self.words.append(word)
        self.timers.append(after(delay_s, self.words.remove, word))

    def read(self):
        return self.words


class Saver(Feature):
    """A thread that begins at the start saves the words."""

    def start(self):
        self.words = queue.Queue()
        threading.Thread(target=self.save, daemon=True).start()

    def save(self):
        while True:
            self.append(self.words.get())
            self.words.task_done()

    def write(self, word, delay_s):
        self.words.put(word)

    def finish_work(self):
        self.words.join()


def after(delay_s, action, word):
    timer = threading.Timer(delay_s, action, [word])
    timer.daemon = True
    timer.start()
    return timer


KINDS = (File, Rows, Cache, Stamps, Helper, Compaction, Invoices, Memory, Buffer, Holds, LateSaves, Links, Saver)
FEATURES = {kind.__name__: kind for kind in KINDS}


class Program:
    def __init__(self, name: str) -> None:
        names = (STATE / name / "features").read_text().split()
        self.features = {feature: FEATURES[feature](STATE / name / feature) for feature in names}
        self.token = ""

    def life(self):
        """Return a name for this process, if the replies may depend on it, and the number of starts, if known."""
        if any(feature.shows_restarts for feature in self.features.values()):
            self.token = self.token or uuid.uuid4().hex
        return self.token, self.features["Invoices"].block if "Invoices" in self.features else 0


programs = {path.parent.name: Program(path.parent.name) for path in sorted(STATE.glob("*/features"))}


def perform(name, action, *arguments):
    if action == "install":
        (STATE / name).mkdir()
        (STATE / name / "features").write_text(" ".join(arguments))
        programs[name] = Program(name)
    program, result = programs[name], None
    if action in ("read", "write"):
        result = getattr(program.features[arguments[0]], action)(*arguments[1:])
    if action == "finish_work":
        for feature in program.features.values():
            feature.finish_work()
    if action == "remove":
        shutil.rmtree(STATE / name)
        del programs[name]
    return result, program.life()


def application(environ, start_response):
    body = environ["wsgi.input"].read()
    try:
        reply = json.dumps(perform(*json.loads(body)) if body else "ready").encode()
    except (LookupError, OSError, sqlite3.Error) as error:  # This is a wrong reply, and must not look like a refusal.
        reply = json.dumps([repr(error), ["", 0]]).encode()
    start_response("200 OK", [("Content-Length", str(len(reply)))])
    return [reply]
