"""Bootstraps, starts, reloads, stops and retires the members on a host."""

import os
import re
import shutil
import time
from pathlib import Path
from typing import Any

from .spare_common import Failure
from .spare_status import SERVES, STANDBY, ask, ask_status
from .spare_system import done, entries, failure_of, read, require, run, stage, titles, unit_state

RUN = Path("/run/spare")
LEAVE_S = 180.0


def state_of(member: Any) -> list[Path]:
    """Return a member's directory if it holds any file, and its disks elsewhere."""
    own = Path(member["state"])
    found = [own] if any(path.is_file() or entries(path) for path in entries(own)) else []
    others = [Path(one) for one in member["storage"] if not Path(one).is_relative_to(own)]
    disks = [path for directory in others for path in entries(directory)]
    return found + [path for path in disks if re.fullmatch(rf"{own.name}\.g\d+(\.qcow2)?", path.name)]


def delete_clean_disks(member: Any) -> None:
    """Delete what only takes space in a former state. The notes that name the disks go first."""
    own = Path(member["state"])
    stored = [path for directory in member["storage"] for path in entries(Path(directory))]
    disks = [path for path in stored if path.name.startswith(f"{own.name}.clean-")]
    if run("rm", "-rf", "--one-file-system", str(own / "clean-disks")).returncode == 0 and disks:
        os.sync()
        run("rm", "-rf", "--one-file-system", *map(str, disks))


def prepare(layout: Any, names: list[str]) -> dict[str, Any]:
    """Set former state aside, and mark the start of a bootstrap. `names` are the images to boot."""
    members = layout["members"].values()
    if any(unit_state(member["unit"])["ActiveState"] not in ("inactive", "failed") for member in members):
        raise Failure("a member was started during the deployment", "check who else is deploying this cell")
    for member in members:
        delete_clean_disks(member)
    former = [path for member in members for path in state_of(member)]
    suffix = time.strftime(".former-cell-%Y%m%dT%H%M%S000000", time.gmtime())
    for path in former:
        path.rename(f"{path}{suffix}")
    os.sync()
    Path(layout["served_mark"]).unlink(missing_ok=True)
    Path(layout["bootstrap_mark"]).write_text(layout["state_digest"])
    for image in names:
        os.utime(image)
    os.sync()
    return done(", ".join(f"moved {path} to {path.name}{suffix}" for path in former))


def start(layout: Any, names: list[str], *, is_bootstrap: bool = False, variables: str = "") -> dict[str, Any]:
    """Start and enable members. Options for a bootstrap, or the unit's `variables`, apply to this one start."""
    # The log forwarder follows the members to a new release. They run without it, as when an operator has masked it.
    for verb in ("enable", "restart"):
        run("systemctl", verb, layout["log_unit"])
    for name in names:
        member = layout["members"][name]
        once = Path(f"{member['run_prefix']}.once")
        allow_writes(member)
        RUN.mkdir(mode=0o700, exist_ok=True)
        once.unlink(missing_ok=True)
        try:
            if is_bootstrap:
                once.write_text(f"ARGUMENTS={member['bootstrap_arguments']}\n")
            elif variables or member["is_replacement"]:
                once.write_text(variables or "SPARE_REPLACEMENT=1\n")
            run("systemctl", "reset-failed", member["unit"])
            if run("systemctl", "start", member["unit"]).returncode:
                raise failure_of(name, member, "did not start")
        finally:
            once.unlink(missing_ok=True)
        require(f"{member['unit']} cannot be enabled", "", "systemctl", "enable", "--force", member["unit"])
    return done(f"{'bootstrapped' if is_bootstrap else 'started'} {titles(names)}")


def allow_writes(member: Any) -> None:
    """Let a confined unit write to a state directory other than the default."""
    drop_in = Path(f"/etc/systemd/system/{member['confined_unit']}.d/state-directory.conf")
    text = f'[Service]\nReadWritePaths="{member["writable"].replace("%", "%%")}"\n'
    if member["writable"] and read(drop_in) != text:
        drop_in.parent.mkdir(exist_ok=True)
        drop_in.write_text(text)
        run("systemctl", "daemon-reload")


def stop(layout: Any, names: list[str], *, may_leave: bool = False) -> dict[str, Any]:
    """Stop members, and wait until they have exited. A server that leaves the cell must rejoin afterwards."""
    for name in names:
        if layout["members"][name]["storage"] and not may_leave:
            ask(layout["members"][name]["socket"], "stop", reason="the deployment has stopped it")
    units = [layout["members"][name]["unit"] for name in names]
    require(f"{titles(names)} did not stop", "see the host's journal", "systemctl", "stop", *units)
    return done(f"stopped {titles(names)}")


def restart(layout: Any, names: list[str]) -> dict[str, Any]:
    """Stop and start members."""
    for name in names:
        member = layout["members"][name]
        if member["is_fenced_if_silent"] and (ask_status(member["socket"]) or {}).get("state") != STANDBY:
            leave(name, member)
    stop(layout, names, may_leave=True)
    start(layout, names)
    return done(f"restarted {titles(names)}")


def retire(layout: Any, name: str, key_id: str) -> dict[str, Any]:
    """Stop a member as planned maintenance, and keep it from running with its present key again. Its data stays."""
    member = layout["members"][name]
    # Unlike a stop, a request to leave is refused if the other servers could not serve alone.
    if member["can_leave"] and (ask_status(member["socket"]) or {}).get("state") in SERVES:
        leave(name, member)
    stop(layout, [name], may_leave=True)
    stage(mark := Path(member["replaced_mark"]), f"{key_id}\n").replace(mark)
    require(f"{member['unit']} cannot be disabled", "", "systemctl", "disable", member["unit"])
    others = [one for key, one in layout["members"].items() if key != name]
    # Only servers have storage. The timers and the archiver go with the last server, the log unit with the last member.
    if not any(one["storage"] for one in others):
        for unit in (*layout["timers"], layout["archiver"]["unit"], *[layout["log_unit"]] * (not others)):
            run("systemctl", "disable", "--now", unit)  # an older release lacks some of them
        shutil.rmtree(layout["archiver"]["secrets"], ignore_errors=True)
    os.sync()
    return done(f"stopped {titles([name])} for good; its data stays in {member['state']}")


def reload(layout: Any, names: list[str]) -> dict[str, Any]:
    """Make running members apply the cell file, and note which file they now run with."""
    for name in names:
        member = layout["members"][name]
        if "result" not in (response := ask(member["socket"], "reload")):
            reason = (response.get("error") or {}).get("message", "it does not answer")
            raise Failure(
                f"{titles([name])} did not reload: {reason}", f"run `systemctl restart {member['unit']}` there"
            )
        shutil.copyfile(layout["cell_file"], f"{member['run_prefix']}.toml")
    return done(f"reloaded {titles(names)}")


def leave(name: str, member: Any) -> None:
    """Make a server leave the cell and exit. Without witnesses, the others would fence a server that merely stops."""
    response = ask(member["socket"], "leave")
    if "result" not in response:
        reason = (response.get("error") or {}).get("message", "it does not answer")
        raise Failure(f"{titles([name])} cannot leave the cell: {reason}", "see `spare status`")
    deadline_s = time.monotonic() + LEAVE_S
    while int(unit_state(member["unit"])["MainPID"]):
        if time.monotonic() > deadline_s:
            raise Failure(f"{titles([name])} has not left the cell after {LEAVE_S:g} s", "see `spare status`")
        time.sleep(0.5)
