"""The Ansible module that inspects one host and operates its members.

It runs before SPARE is installed, so it uses only the standard library. It decides nothing: `layout` and `names` come
from the planner. `replica_manager.hosts.facts` describes the result of `inspect`, which changes nothing.
"""

import contextlib
import fcntl
import hashlib
import http.client
import ipaddress
import json
import os
import re
import shutil
import socket
import subprocess
import time
import tomllib
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.spare_common import Failure, decode_files, respond, write_directory

PACKAGE = "spare-replication"
FIRST_CELL_FILE, CELLS = Path("/etc/spare/cell.toml"), Path("/etc/spare/cells")
PROGRAM = Path("/usr/lib/spare")
RELEASE, PINS = PROGRAM / "current", PROGRAM / "cells"
RUN = Path("/run/spare")
GATEWAY_UNITS = {"keepalived": "keepalived", "haproxy": "HAProxy", "gateway": "the proxy"}
"""The title of each template that the host of a gateway may run, in the order in which they stop."""
HEALTHY_S = 60.0
ELECTION_S = 7.0
"""The time from the start of keepalived until it has taken the address, or found its holder."""
ATTEMPT_S = 5.0
LEAVE_S = 180.0
RESTARTS_MAX = 2
"""A member that systemd has restarted this often since the role started it is failing."""
SERVES = ("serving", "degraded")
BOOT_FAILED = "it could not be booted: "
BUSY = {"repair": "a repair", "recovery": "a recovery", "roll_out": "a roll-out"}


def run(*command: str) -> "subprocess.CompletedProcess[str]":
    """Run a command; standard error goes to `stdout`."""
    environment = {**os.environ, "LC_ALL": "C.UTF-8", "DEBIAN_FRONTEND": "noninteractive", "NEEDRESTART_SUSPEND": "1"}
    pipes: Any = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.run(command, env=environment, text=True, errors="replace", check=False, **pipes)


def require(what: str, hint: str, *command: str) -> None:
    """Run a command that must succeed."""
    done = run(*command)
    if done.returncode:
        raise Failure("\n".join([f"{what}:", *done.stdout.strip().splitlines()[-6:]]), hint)


def read(path: Path) -> str:
    """Return a file's text; empty if it does not exist."""
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return ""


def entries(directory: Path) -> list[Path]:
    """Return the content of a directory. Unlike `glob`, fail if it exists but cannot be read."""
    try:
        return sorted(directory.iterdir())
    except FileNotFoundError:
        return []


def digest(path: Path) -> str:
    """Return a file's SHA-256."""
    found = hashlib.sha256()
    with path.open("rb") as file:
        while block := file.read(1 << 20):
            found.update(block)
    return found.hexdigest()


def unit_state(unit: str) -> dict[str, str]:
    """Return properties of a systemd unit."""
    done = run("systemctl", "show", "--property=ActiveState,MainPID,UnitFileState,NRestarts,InvocationID", unit)
    if done.returncode:
        raise Failure(f"systemd does not answer: {done.stdout.strip()}", "check the host")
    return {key: value for key, _, value in (line.partition("=") for line in done.stdout.splitlines())}


def ask(path: str, method: str, **params: Any) -> Any:
    """Return the response of a control socket; empty if there is none."""
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(10)
            connection.connect(path)
            connection.sendall(json.dumps({"id": 1, "method": method, "params": params}).encode() + b"\n")
            with connection.makefile("rb") as reader:
                return json.loads(reader.readline(16 << 20))
    except (OSError, ValueError):
        return {}


def ask_status(path: str) -> Any:
    """Return the status from a control socket; None if there is no answer. A pause of the intake is ignored."""
    status = ask(path, "status").get("result")
    problems = [one for one in (status or {}).get("conditions", ()) if one["effect"] != "warning"]
    if [one["kind"] for one in problems if one["effect"] == "not_serving"] != ["intake_paused"]:
        return status
    gaps = [one for one in problems if one["effect"] == "degraded"]
    state = {"state": "degraded"} if gaps else {"state": "serving", "faults_tolerated_now": status["f"]}
    return {**status, **state, "conditions": gaps}


def installed(package: str, field: str = "Version") -> str:
    """Return a control field of a package; empty unless it is completely installed."""
    status, _, value = run("dpkg-query", "-W", f"-f=${{db:Status-Status}} ${{{field}}}", package).stdout.partition(" ")
    return value if status == "installed" else ""


def release_of(layout: Any) -> Path:
    """Return the directory of the release with which the cell's units start."""
    pin = PINS / layout["cell"]
    return (pin if pin.exists() else RELEASE).resolve()


def build_of(layout: Any) -> str:
    """Return the build of that release; empty unless the package is completely installed."""
    return installed(PACKAGE) and release_of(layout).name


def state_of(member: Any) -> list[Path]:
    """Return a member's directory if it holds any file, and its disks elsewhere."""
    own = Path(member["state"])
    found = [own] if any(path.is_file() or entries(path) for path in entries(own)) else []
    others = [Path(one) for one in member["storage"] if not Path(one).is_relative_to(own)]
    disks = [path for directory in others for path in entries(directory)]
    return found + [path for path in disks if re.fullmatch(rf"{own.name}\.g\d+(\.qcow2)?", path.name)]


def inspect(layout: Any, _names: list[str]) -> dict[str, Any]:
    """Report everything that the planner needs."""
    if not shutil.which("dpkg-query") or not os.path.isdir("/run/systemd/system"):
        return {"host": {}}
    await_departure(layout)
    keys, mark = Path(layout["keys_directory"]), Path(layout["bootstrap_mark"])
    key_files = [path for path in keys.rglob("*") if path.is_file()]
    catalog, cell_file = Path(layout["image_dir"]), Path(layout["cell_file"])
    claims = [path for path in entries(Path(layout["claims_file"]).parent) if path.suffix == ".json"]
    host = {
        "architecture": run("dpkg", "--print-architecture").stdout.strip(),
        "python": ".".join(installed("python3").split(".")[:2]),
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
        "has_served": Path(layout["served_mark"]).exists(),
        "members": {name: inspect_member(member, release_of(layout)) for name, member in layout["members"].items()},
    }
    return {"host": host}


def public_text(path: Path) -> str:
    """Return the text of a file that has only certificates; otherwise nothing."""
    text = read(path)
    return text if set(re.findall("BEGIN ([A-Z ]+)", text)) == {"CERTIFICATE"} else ""


def is_scheduled(timer: str) -> bool:
    """Return whether a timer needs no enabling. An operator opts out of one by masking it."""
    state = unit_state(timer)
    found = state.get("UnitFileState")
    return found == "masked" or (found == "enabled" and state["ActiveState"] == "active")


def await_departure(layout: Any) -> None:
    """Give the local servers time to notice that the member to be replaced is gone."""
    deadline_s, leaving = time.monotonic() + layout["departure_s"], layout["departing"]
    for member in layout["members"].values():
        while time.monotonic() < deadline_s and (status := ask_status(member["socket"])) and member["storage"]:
            linked = [row["member"] for row in status.get("version", {}).get("members", ()) if row["version"]]
            live = [f"s{row['server']}" for row in status["servers"] if row["live"]]
            if status["state"] in SERVES and leaving not in (*linked, *live):
                break
            time.sleep(0.5)


def inspect_member(member: Any, release: Path) -> dict[str, Any]:
    """Report on one member."""
    unit = unit_state(member["unit"])
    pid = int(unit["MainPID"])
    overrides = [f"/etc/systemd/system/{one}" for one in (member["unit"], re.sub(r"@.*\.", "@.", member["unit"]))]
    found = {
        "has_state": bool(state_of(member)),
        "is_active": unit["ActiveState"] not in ("inactive", "failed"),
        "is_running": pid > 0,
        "is_enabled": unit.get("UnitFileState") == "enabled",
        "is_current_build": pid > 0 and f"{release}/" in read(Path(f"/proc/{pid}/cmdline")),
        "cell_text": read(Path(f"{member['run_prefix']}.toml")) if pid else "",
        "status": ask_status(member["socket"]),
        "pause_id": read(Path(member["pause_mark"])) if member["pause_mark"] else "",
        "replaced_key": read(Path(member["replaced_mark"])).strip(),
        "foreign_unit": next(filter(os.path.isfile, overrides), ""),
    }
    try:
        family, _, _, _, address = socket.getaddrinfo(member["address"], 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family) as probe:
            probe.bind(address)
    except OSError as error:
        return {**found, "address_error": error.strerror}
    return {**found, "address": address[0]}


def install(layout: Any, names: list[str]) -> dict[str, Any]:
    """Install packages by name, and make the package file among them, if there is one, the release of this cell."""
    file = next((name for name in names if name.startswith("/")), "")
    version, build = (run("dpkg-deb", "--field", file, one).stdout.strip() for one in ("Version", "Spare-Build"))
    with open("/run/spare-install.lock", "w") as lock:  # the deployment of another cell may install too
        fcntl.flock(lock, fcntl.LOCK_EX)
        run("dpkg", "--configure", "--pending")  # completes an interrupted installation
        pin = PINS / layout["cell"]
        is_shared = bool(file and installed(PACKAGE)) and pin_releases(layout)
        if is_shared and pin.exists() and is_older(version, read(pin / "version")) and not layout["may_downgrade"]:
            raise Failure(f"the cell has a newer release than {version}", "a downgrade needs --package")
        # The package stays the newest of all cells, because the units of an older one may not suit a newer release.
        is_beside = is_shared and ((PROGRAM / "releases" / build).exists() or is_older(version, installed(PACKAGE)))
        if is_beside:
            add_release(file, build)
        if rest := [name for name in names if not (is_beside and name == file)]:
            apt_install(rest, may_downgrade=layout["may_downgrade"])
        if is_shared:
            link(pin, PROGRAM / "releases" / build)
        elif file:
            pin.unlink(missing_ok=True)
        if file:
            run(str(PROGRAM / "prune-releases"))
            for former in set(Path(file).parent.glob("*.deb")) - {Path(file)}:
                former.unlink(missing_ok=True)
    return done("installed " + ", ".join(f"release {version}" if one == file else one for one in names))


def apt_install(names: list[str], *, may_downgrade: bool) -> None:
    """Install package files and packages by name."""
    apt = ("apt-get", "--yes", "--quiet", "-o", "DPkg::Lock::Timeout=300", "-o", "Dpkg::Options::=--force-confold")
    run(*apt, "update")  # an unreachable repository matters only if it is needed
    options = ["--no-install-recommends", "--no-remove", *["--reinstall"] * any(one.startswith("/") for one in names)]
    options += ["--allow-downgrades"] * may_downgrade
    hint = "check the host's apt sources and free space; a downgrade needs --package"
    # Debian's package starts its own unit, which a front does not use. A unit that the operator has is left alone.
    is_haproxy_new = "haproxy" in names and not installed("haproxy") and not is_in_use("haproxy.service")
    try:
        require("the installation failed", hint, *apt, *options, "install", *names)
    finally:  # after a partial installation, the next deployment would take the unit for the operator's
        if is_haproxy_new:
            run("systemctl", "disable", "--now", "haproxy.service")


def is_in_use(unit: str) -> bool:
    """Return whether a unit runs, or starts with the host."""
    state = unit_state(unit)
    return state["ActiveState"] not in ("inactive", "failed") or state.get("UnitFileState") == "enabled"


def is_older(version: str, other: str) -> bool:
    """Compare two Debian versions."""
    return run("dpkg", "--compare-versions", version, "lt", other.strip()).returncode == 0


def pin_releases(layout: Any, *, is_own_included: bool = False) -> bool:
    """Link every other cell to the release that it has now, so that a new package does not change that.

    Return whether the host has other cells. A cell that is alone needs no link, and follows the package.
    """
    others = [path.name for path in entries(CELLS) if path.name != layout["cell"]]
    for cell in [*others, *[layout["cell"]] * is_own_included] if others else ():
        if not (PINS / cell).exists():
            link(PINS / cell, RELEASE.resolve())
    return bool(others)


def add_release(file: str, build: str) -> None:
    """Put the release in a package file next to the installed one."""
    unpacked, hint = PROGRAM / "unpacked", "check the host's free space"
    if not (PROGRAM / "releases" / build).exists():
        shutil.rmtree(unpacked, ignore_errors=True)
        require(f"{file} cannot be unpacked", hint, "dpkg-deb", "--extract", file, str(unpacked))
        source = f"{unpacked}{PROGRAM}/package"
        require(f"release {build} cannot be added", hint, str(PROGRAM / "add-release"), source, build)
        shutil.rmtree(unpacked)


def link(path: Path, target: Path) -> None:
    """Create or replace a symbolic link, atomically and durably."""
    path.parent.mkdir(exist_ok=True)
    path.parent.chmod(0o755)
    (staged := path.with_name(f".{path.name}.new")).unlink(missing_ok=True)
    staged.symlink_to(target)
    staged.replace(path)
    run("sync", str(path.parent))


def publish(layout: Any, names: list[str]) -> dict[str, Any]:
    """Move complete images into the catalog, where the last one is the newest."""
    os.sync()
    for target in map(Path, names):
        (Path(layout["incoming"]) / target.name).rename(target)
        os.utime(target)
    shutil.rmtree(layout["incoming"])
    os.sync()
    return done("copied " + ", ".join(Path(name).name for name in names))


def configure(layout: Any, text: str) -> dict[str, Any]:
    """Replace the cell file, unless a server on this host could not run with it, and write `host_files`."""
    cell_file = Path(layout["cell_file"])
    staged = stage(cell_file, text)
    try:
        require_suitable(layout, staged)
        pin_releases(layout, is_own_included=True)
        files = {Path(name): content for name, content in layout["host_files"].items()}
        claims = files.pop(claims_file := Path(layout["claims_file"]))
        for path, content in files.items():
            stage(path, content).replace(path)
        # This also applies new limits to a running cell. The two other files come later, as evidence that it has run.
        require("systemd cannot load the cell's units", "see the host's journal", "systemctl", "daemon-reload")
        stage(claims_file, claims).replace(claims_file)
        staged.replace(cell_file)
    finally:
        staged.unlink(missing_ok=True)
    return done(f"wrote {cell_file}")


def check_cell_file(layout: Any, text: str) -> dict[str, Any]:
    """Fail if `configure` would refuse this cell file."""
    staged = stage(Path(layout["cell_file"]), text)
    try:
        require_suitable(layout, staged)
    finally:
        staged.unlink()
    return {}


def require_suitable(layout: Any, staged: Path) -> None:
    """Refuse a cell file with which a server on this host could not run."""
    if any(member["storage"] for member in layout["members"].values()):
        spare = ("env", f"SPARE_CELL_NAME={layout['cell']}", "/usr/bin/spare")
        check = run(*spare, "cell", "check", "--config", str(staged))
        errors = [line.replace(f"{staged}:", "line ") for line in check.stdout.splitlines() if "error" in line]
        if check.returncode:
            message = "\n".join(["the cell file does not suit this host:", *(errors or [check.stdout])])
            raise Failure(message, "correct the file or the host")


def stage(path: Path, text: str) -> Path:
    """Write a public file durably next to `path`, and return it."""
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    with (staged := path.with_name(f".{path.name}.new")).open("w", encoding="utf-8") as file:
        os.fchmod(file.fileno(), 0o644)
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    return staged


def prepare(layout: Any, names: list[str]) -> dict[str, Any]:
    """Set former state aside, and mark the start of a bootstrap. `names` are the images to boot."""
    members = layout["members"].values()
    if any(unit_state(member["unit"])["ActiveState"] not in ("inactive", "failed") for member in members):
        raise Failure("a member was started during the deployment", "check who else is deploying this cell")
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


def start(layout: Any, names: list[str], *, is_bootstrap: bool = False) -> dict[str, Any]:
    """Start and enable members. Options for a bootstrap apply to this one start."""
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
            elif member["is_replacement"]:
                once.write_text("SPARE_REPLACEMENT=1\n")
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
        if layout["members"][name]["is_fenced_if_silent"]:
            leave(name, layout["members"][name])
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


def failure_of(name: str, member: Any, what: str) -> Failure:
    """Return an error with the member's own last error message."""
    run("journalctl", "--sync")
    lines = run("journalctl", f"_SYSTEMD_UNIT={member['unit']}", "--since=-5min", "-n", "20", "-o", "cat").stdout
    last = re.split(r"(?m)^error: ", lines)[-1].strip().splitlines()[-4:]
    cause, _, hint = "\n".join(last).partition("\nhint: ")
    return Failure(f"{titles([name])} {what}: {cause}", hint or f"see `journalctl -u {member['unit']}` there")


def wait(layout: Any, started: list[str], goal: str) -> dict[str, Any]:
    """Wait for up to `ATTEMPT_S` until the local servers have reached `goal`; fail if a started member has exited."""
    deadline_s = time.monotonic() + ATTEMPT_S
    while True:
        gaps = []
        for name, member in layout["members"].items():
            if name in started:
                unit = unit_state(member["unit"])
                if unit["ActiveState"] in ("inactive", "failed") or int(unit["NRestarts"]) >= RESTARTS_MAX:
                    raise failure_of(name, member, "has exited")
            is_awaited = member["storage"] and (goal != "joined" or name in started)
            if is_awaited and (gap := gap_of(ask_status(member["socket"]), goal)):
                gaps.append(f"{titles([name])} {gap}{boot_failure(member['socket'])}")
        if not gaps or time.monotonic() > deadline_s:
            hint = "see `spare status`, or raise --wait; `spare deploy --stop` lets all members restart together"
            return {"waiting": bool(gaps), "progress": "; ".join(gaps), "hint": hint if gaps else ""}
        time.sleep(0.5)


def boot_failure(path: str) -> str:
    """Return why a server's domains fail to boot, to be added to a message; empty if one has booted since."""
    reasons: list[str] = []
    for event in ask(path, "events", kinds=["domain_gone", "domain_ready"], limit=4).get("result", ()):
        if event["kind"] == "domain_ready":
            reasons = []
        elif (reason := event["data"]["reason"]).startswith(BOOT_FAILED):
            reasons.append(reason.removeprefix(BOOT_FAILED).rstrip("."))
    return f"; domains cannot boot: {'; '.join(sorted(set(reasons)))}" if reasons else ""


def gap_of(status: Any, goal: str) -> str:
    """Describe what keeps a server from `goal`; empty if it has reached it."""
    if status is None:
        return "does not answer"
    if (outage := status.get("outage")) and outage["is_final"]:
        raise Failure(outage["reason"], outage["hint"])
    if status.get("is_member") is False or (status.get("needs_key") and goal == "joined"):
        return ""  # only the operator's key can admit it
    state = status["state"]
    if state not in (SERVES if goal == "joined" else ("serving",)):
        problems = [one["text"] for one in status.get("conditions", ()) if one["effect"] != "warning"]
        return f"is {state.replace('_', ' ')}" + (f": {problems[0]}" if problems else "")
    if goal != "whole":
        return ""
    if work := next((words for key, words in BUSY.items() if status.get(key)), ""):
        return f"waits for the end of {work}"
    if (drill := (status.get("drills") or {}).get("latest")) and not drill["outcome"]:
        return "waits for the end of a drill"
    return "tolerates too few faults" if status.get("faults_tolerated_now", status["f"]) < status["f"] else ""


def gateway_unit(layout: Any, template: str) -> tuple[str, Path, Path]:
    """Return a unit's name, its directory, and the file with the digests of what it has last read from there."""
    directory = CELLS / layout["cell"] / template
    return f"spare-{template}@{layout['cell']}.service", directory, directory.with_suffix(".deployed")


def gateway_steps(layout: Any, *, is_new_release: bool = False) -> list[tuple[str, str]]:
    """Return a verb and a template for each step that the host needs to reach the state in `layout`."""
    ends, starts = [], []
    for template in (one for one in GATEWAY_UNITS if one in layout["unwanted"]):
        name, directory, _ = gateway_unit(layout, template)
        verb = "stop" if layout["action"] == "stop" else "remove"
        if unit_state(name)["ActiveState"] not in ("inactive", "failed") or (verb == "remove" and directory.exists()):
            ends.append((verb, template))
    for template in (one for one in reversed(GATEWAY_UNITS) if one in layout["digests"]):
        name, _, stamp = gateway_unit(layout, template)
        unit, deployed, digests = unit_state(name), read(stamp).split(), layout["digests"][template]
        is_current = not is_new_release and f"{release_of(layout)}/" in read(Path(f"/proc/{unit['MainPID']}/cmdline"))
        if unit["ActiveState"] != "active":
            starts.append(("start", template))
        elif deployed[:1] != digests[:1] or (template == "gateway" and not is_current):
            starts.append(("restart", template))
        elif deployed != digests or unit.get("UnitFileState") != "enabled":
            starts.append(("restart" if template == "gateway" else "reload", template))
    # HAProxy must know the other hosts before it has to do without its proxy.
    return ends + sorted(starts, key=lambda step: step != ("reload", "haproxy"))


def gateway_title(layout: Any, template: str) -> str:
    """Return what a progress line calls a unit."""
    return "the gateway" if template == "gateway" and not layout["front"] else GATEWAY_UNITS[template]


def require_own_gateway(layout: Any) -> None:
    """Refuse a gateway that serves none of the cell's servers. A copy of another cell's directory names its hosts."""
    cell_file = gateway_unit(layout, "gateway")[1] / "cell.toml"
    servers = tomllib.loads(cell_file.read_text("utf-8"))["server"] if cell_file.exists() else []
    addresses = [server["private_address"] for server in servers]
    if addresses and set(addresses).isdisjoint(layout["server_addresses"]):
        cause = f"its gateway belongs to another cell named {layout['cell']}, with servers at {', '.join(addresses)}"
        raise Failure(cause, "delete this host's line from `gateway-hosts` in the key directory")


def inspect_gateway(layout: Any, _names: list[str]) -> dict[str, Any]:
    """Report what the host needs to reach the state in `layout`; `progress` is empty if it needs nothing."""
    is_start = layout["action"] == "start"
    if layout["action"] in ("stop", "remove"):
        require_own_gateway(layout)
    needs_package = is_start and bool(layout["package"]) and build_of(layout) != layout["build"]
    if is_start and not layout["package"] and not installed(PACKAGE):
        raise Failure("the gateway needs the package, and none was found", "run `make deb`, or pass --package FILE")
    missing = [name for name in layout["packages"] if not installed(name)]
    installs = [f"install {name}" for name in (*["the package"] * needs_package, *missing)]
    steps = [
        f"{verb} {gateway_title(layout, one)}" for verb, one in gateway_steps(layout, is_new_release=needs_package)
    ]
    progress = f"plan: {', '.join(installs + steps)}" if installs or steps else ""
    return {"needs_package": needs_package, "missing": missing, "progress": progress, **front_place(layout)}


def change_gateway(layout: Any, text: str) -> dict[str, Any]:
    """Carry out `gateway_steps`. The names of the files in `text` are `TEMPLATE/NAME`."""
    files, steps = decode_files(text), gateway_steps(layout)
    for verb, template in steps:
        (unit, directory, stamp), title = gateway_unit(layout, template), gateway_title(layout, template)
        if verb in ("stop", "remove"):
            command = ("stop",) if verb == "stop" else ("disable", "--now")
            require(f"{title} did not stop", "see the host's journal", "systemctl", *command, unit)
            if verb == "remove":
                stamp.unlink(missing_ok=True)
                shutil.rmtree(directory, ignore_errors=not directory.exists())
            continue
        # If the deployment ends early, the next one repeats this step, even if the cell file is changed back.
        stage(stamp, layout["digests"][template][0] if verb == "reload" else "").replace(stamp)
        own = {Path(name).name: content for name, content in files.items() if name.startswith(f"{template}/")}
        write_directory(directory, own, layout["public"])
        if run("systemctl", "reload" if verb == "reload" else "restart", unit).returncode:
            raise failure_of(title, {"unit": unit}, f"did not {verb}")
        require(f"{unit} cannot be enabled", "", "systemctl", "enable", unit)
        if layout["front"]:
            await_front(layout, verb, template)
        stage(stamp, " ".join(layout["digests"][template])).replace(stamp)
    os.sync()
    past = {"stop": "stopped", "remove": "removed"}
    lines = [f"{past.get(verb, f'{verb}ed')} {gateway_title(layout, template)}" for verb, template in steps]
    return {**done(", ".join(lines)), **front_place(layout)}


def await_front(layout: Any, verb: str, template: str) -> None:
    """Wait until a unit of a front does its job, so that the next host may rely on it."""
    if template == "keepalived":
        time.sleep(ELECTION_S if verb != "reload" else 1)
        return
    # A failed reload leaves the former HAProxy running, so it has to name its configuration.
    (host, port), expected = layout["front"]["checks"][template]
    deadline_s = time.monotonic() + (HEALTHY_S if template == "gateway" else 10)
    while expected not in (answer := fetch(host, port)):
        if time.monotonic() > deadline_s:
            unit, title = gateway_unit(layout, template)[0], gateway_title(layout, template)
            raise failure_of(title, {"unit": unit}, f"is not ready ({answer.strip()})")
        time.sleep(0.2)
    time.sleep(1.5)  # the interval of the other hosts' checks


def fetch(host: str, port: int) -> str:
    """Return the body of the reply to `GET /healthz`, or why there is none."""
    try:
        with contextlib.closing(http.client.HTTPConnection(host, port, timeout=5)) as connection:
            connection.request("GET", "/healthz")
            return connection.getresponse().read(4096).decode(errors="replace")
    except (OSError, http.client.HTTPException) as error:
        return str(error)


def front_place(layout: Any) -> dict[str, Any]:
    """Return the `answer` that `replica_manager.hosts.front.files.Place` describes, if the host is a front."""
    if not (front := layout["front"]):
        return {}
    for path in CELLS.glob("*/keepalived/keepalived.conf"):
        cell, lines = path.parts[-3], {line.strip() for line in read(path).splitlines()}
        if cell != layout["cell"] and (taken := sorted(lines & front["claims"].keys())):
            raise Failure(
                f"the cell {cell} has {taken[0]} too", f"set another `{front['claims'][taken[0]]}` in [front]"
            )
    place: dict[str, Any]
    place = floating_place(front) if front["address"] else {"address": source_address(front["servers"])}
    for key, template in (("runs_proxy", "gateway"), ("runs_keepalived", "keepalived")):
        place[key] = unit_state(gateway_unit(layout, template)[0])["ActiveState"] == "active"
    return {"answer": {**place, "has_ipv6": os.path.exists("/proc/net/if_inet6")}}


def floating_place(front: Any) -> dict[str, Any]:
    """Return the interface for the floating address, the host's own address there, and whether it holds the former."""
    floating = ipaddress.ip_address(front["address"])
    if not shutil.which("ip"):
        raise Failure("the command `ip` is missing", "install the package iproute2")
    found = [
        (link["ifname"], ipaddress.ip_interface(f"{one['local']}/{one['prefixlen']}"))
        for link in json.loads(run("ip", "-json", f"-{floating.version}", "address").stdout)
        for one in link.get("addr_info", ())
        if one.get("scope") == "global" and not one.get("temporary")
    ]
    held = [one for _, one in found if one.ip == floating]
    if any(one.network.num_addresses > 1 for one in held):
        raise Failure(f"{floating} is this host's own address", "`address` in [front] must be one that no machine has")
    own = [(name, one) for name, one in found if one.ip != floating and front["interface"] in ("", name)]
    near = [(name, one) for name, one in own if floating in one.network]
    if not (suitable := near or (own if front["interface"] else [])):
        cause = f"{front['interface']} has no IPv{floating.version} address" if front["interface"] else ""
        hint = "correct `address` in [front], or name the network interface in `interface`"
        raise Failure(cause or f"no interface is in the network of {floating}", hint)
    return {"interface": suitable[0][0], "address": str(suitable[0][1].ip), "holds_address": bool(held)}


def source_address(servers: list[str]) -> str:
    """Return the address from which this host reaches the servers. Connecting a UDP socket sends nothing."""
    for server in servers:
        with contextlib.suppress(OSError):
            family, kind, _, _, address = socket.getaddrinfo(server, 9, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                probe.connect(address)
                if not ipaddress.ip_address(own := str(probe.getsockname()[0])).is_loopback:
                    return own
    raise Failure("it has no route to any server", "check the servers' `private_address`, and this host's network")


def titles(names: list[str]) -> str:
    """Return `server 0, witness 1` for `server-0` and `witness-1`."""
    return ", ".join(name.replace("-", " ") for name in names)


def done(progress: str) -> dict[str, Any]:
    """Return the result of a change."""
    return {"changed": True, "progress": progress}


def perform(operation: str, layout: Any, names: list[str], text: str) -> dict[str, Any]:
    """Run one operation."""
    if operation.startswith("await_"):
        return wait(layout, names, operation.removeprefix("await_"))
    if operation in (with_text := {one.__name__: one for one in (configure, check_cell_file, change_gateway)}):
        return with_text[operation](layout, text)
    if operation == "retire":
        return retire(layout, names[0], text)
    if operation == "reload":
        return reload(layout, names)
    if operation == "bootstrap":
        return start(layout, names, is_bootstrap=True)
    plain = {one.__name__: one for one in (inspect, inspect_gateway, install, publish, prepare, start, stop, restart)}
    return plain[operation](layout, names)


def main() -> None:
    """Read the arguments from Ansible, and answer it."""
    arguments = {
        "operation": {"required": True},
        "layout": {"type": "dict", "required": True},
        "names": {"type": "list", "elements": "str", "default": []},
        "text": {"no_log": True},
    }
    module = AnsibleModule(arguments, supports_check_mode=True)
    if module.check_mode and not module.params["operation"].startswith("inspect"):
        module.exit_json(skipped=True)
    respond(module, lambda: perform(**module.params))


if __name__ == "__main__":
    main()
