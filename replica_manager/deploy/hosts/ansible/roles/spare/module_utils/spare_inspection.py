"""Inspects a host without changing it. `replica_manager.deploy.hosts.facts` describes the result."""

import base64
import contextlib
import hashlib
import json
import os
import re
import shutil
import socket
from pathlib import Path
from typing import Any

from .spare_members import state_of
from .spare_mounts import absent_mount, lacks_reflinks
from .spare_status import ask_status, await_departure
from .spare_supplies import PACKAGE, build_of, installed, release_of
from .spare_swap import SwapFile
from .spare_system import FIRST_CELL_FILE, entries, read, run, unit_state
from .spare_tpm import Tpm, TpmError


def inspect(layout: Any, _names: list[str]) -> dict[str, Any]:
    """Report everything that the planner needs."""
    if not shutil.which("dpkg-query") or not os.path.isdir("/run/systemd/system"):
        return {"host": {}}
    await_departure(layout)
    keys, mark = Path(layout["keys_directory"]), Path(layout["bootstrap_mark"])
    key_files = _files_below(keys)
    catalog, cell_file = Path(layout["image_dir"]), Path(layout["cell_file"])
    claims = [path for path in entries(Path(layout["claims_file"]).parent) if path.suffix == ".json"]
    host = {
        "architecture": run("dpkg", "--print-architecture").stdout.strip(),
        "cpu_info": read(Path("/proc/cpuinfo")).partition("\n\n")[0],
        "version": installed(PACKAGE),
        "build": build_of(layout),
        "missing_packages": [name for name in layout["packages"] if not installed(name)],
        "cell_text": read(cell_file),
        "first_cell_text": "" if cell_file == FIRST_CELL_FILE else read(FIRST_CELL_FILE),
        "claims": {path.stem: json.loads(read(path)) for path in claims},
        "has_host_files": all(read(Path(path)) == text for path, text in layout["host_files"].items()),
        "keys": {str(one.relative_to(keys)): public_text(one) or digest(one) for one in key_files},
        "digests": {path: digest(Path(path)) for path in layout["files"] if os.path.isfile(path)},
        "missing_directories": [path for path in layout["directories"] if not os.path.isdir(path)],
        "images": [path.name for path in entries(catalog)],
        "approvals": [path.name for path in entries(catalog / "approvals")],
        "idle_timers": [name for name in layout["timers"] if not is_scheduled(name)],
        "bootstrap_mark": read(mark) if mark.exists() else None,
        **SwapFile(layout["swap_file"]).inspect(layout["swap_mib"]),
        "has_served": Path(layout["served_mark"]).exists(),
        "members": {name: inspect_member(member, release_of(layout)) for name, member in layout["members"].items()},
    }
    return {"host": host}


def inspect_member(member: Any, release: Path) -> dict[str, Any]:
    """Report on one member."""
    unit = unit_state(member["unit"])
    pid = int(unit["MainPID"])
    overrides = [f"/etc/systemd/system/{one}" for one in (member["unit"], re.sub(r"@.*\.", "@.", member["unit"]))]
    places = map(Path, (member["state"], *member["storage"]))
    found = {
        "has_state": bool(state_of(member)),
        "absent_mounts": sorted({str(point) for point in map(absent_mount, places) if point}),
        "lacks_reflinks": any(lacks_reflinks(Path(directory)) for directory in member["storage"]),
        "is_active": unit["ActiveState"] not in ("inactive", "failed"),
        "is_running": pid > 0,
        "is_enabled": unit.get("UnitFileState") == "enabled",
        "is_current_build": pid > 0 and f"{release}/" in read(Path(f"/proc/{pid}/cmdline")),
        "cell_text": read(Path(f"{member['run_prefix']}.toml")) if pid else "",
        "status": ask_status(member["socket"]),
        "pause_id": read(Path(member["pause_mark"])) if member["pause_mark"] else "",
        "standby_notes": read(Path(member["standby_notes"])) if member["standby_notes"] else "",
        "replaced_key": read(Path(member["replaced_mark"])).strip(),
        "foreign_unit": next(filter(os.path.isfile, overrides), ""),
    }
    if member["tpm"] and not found["is_active"]:
        found |= inspect_tpm(member, b"")
    try:
        family, _, _, _, address = socket.getaddrinfo(member["address"], 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family) as probe:
            probe.bind(address)
    except OSError as error:
        return {**found, "address_error": error.strerror}
    return {**found, "address": address[0]}


def inspect_tpm(member: Any, nonce: bytes) -> dict[str, Any]:
    """Report the attestation key and a quote of a server that is not running."""
    try:
        with contextlib.closing(Tpm(member["tpm"])) as tpm:
            shown = tpm.show(member["pcrs"], nonce)
    except TpmError as error:
        return {"tpm_error": str(error)}
    return {"tpm": {name: base64.b64encode(value).decode() for name, value in shown.items()}}


def public_text(path: Path) -> str:
    """Return the text of a file that has only certificates; otherwise nothing."""
    text = read(path)
    return text if set(re.findall("BEGIN ([A-Z ]+)", text)) == {"CERTIFICATE"} else ""


def digest(path: Path) -> str:
    """Return a file's SHA-256."""
    found = hashlib.sha256()
    with path.open("rb") as file:
        while block := file.read(1 << 20):
            found.update(block)
    return found.hexdigest()


def is_scheduled(timer: str) -> bool:
    """Return whether a timer needs no enabling. An operator opts out of one by masking it."""
    state = unit_state(timer)
    found = state.get("UnitFileState")
    return found == "masked" or (found == "enabled" and state["ActiveState"] == "active")


def _files_below(directory: Path) -> list[Path]:
    """Unlike `rglob`, fail at a directory that cannot be read. A key that is overlooked would stay on the host."""
    paths = entries(directory)
    inner = [file for path in paths if path.is_dir() and not path.is_symlink() for file in _files_below(path)]
    return [*filter(Path.is_file, paths), *inner]
