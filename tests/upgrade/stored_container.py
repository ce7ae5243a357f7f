"""Makes `container.tar.xz`: the source of a container image, its description, and a backup of its cell.

An image is too large to record, and a disk belongs to its image. The recorded program makes both again.
"""

import urllib.request
from pathlib import Path

from images.catalog import Catalog
from tests.containers.local_images import PYTHON, base_layer, directory, write_image
from tests.operations.live_cell import LiveCell
from tests.upgrade.recordings import archive_of, packed
from tests.upgrade.stored_files import configure, new_cell
from tests.vm.site_cell import write_site_file

NOTES = ["first", "second"]
_SOURCES = {
    "service.toml": 'name = "stored"\nwarm_up = ["/"]\n[container]\nimage = "docker-archive:app.tar"\n',
    "notes.py": """\
import contextlib, pathlib, sqlite3

def app(request, start_response):
    with contextlib.closing(sqlite3.connect("/data/notes.db", isolation_level=None)) as database:
        database.execute("CREATE TABLE IF NOT EXISTS notes (name)")
        if note := request["wsgi.input"].read().decode():
            database.execute("INSERT INTO notes VALUES (?)", [note])
            pathlib.Path("/data", note).write_text(note)
        names = database.execute("SELECT name FROM notes ORDER BY rowid").fetchall()
    start_response("200 OK", [])
    return [pathlib.Path("/data", name).read_bytes() + b" " for (name,) in names]
""",
}


def make_container(target: Path) -> None:
    """Write the archive into the directory `target`."""
    with new_cell() as cell:
        for name, text in _SOURCES.items():
            (cell.directory / name).write_text(text)
        create_site(cell)
        cell.ok("cell", "up")
        assert [notes_of(cell, note) for note in NOTES][-1] == NOTES
        cell.ok("state", "export", str(cell.directory / "backup.state"))
        files = {name: (cell.directory / name).read_bytes() for name in (*_SOURCES, "backup.state")}
    (target / "container.tar.xz").write_bytes(packed(archive_of(files)))


def create_site(cell: LiveCell) -> None:
    """Make the container image from the sources in the cell's directory, and configure the cell to run it."""
    files = {"app": directory(), "app/notes.py": cell.directory / "notes.py", "data": directory(1000)}
    config = {"User": "app", "WorkingDir": "/app", "ExposedPorts": {"8000/tcp": {}}, "Volumes": {"/data": {}}}
    command = ["gunicorn", "--bind=:8000", "notes:app"]
    write_image(cell.directory / "app.tar", base_layer(*PYTHON), files, Cmd=command, **config)
    image = build(cell)
    cell.file.unlink()
    write_site_file(cell.file, image)
    configure(cell, cell.file.read_text())


def build(cell: LiveCell):
    """Wrap the container image with the cell's program."""
    cell.ok("image", "build", str(cell.directory), "-d", str(cell.directory / "images"))
    return Catalog(cell.directory / "images").resolve("stored")


def notes_of(cell: LiveCell, added: str = "") -> list[str]:
    with urllib.request.urlopen(f"http://{cell.client_addresses[0].text}/", added.encode() or None) as reply:
        return reply.read().decode().split()
