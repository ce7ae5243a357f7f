"""Makes stopped cells whose services use the record store. Each has a state file, `backup.state`.

| archive | content |
| --- | --- |
| `nfs.tar.xz` | an NFS cell with directories, links, a sparse file and a directory that needs several replies |
| `selective.tar.xz` | a `pbft` cell with selective execution, and the rows `BALANCES` |

`redo.tar.xz` is no cell, but the files of a killed store. Only its redo file has the rows `BALANCES`.
"""

import hashlib
import json
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from benchmarks.nfs.servers import Server
from exec_wrapper.examples import slow_records
from exec_wrapper.protocol.buckets import ALL_BUCKETS
from exec_wrapper.service_adapter import RequestContext
from images.services.front_key import public_half
from images.services.secrets import create_secret
from replica_manager.client.nfs_client import NfsClient, over_tcp
from replica_manager.deploy.machine.cell import spare_command
from tests.operations.live_cell import LiveCell
from tests.upgrade.recordings import archive_of, packed
from tests.upgrade.stored_files import configure
from tests.upgrade.stored_services import store_cell

BALANCES = {b"account-%d" % number: number for number in range(1, 21)}
_FILE, _DIRECTORY = 1, 2


def make_record_stores(directory: Path) -> None:
    """Write the archives."""
    store_cell(directory / "nfs.tar.xz", _fill_nfs)
    store_cell(directory / "selective.tar.xz", _fill_selective)
    (directory / "redo.tar.xz").write_bytes(packed(_killed_store()))


def _killed_store() -> bytes:
    with tempfile.TemporaryDirectory() as place, closing(slow_records.create_adapter(["--directory", place])) as store:
        requests = [slow_records.encode_add(*row, ALL_BUCKETS) for row in [(b"first", 1), *BALANCES.items()]]
        for sequence, request in enumerate(requests, 1):
            store.execute(request, RequestContext(sequence, sequence, bytes(32)))
            if sequence == 1:
                store.sync()
        return archive_of({path.name: path.read_bytes() for path in Path(place).iterdir()})


@contextmanager
def mounted(cell: LiveCell) -> Iterator[NfsClient]:
    options = (f"--nfs-key={cell.directory}/secrets/front_key", f"--state-dir={cell.paths.state('proxy', 1)}")
    with (
        Server(spare_command("proxy", "-c", str(cell.file), *options), cell.directory) as front,
        over_tcp("127.0.0.1", front.port) as exchange,
    ):
        yield NfsClient(exchange, uid=0, gid=0)


def tree_of(client: NfsClient, handle: bytes) -> list:
    """Return the handle, the attributes and the content of a file, or of a directory with everything below it."""
    found = client.getattr(handle)
    if found.type == _DIRECTORY:
        content = [
            [name.hex(), tree_of(client, client.lookup(handle, name))] for name in sorted(client.listdir(handle))
        ]
    else:
        content = hashlib.sha256(client.read(handle) if found.type == _FILE else client.readlink(handle)).hexdigest()
    return [handle.hex(), found.mode, found.uid, found.mtime_ns, found.link_count, content]


def _fill_nfs(cell: LiveCell) -> dict:
    create_secret(secrets := cell.directory / "secrets", "front_key")
    (secrets / "key.pub").write_bytes(public_half((secrets / "front_key").read_bytes()))
    command = [sys.executable, "-P", "-m", "exec_wrapper", "--link", "unix:{channel}", "exec_wrapper.nfs"]
    command += ["--directory", "{disk}/data", "--front-key", str(secrets / "key.pub"), "--no-root-squash"]
    written = LiveCell(cell.directory, service_lines=f"command = {json.dumps(command)}", crash_ms=30_000)
    configure(cell, written.file.read_text())
    cell.ok("cell", "up")
    with mounted(cell) as client:
        reports, many = client.mkdir(client.root, "reports"), client.mkdir(client.root, "many")
        draft = client.write_file("draft", b"".join(b"%1000d" % number for number in range(300)))
        client.rename(client.root, "draft", reports, "März")
        client.link(draft, reports, "second")
        client.symlink(reports, "latest", "März")
        client.write(client.create(reports, "sparse"), offset=1 << 20, data=b"after a hole")
        for number in range(160):
            client.create(many, f"{number:0250}")
        client.remove(many, f"{7:0250}")
        tree = tree_of(client, client.root)
    cell.ok("state", "export", str(cell.directory / "backup.state"))
    return {"tree": tree}


def _fill_selective(cell: LiveCell) -> dict:
    byzantine = {"execution": "selective", "checkpoint_slots": 15}
    written = LiveCell(cell.directory, mode="pbft", service=slow_records.__name__, byzantine=byzantine)
    configure(cell, written.file.read_text())
    cell.ok("cell", "up")
    cell.send(slow_records.encode_add(b"bank", 1000, ALL_BUCKETS))  # The first write distributes the quota.
    replies = cell.send(*(slow_records.encode_transfer(b"bank", key, amount) for key, amount in BALANCES.items()))
    assert {reply[1:] for reply in replies} == {slow_records.OK}
    cell.ok("state", "export", str(cell.directory / "backup.state"))
    cell.send(slow_records.encode_add(b"after the backup", 1))
    assert min(one["execution_share"] for one in cell.spare_status()["servers"]) < 1
    return {}
