"""Records the interfaces of a release and what its users have stored: `python -m tests.upgrade.record_release DIR`.

Run it once for each release, as root, after `record`, in a checkout of the release with this directory copied into it.
"""

import sys
import tempfile
from pathlib import Path
from typing import Any

import msgspec

from tests.upgrade.json_keys import KeyCollector, image_keys
from tests.upgrade.recordings import packed, unpack
from tests.upgrade.shown import shown_interface
from tests.upgrade.stored_byzantine import make_byzantine
from tests.upgrade.stored_container import make_container
from tests.upgrade.stored_daemon import make_daemon
from tests.upgrade.stored_fabric import make_fabric
from tests.upgrade.stored_files import make_stored, new_cell, require_every_write, restore_cell, wait_for_the_operator
from tests.upgrade.stored_pairs import make_pairs
from tests.upgrade.stored_records import make_record_stores
from tests.upgrade.stored_services import make_services
from tests.upgrade.stored_stores import make_stores
from tests.upgrade.stored_tpms import make_tpm_cells

RUNS = 3
"""A key is pinned if every run shows it."""


def record_release(directory: Path) -> None:
    """Write what the release stores, and its interface."""
    with new_cell() as cell:
        (directory / "stored.tar.xz").write_bytes(packed(make_stored(cell)))
    (directory / "byzantine.tar.xz").write_bytes(packed(make_byzantine()))
    (directory / "stores.tar.xz").write_bytes(packed(make_stores()))
    make_services(directory)
    make_record_stores(directory)
    make_pairs(directory)
    make_container(directory)
    make_daemon(directory)
    make_tpm_cells(directory)
    make_fabric(directory)
    record_interface(directory)


def record_interface(directory: Path) -> None:
    """Write `shown.xz`, and `interface.xz` with the help of the stored cell."""
    (directory / "shown.xz").write_bytes(packed(msgspec.msgpack.encode(shown_interface())))
    (directory / "interface.xz").write_bytes(packed(msgspec.msgpack.encode(_keys(directory / "stored.tar.xz"))))


def _keys(archive: Path) -> dict[str, Any]:
    runs, events = [], {}
    for _ in range(RUNS):
        with new_cell() as cell:
            restore_cell(cell, unpack(archive, cell.directory / "stored") / "cell")
            wait_for_the_operator(cell)
            cell.ok("cell", "up")
            require_every_write(cell)
            collector = KeyCollector(cell)
            collector.collect()
        runs.append(collector.keys)
        for kind, keys in collector.event_keys.items():
            events.setdefault(kind, []).extend(keys)
    with tempfile.TemporaryDirectory() as directory:
        of_images = image_keys(Path(directory))
    return {
        # Whether a start raises this alarm depends on the machine's speed.
        "cell keys": sorted(key for key in set.intersection(*runs) if not key.endswith(".alarm_ages_s.not_serving")),
        "image keys": sorted(of_images),
        "event keys": {kind: sorted(set.intersection(*keys)) for kind, keys in sorted(events.items())},
    }


if __name__ == "__main__":
    record_release(Path(sys.argv[1]))
