"""A list of notes, as a placeholder for your own application.  Run as a script, it creates its database."""

import sqlite3
from collections.abc import Iterable
from contextlib import closing
from datetime import UTC, datetime
from html import escape
from urllib.parse import parse_qs
from wsgiref.types import StartResponse, WSGIEnvironment

DATABASE = "/var/lib/site/site.db"
PAGE = """\
<!doctype html>
<html lang="en">
<title>Notes</title>
<h1>Notes</h1>
<p>Your address is {address} ({scheme}).</p>
<form method="post"><label>Note <input name="text" required></label> <button>Add</button></form>
<ul>{notes}</ul>
</html>
"""


def application(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    """Add a note on POST; otherwise show the newest notes."""
    with closing(sqlite3.connect(DATABASE)) as database, database:
        if environ["REQUEST_METHOD"] == "POST":
            now = datetime.now(UTC).isoformat(timespec="seconds")
            for text in parse_qs(environ["wsgi.input"].read().decode(errors="replace")).get("text", []):
                database.execute("INSERT INTO note (time, text) VALUES (?, ?)", (now, text))
            start_response("303 See Other", [("Location", "/")])
            return []
        rows = database.execute("SELECT time, text FROM note ORDER BY id DESC LIMIT 50").fetchall()
    notes = "".join(f"<li>{time}: {escape(text)}</li>" for time, text in rows)
    page = PAGE.format(address=escape(environ["REMOTE_ADDR"]), scheme=environ["wsgi.url_scheme"], notes=notes)
    start_response("200 OK", [("Content-Type", "text/html; charset=utf-8")])
    return [page.encode()]


if __name__ == "__main__":
    with closing(sqlite3.connect(DATABASE)) as new_database:
        new_database.execute("CREATE TABLE note (id INTEGER PRIMARY KEY, time TEXT, text TEXT)")
