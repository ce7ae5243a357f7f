"""Makes a stopped cell of `pbft` and one of `rebft`.

`byzantine.tar.xz` has these files for each mode:

| path | content |
| --- | --- |
| `MODE/cell/spare.toml` | the configuration |
| `MODE/cell/state/` | logs, disks, audit logs, events, the proxy's state, the first membership and all keys |
| `MODE/cell/backups/` | a backup with every write |
| `MODE/facts.json` | what the release printed, and the keys of its JSON documents |

The cells are past their first epoch, and their logs begin at a checkpoint. Their keys protect nothing, and their
certificates expire ten years after the recording.
"""

import json
from pathlib import Path

from tests.operations.live_cell import SERVICE, LiveCell
from tests.upgrade.json_keys import KeyCollector
from tests.upgrade.recordings import archive_of
from tests.upgrade.stored_files import append_all, configure, new_cell, read_all, restore_cell

MODES = ("pbft", "rebft")
_CONFIGURATION = f"""\
[cell]
name = "stored"
mode = "MODE"
network = "loopback"
state_dir = "state"
runtime_dir = "run"
[service]
command = ["PYTHON", "-P", "-m", "exec_wrapper", "--link", "unix:{{channel}}", "{SERVICE}", "--directory", "{{disk}}"]
[hypervisor]
driver = "subprocess"
isolation = "none"
cpu_weight_background = 1.0
[timeouts]
boot_ms = 60000
[byzantine]
checkpoint_slots = 10
proxy_address = "127.0.0.1:PORT"
""" + "".join(
    f"[[server]]\nid = {number}\n"
    + "".join(f'{kind}_address = "127.0.0.1:PORT"\n' for kind in ("public", "private", "admin"))
    for number in range(4)
)
APPENDS = [b"%d," % number for number in range(15)]
RUNS = 2
"""A key is pinned if every run shows it."""


def make_byzantine() -> bytes:
    """Fill and stop a cell of each mode; return the archive."""
    files = {}
    for mode in MODES:
        configuration = _CONFIGURATION.replace("MODE", mode)
        with new_cell() as cell:
            configure(cell, configuration)
            facts = _fill(cell)
            stored = {**read_all(cell.directory, "run"), "spare.toml": configuration.encode()}
            facts["keys"] = sorted(set.intersection(*(_keys_after_restart(cell.directory) for _ in range(RUNS))))
        files |= {f"{mode}/cell/{name}": data for name, data in stored.items()}
        files[f"{mode}/facts.json"] = json.dumps(facts).encode()
    return archive_of(files)


def _fill(cell: LiveCell) -> dict[str, object]:
    cell.ok("cell", "up")
    append_all(cell, APPENDS[:5])
    cell.ok("keys", "refresh", "s1", "proxy", "operator", "--yes")
    append_all(cell, APPENDS[5:])
    cell.wait_whole()
    facts: dict[str, object] = {
        "backup": json.loads(cell.ok("backup", str(cell.directory / "backups"), "-o", "json")),
        "epoch": cell.spare_status()["confirmed"]["epoch"],
        "history": json.loads(cell.ok("history", "-o", "json")),
    }
    cell.ok("cell", "down")
    return {**facts, "events": cell.events()}


def _keys_after_restart(directory: Path) -> set[str]:
    with new_cell() as cell:
        restore_cell(cell, directory)
        cell.ok("cell", "up")
        cell.wait_whole()
        collector = KeyCollector(cell)
        collector.collect_byzantine()
        return collector.keys
