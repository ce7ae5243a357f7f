"""A WSGI site that listens at once, migrates meanwhile, and refuses data that is half migrated."""

import os
import sys
import threading
import time
from pathlib import Path

NOTES = Path(os.environ["NOTES"])
SCHEMA = NOTES / "schema"


def migrate():
    for batch in range(int(os.environ.get("BATCHES", "0"))):
        (NOTES / "batch").write_text(str(batch))
        time.sleep(0.02)
    if "HANGS" not in os.environ:
        SCHEMA.write_text("done")


if not SCHEMA.exists():
    SCHEMA.write_text("dirty")
    threading.Thread(target=migrate, daemon=True).start()
elif SCHEMA.read_text() == "dirty" and os.environ.get("HANGS") == "exits":
    sys.exit("the migration was interrupted")


def application(environment, start_response):
    if SCHEMA.read_text() != "done":
        start_response("503 Migrating", [])
        return [b""]
    with (NOTES / "visits").open("a") as file:
        file.write("+")
    start_response("500 No tables" if environment["PATH_INFO"] == "/empty" else "200 OK", [])
    return [b""]
