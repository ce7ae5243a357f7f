"""Migrates Django's example project, and uses its administration site."""

import io
import json

import django
from django.core.management import call_command
from django.test import Client


def manage(*arguments: str) -> str:
    call_command(*arguments, stdout=(output := io.StringIO()))
    return output.getvalue()


def post(path: str, **form: object) -> None:
    reply = browser.post("/admin/" + path, form)
    assert reply.status_code == 302, reply.content


def get(path: str) -> str:
    reply = browser.get("/admin/" + path)
    assert reply.status_code == 200, reply.content
    return reply.content.decode()


django.setup()
assert "notes.0001_initial... OK" in manage("migrate")
assert "No migrations to apply" in manage("migrate")
manage("createsuperuser", "--no-input", "--username=admin", "--email=admin@example.org")

browser = Client()
post("login/", username="admin", password="secret")
for title in ("apples", "pears", "plums"):
    post("notes/note/add/", title=title, text="Grüße")
post("notes/note/1/change/", title="quinces", text="changed")
post("notes/note/2/delete/", post="yes")
post("auth/group/add/", name="editors", permissions=[1, 2, 3])
assert "quinces" in get("notes/note/?q=CHANGED")
assert "Changed Title and Text" in get("notes/note/1/history/")
assert "editors" in get("auth/user/1/change/")
assert "pears" in get("")

# This reads through a cursor WITH HOLD.
assert [note["fields"]["title"] for note in json.loads(manage("dumpdata", "notes"))] == ["quinces", "plums"]
assert "class NotesNote" in manage("inspectdb")
manage("flush", "--no-input")
assert "Unapplying notes.0001_initial... OK" in manage("migrate", "notes", "zero")
