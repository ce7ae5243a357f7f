"""Makes and restores what a user of a release has stored: a stopped cell, a state file, a recording, an approval.

| path in `stored.tar.xz` | content |
| --- | --- |
| `cell/spare.toml`, `cell/images/` | the configuration and the program image |
| `cell/state/` | logs, disks, audit logs and events; from version 3 also keys, which protect nothing |
| `cell/recordings/`, `cell/shop.state` | every request, and the state after the last one |
| `catalog/` | a configuration, the manifest of a built image without the image's files, and its approval |
| `facts.json` | what the release printed about these |
"""

import asyncio
import json
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from exec_wrapper.examples.key_value_commands import OK, encode_append, encode_field, encode_get
from images.build import build
from images.catalog import Catalog
from replica_manager.config.loader import load
from replica_manager.config.paths import CellPaths
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.server.storage.stable_log import SqliteStableStorage
from replica_manager.server.storage.stored_state import read_checkpoint
from tests.docs.pages import ROOT
from tests.operations.live_cell import LiveCell, SteadyClient
from tests.replica_manager.cli.approval_desk import FILE, Desk
from tests.upgrade.recordings import archive_of

CONFIGURATION = """\
[cell]
name = "stored"
network = "loopback"
state_dir = "state"
runtime_dir = "run"
witnesses = 1
restart = "never"
[service]
image = "shop"
command = ["PYTHON", "-P", "{program}/main.py", "{channel}", "{disk}", "{image}"]
record = "recordings"
[hypervisor]
driver = "subprocess"
isolation = "none"
image_dir = "images"
cpu_weight_background = 1.0
[timeouts]
crash_ms = 30000
boot_ms = 60000
[limits]
log_entries_max = 500
[recovery]
proving_votes = 3
[[server]]
id = 0
public_address = "127.0.0.1:PORT"
private_address = "127.0.0.1:PORT"
admin_address = "127.0.0.1:PORT"
[[server]]
id = 1
public_address = "127.0.0.1:PORT"
private_address = "127.0.0.1:PORT"
admin_address = "127.0.0.1:PORT"
[[witness]]
id = 0
private_address = "127.0.0.1:PORT"
"""
KEYS = [b"key-%d" % number for number in range(10)]
APPENDS = [b"%d," % number for number in range(120)]
"""To each key, so that a lost write shows and a repeated one too.  More than `log_entries_max` in all."""


@contextmanager
def new_cell() -> Iterator[LiveCell]:
    """Give a cell that has not run; remove it afterwards."""
    with tempfile.TemporaryDirectory(prefix="spare-") as directory:
        cell = LiveCell(Path(directory))
        try:
            yield cell
        finally:
            cell.ok("cell", "down", "--purge", "--yes")


def make_stored(cell: LiveCell) -> bytes:
    """Fill and stop `cell`; return the archive."""
    configure(cell, CONFIGURATION)
    add_image(cell, (ROOT / "tests/operations/versions/first.py").read_text())
    cell.ok("cell", "up")
    cell.ok("retire", "s0.g2", "--reason", "its disk is old", "--yes")
    cell.wait_whole()
    append_all(cell, APPENDS)
    cell.wait("logs that are cut", lambda: cell.put_and_get() and all(_is_cut(cell, server) for server in (0, 1)))
    facts = {
        "checkpoint": json.loads(cell.ok("checkpoint", "-o", "json")),
        "export": json.loads(cell.ok("state", "export", str(cell.directory / "shop.state"), "-o", "json")),
        "history": json.loads(cell.ok("history", "-o", "json")),
    }
    cell.ok("cell", "down")
    facts["events"] = cell.events()
    files = {f"cell/{name}": data for name, data in read_all(cell.directory, "run", "source").items()}
    files["cell/spare.toml"] = CONFIGURATION.encode()
    catalog, facts["image"] = _approved_catalog(cell.directory / "desk")
    files |= {f"catalog/{name}": data for name, data in catalog.items()}
    return archive_of({**files, "facts.json": json.dumps(facts).encode()})


def restore_cell(cell: LiveCell, stored: Path) -> None:
    """Put a copy of the cell in the directory `stored` in the place of `cell`, which has not run."""
    shutil.copytree(stored, cell.directory, ignore=shutil.ignore_patterns("run"), dirs_exist_ok=True)
    configure(cell, cell.file.read_text())
    if not cell.paths.keys.exists():  # The recording of version 2 has left them out.
        cell.ok("keys", "init")
        cell.ok("keys", "issue", "--always")


def configure(cell: LiveCell, text: str) -> None:
    """Give `cell` the configuration `text`, with this interpreter and free ports."""
    cell.file.write_text(re.sub("PORT", lambda _: str(free_port()), text).replace("PYTHON", sys.executable))
    cell.config = load(cell.file)
    cell.paths = CellPaths.of(cell.config)


def wait_for_the_operator(cell: LiveCell) -> None:
    """Keep the cell from resolving a held request by itself, so that `spare resolve` has something to print."""
    configure(cell, cell.file.read_text().replace("[cell]\n", '[cell]\nheld_requests = "wait"\n'))


def state_digests(cell: LiveCell) -> list[str]:
    """Return the digest of the state of each domain."""
    return list(json.loads(cell.ok("checkpoint", "-o", "json"))["digests"].values())


def add_image(cell: LiveCell, program: str) -> dict[str, Any]:
    """Make `program` the newest image of the service; return what the command printed."""
    source = cell.directory / "source"
    source.mkdir(exist_ok=True)
    (source / "main.py").write_text(program)
    return json.loads(cell.ok("image", "add", "shop", str(source), "-o", "json"))


def require_every_write(cell: LiveCell, values: Sequence[bytes] = APPENDS) -> None:
    """Assert that each of `KEYS` has each of `values` exactly once."""

    async def read() -> list[bytes]:
        client = SteadyClient(cell)
        replies = [await client.request(encode_get(key)) for key in KEYS]
        client.close()
        return replies

    assert asyncio.run(asyncio.wait_for(read(), 180)) == [OK + encode_field(b"".join(values))] * len(KEYS)


def append_all(cell: LiveCell, values: Sequence[bytes]) -> None:
    """Append each of `values` to each of `KEYS`."""

    async def append(key: bytes) -> None:
        client = SteadyClient(cell)
        for value in values:
            await client.request(encode_append(key, value))
        client.close()

    async def append_to_all() -> None:
        await asyncio.gather(*map(append, KEYS))

    asyncio.run(append_to_all())


def _is_cut(cell: LiveCell, server: int) -> bool:
    """Whether the log begins at a checkpoint.  Reads a copy, since the server holds the lock."""
    with tempfile.TemporaryDirectory() as directory:
        for path in cell.paths.state("server", server).glob("agreement.db*"):
            if not path.name.endswith("-tail"):  # it would be ahead of the files that were copied before it
                shutil.copy(path, directory)
        with closing(SqliteStableStorage(Path(directory) / "agreement.db", on_sync_failure=None)) as storage:
            return read_checkpoint(storage) is not None


def _approved_catalog(directory: Path) -> tuple[dict[str, bytes], dict[str, Any]]:
    """Build the key-value image and approve it; return the small files, and the image's row of `spare image list`."""
    directory.mkdir()
    desk = Desk(directory)
    shutil.rmtree(desk.catalog.directory)
    image = build("key-value", Catalog(ROOT / "var" / "images"), lambda progress: None)
    copy = shutil.copytree(image.directory, desk.catalog.directory / image.image_id)
    desk.file.write_text(FILE.replace("auction", "key-value") + desk.ok("keygen"))
    desk.ok("approve", "key-value")
    (row,) = json.loads(desk.ok("list", "-o", "json"))["images"]
    for name in image.manifest.files:
        (copy / name).unlink()
    return read_all(directory, "approval.key"), row


def read_all(directory: Path, *left_out: str) -> dict[str, bytes]:
    """Return the files below `directory` by their relative paths."""
    paths = (path.relative_to(directory) for path in sorted(directory.rglob("*")) if path.is_file())
    return {
        str(path): (directory / path).read_bytes()
        for path in paths
        if "__pycache__" not in path.parts and not any(path.is_relative_to(name) for name in left_out)
    }
