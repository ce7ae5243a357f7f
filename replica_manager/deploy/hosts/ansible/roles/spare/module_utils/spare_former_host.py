"""Takes the keys from a host whose member has moved. `replica_manager.deploy.hosts.former_hosts` has the layout."""

import os
import shutil
from pathlib import Path
from typing import Any

from .spare_common import Failure
from .spare_inspection import digest
from .spare_system import done, run, unit_state


def disown(layout: Any, _names: list[str]) -> dict[str, Any]:
    """Stop the member's units, and delete its secrets. Those of all servers go too, unless another server is here."""
    # The address may belong to another cell by now, or be another name of the member's present host.
    if not _has_any(layout["of_cell"]) or _has_any(layout["of_member"]):
        return done("")
    parts = [layout["member"], *([] if _has_any(layout["of_servers"]) else [layout["server"]])]
    for unit in (unit for part in parts for unit in part["units"]):
        _stop(unit)
    found = [Path(secret) for part in parts for secret in part["secrets"] if os.path.exists(secret)]
    for path in found:
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    os.sync()
    return done(f"deleted {', '.join(map(str, found))}" if found else "")


def _stop(unit: str) -> None:
    """Stop and disable a unit, if the host has it. A process that still runs would keep its keys in memory."""
    output = run("systemctl", "disable", "--now", unit).stdout.strip()
    if (state := unit_state(unit)["ActiveState"]) not in ("inactive", "failed"):
        cause = f"{unit} is still {state}, so no key was deleted"
        raise Failure(f"{cause}: {output}" if output else cause, f"run `systemctl stop {unit}` there")


def _has_any(digests: dict[str, str]) -> bool:
    return any(os.path.isfile(path) and digest(Path(path)) == wanted for path, wanted in digests.items())
