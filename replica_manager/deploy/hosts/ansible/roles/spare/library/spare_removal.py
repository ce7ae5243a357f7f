"""The Ansible module that removes one cell from one host. `replica_manager.deploy.hosts.removal` writes its `layout`.

It needs only the standard library, because the package may be gone. A cell's *claims* are a file on the host that lists
its slot and directories. The directories are taken from there if possible, since the workstation's cell file may have
been edited. In them, only what SPARE creates is deleted. The evidence that they are this cell's goes last, so that an
interrupted removal can be repeated.
"""

import base64
import contextlib
import hashlib
import json
import os
import re
import shutil
import socket
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.spare_common import Failure
from ansible.module_utils.spare_mounts import absent_mount, mount_points
from ansible.module_utils.spare_swap import SwapFile

SYSTEMD, PROGRAM, MACHINE_ID = Path("/etc/systemd/system"), Path("/usr/lib/spare"), Path("/etc/machine-id")
TIMERS = Path("/var/lib/systemd/timers")
DROP_INS = ("cell.conf", "state-directory.conf")
DATA_KEYS = ("storage", "image_dir", "record", "state_dir")
DISKS = r"s\d+\.(g|clean-\d-)\d+(\.qcow2)?(\.(new|aside-.*|former-cell-.*))?"
STORAGE_MARK = r"\.spare-cell-s\d+"
_OTHER_CELL = "use the directory from which this host was deployed, or leave the host out with --without"


def run(*command: str) -> str:
    """Run a command that must succeed, and return its output."""
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Failure(f"`{' '.join(command)}` failed: {done.stderr.strip()}", "see the host's journal")
    return done.stdout


def matching(directory: Path, pattern: str) -> list[Path]:
    """Return the entries of a directory whose names match."""
    found = sorted(directory.iterdir()) if directory.is_dir() else []
    return [path for path in found if re.fullmatch(pattern, path.name)]


def directories(member: Any, key: str) -> list[Path]:
    """Return the cell's directories for one key of the cell file."""
    file = Path(member["claims_file"])
    claims = json.loads(file.read_text()) if file.exists() else member["claims"]
    further = claims.get("further_keys", {})
    return [Path(path) for path, first in claims["directories"].items() if key in (first, *further.get(path, ()))]


def check_servers(layout: Any, cell_file: Path) -> None:
    """Refuse a cell file with this cell's name and none of its servers. A copied directory has the same keys."""
    found = tomllib.loads(cell_file.read_text("utf-8")) if cell_file.exists() else None
    if not found or found["cell"]["name"] != layout["cell"]:
        return
    addresses = [server["private_address"] for server in found["server"]]
    if set(addresses).isdisjoint(layout["server_addresses"]):
        cause = f"{cell_file} belongs to another cell named {layout['cell']}, with servers at {', '.join(addresses)}"
        raise Failure(cause, _OTHER_CELL)


def check_mounts(places: list[Path]) -> None:
    """Refuse a purge that would leave the data on a disk that is not mounted."""
    for place in places:
        if point := absent_mount(place):
            cause = f"{place} belongs on the file system at {point}, which is not mounted"
            raise Failure(cause, "mount it; if it is gone for good, delete its line in /etc/fstab")


def check(layout: Any) -> None:
    """Refuse a host on which the names in `layout` belong to another cell."""
    check_servers(layout, Path(layout["gateway_cell_file"]))
    if not (member := layout["member"]):
        for name in layout["member_cell_files"]:
            check_servers(layout, Path(name))
        return
    cell, slot, cell_file = layout["cell"], member["claims"]["slot"], Path(member["cell_file"])
    for file in matching(Path(member["claims_file"]).parent, r".*\.json"):
        found = json.loads(file.read_text())["slot"]
        if (file.stem == cell) != (found == slot):
            raise Failure(f"the cell {file.stem} has slot {found} here, but the cell file has slot {slot}", _OTHER_CELL)
    if cell_file.exists() and (name := tomllib.loads(cell_file.read_text("utf-8"))["cell"]["name"]) != cell:
        raise Failure(f"{cell_file} belongs to the cell {name}", _OTHER_CELL)
    (state,) = directories(member, "state_dir")
    if layout["purge"]:
        check_mounts([state, *matching(state, member["state_entries"]), *directories(member, "storage")])
    if (authority := state / "keys/authority.crt").exists():
        certificate = base64.b64decode(authority.read_text().split("-----")[2])
        if base64.b64decode(layout["authority"]) not in certificate:
            raise Failure(f"{state} belongs to a cell with another certificate authority", _OTHER_CELL)
    elif not Path(member["claims_file"]).exists() and (found := matching(state, member["state_entries"])):
        raise Failure(f"nothing shows that {found[0]} belongs to this cell", "correct state_dir in the cell file")


def ask_servers_to_stop(member: Any) -> None:
    """Make the servers stop without leaving the cell. After SIGTERM alone, only the last one keeps current domains."""
    request = {"id": 1, "method": "stop", "params": {"reason": "the cell is being removed"}}
    for directory in directories(member, "runtime_dir"):
        for name in member["sockets"]:
            # A server that does not answer is stopped by systemd.
            with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(10)
                connection.connect(str(directory / name))
                connection.sendall(json.dumps(request).encode() + b"\n")
                connection.recv(4096)


def stop(units: list[str], *, is_dry_run: bool, member: Any = None) -> list[str]:
    """Stop the units that run, one after the other, and return them. They no longer start with the host.

    Pass `member` if the units are its servers.
    """
    rows = run("systemctl", "list-units", "--plain", "--no-legend", "--full", "--", *units) if units else ""
    running = [unit for unit in units if unit in rows.split()]
    if member and running and not is_dry_run:
        ask_servers_to_stop(member)
    for unit in () if is_dry_run else units:
        for link in SYSTEMD.glob(f"*.wants/{unit}"):
            link.unlink()
        if unit in running:
            run("systemctl", "stop", unit)
            subprocess.run(("systemctl", "reset-failed", unit), capture_output=True, check=False)
    return running


def is_copy(layout: Any, name: str) -> bool:
    """Return whether the workstation has the same file. One that differs may be the only one of its kind."""
    digest = layout["copies"].get(name)
    return os.path.isfile(name) and hashlib.sha256(Path(name).read_bytes()).hexdigest() == digest


def last_secrets(layout: Any) -> list[Path]:
    """Return the secrets of the repository that the workstation lacks. The backups may be unreadable without them."""
    return [Path(name) for name in layout["repository_secrets"] if os.path.isfile(name) and not is_copy(layout, name)]


def all_except(path: Path, kept: list[Path]) -> Iterator[Path]:
    """Yield what must be deleted so that only `kept` remains of `path`."""
    if any(path in one.parents for one in kept):
        for entry in path.iterdir():
            yield from all_except(entry, kept)
    elif path not in kept:
        yield path


def settings(layout: Any) -> Iterator[Path]:
    """Yield the files and directories that another deployment would create again. Every removal deletes them."""
    for unit in (unit for units in layout["units"].values() for unit in units):
        yield from (SYSTEMD / f"{unit}.d" / name for name in DROP_INS)
        yield TIMERS / f"stamp-{unit}"
    if member := layout["member"]:
        yield from (Path(name) for name in layout["copies"] if is_copy(layout, name))
        yield from directories(member, "runtime_dir")
        yield Path(member["cell_file"])
    yield PROGRAM / "cells" / layout["cell"]
    for name in layout["paths"]:
        yield from all_except(Path(name), last_secrets(layout))


def data(layout: Any) -> Iterator[Path]:
    """Yield the files and directories that may exist nowhere else. Only `--purge` deletes them."""
    member = layout["member"]
    (state,) = directories(member, "state_dir")
    for directory in directories(member, "storage"):
        marks = matching(directory, STORAGE_MARK)
        for mark in (one for one in marks if one.read_text().partition(" ")[0] == layout["cell"]):
            server = mark.name.rpartition("-")[2]
            yield from (disk for disk in matching(directory, DISKS) if disk.name.startswith(f"{server}."))
            yield mark
        # It may be on a mounted disk, which `remove` does not enter. That moves with a member's renamed directory.
        if state in directory.parents:
            name, *rest = directory.relative_to(state).parts
            for own in matching(state, rf"{re.escape(name)}(\.former-cell-.*)?"):
                yield from matching(own.joinpath(*rest), DISKS)
    # If this host is also the workstation, its catalog has the originals.
    if not MACHINE_ID.exists() or MACHINE_ID.read_text() != layout["workstation"]:
        for catalog in directories(member, "image_dir"):
            for place in (catalog / ".containers", catalog / ".sandboxes", catalog):
                yield from matching(place, member["images"])
            yield from (catalog / ".host", catalog / ".saved", catalog / ".incoming")
    points = {point for _, point in mount_points()}
    for entry in matching(state, member["state_entries"]):
        is_mounted_member = entry.name != "log" and not entry.is_symlink() and entry.resolve() in points
        yield from matching(entry, member["member_entries"]) if is_mounted_member else [entry]
    yield state / "keys"


def delete(layout: Any, *, is_dry_run: bool) -> str:
    """Delete the cell's files. Return a report, which is empty if there were none."""
    member = layout["member"]
    places = [path for key in DATA_KEYS for path in directories(member, key)] if member else []
    purges = bool(member and layout["purge"])
    own = list(filter(os.path.lexists, settings(layout)))
    stored = list(filter(os.path.lexists, (*data(layout), Path(member["claims_file"])))) if purges else []
    swap = SwapFile(layout["swap_file"])
    parts = ["its units and settings"] * bool(own) + ["its swap file"] * swap.is_present
    if not is_dry_run:
        stop(layout["units"].get("slice", []), is_dry_run=False)
        swap.remove()
        for path in (*own, *stored):
            remove(path)
            if path.name in DROP_INS or path.parent.name.startswith("."):
                remove_if_empty(path.parent)
        for path in places if purges else ():
            remove_if_empty(path)
        run("systemctl", "daemon-reload")
        if (PROGRAM / "prune-releases").exists():
            run("flock", "/run/spare-install.lock", str(PROGRAM / "prune-releases"))
        os.sync()
    if not (parts or stored):
        return ""
    parts += [f"its data in {', '.join(roots(places, stored)) or stored[0]}"] if stored else []
    report = f"{'would delete' if is_dry_run else 'deleted'} {' and '.join(parts)}"
    kept = [] if is_dry_run and purges else roots(places, list(filter(os.path.exists, places)))
    report += f"; keeping {'other files in ' * purges}{', '.join(kept)}" if kept else ""
    secrets = ", ".join(map(str, last_secrets(layout)))
    return report + (f"; keeping {secrets}, of which the workstation has no copy" if secrets else "")


def roots(places: list[Path], paths: list[Path]) -> list[str]:
    """Return the outermost of `places` that contain any of `paths`."""
    used = {place for place in places if any(path.is_relative_to(place) for path in paths)}
    return sorted(str(place) for place in used if not used.intersection(place.parents))


def remove(path: Path) -> None:
    """Delete a file, a link or a tree, if it still exists. A mount point is only emptied.

    What is mounted further inside stays as it is.
    """
    if path.is_symlink() or not path.is_dir():
        path.unlink(missing_ok=True)
    elif mounts := {point for _, point in mount_points() if point.is_relative_to(path.resolve())}:
        for entry in set(path.resolve().iterdir()) - mounts:
            remove(entry)
    else:
        shutil.rmtree(path)


def remove_if_empty(directory: Path) -> None:
    """Delete a directory unless it has content or is a mount point."""
    with contextlib.suppress(OSError):
        directory.rmdir()


def perform(step: str, layout: Any, *, is_dry_run: bool) -> dict[str, Any]:
    """Run one step: `check`, `delete`, or the name of a group of units to stop."""
    if step == "check":
        check(layout)
        return {}
    if step == "delete":
        progress = delete(layout, is_dry_run=is_dry_run)
    else:
        member = layout["member"] if step == "servers" else None
        units = stop(layout["units"].get(step, []), is_dry_run=is_dry_run, member=member)
        progress = f"{'would stop' if is_dry_run else 'stopped'} {', '.join(units)}" if units else ""
    return {"changed": bool(progress), "progress": progress}


def main() -> None:
    """Read the arguments from Ansible, and answer it."""
    arguments = {"step": {"required": True}, "layout": {"type": "dict", "required": True}}
    module = AnsibleModule(arguments, supports_check_mode=True)
    try:
        module.exit_json(**perform(**module.params, is_dry_run=module.check_mode))
    except Failure as failure:
        module.fail_json(msg=failure.args[0], hint=failure.args[1])
    except (OSError, ValueError, LookupError) as error:
        module.fail_json(msg=f"the cell's files cannot be read or deleted: {error}", hint="check the host")


if __name__ == "__main__":
    main()
