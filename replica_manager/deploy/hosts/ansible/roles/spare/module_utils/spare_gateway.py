"""Inspects and changes the units of a gateway or a front: the proxy, HAProxy and keepalived; or a follower.

A *template* is the kind of unit, such as `haproxy` in `spare-haproxy@CELL.service`. `layout["digests"]` has two digests
for each wanted unit: of the files that it reads only at its start, and of those that it can reload. A unit's *stamp* is
the file with the digests of what it has last read.
"""

import contextlib
import http.client
import os
import shutil
import time
import tomllib
from pathlib import Path
from typing import Any

from .spare_common import Failure, decode_files, write_directory
from .spare_network import floating_place, is_in_use, source_address
from .spare_supplies import PACKAGE, build_of, installed, release_of
from .spare_system import CELLS, done, failure_of, read, require, run, stage, unit_state

GATEWAY_UNITS = {"keepalived": "keepalived", "haproxy": "HAProxy", "gateway": "the proxy", "follower": "the follower"}
"""The title of each template that the host of a gateway may run, in the order in which they stop."""
OF_RELEASE = ("gateway", "follower")
"""The templates that run SPARE's own code. They cannot reload."""
HEALTHY_S = 60.0
ELECTION_S = 7.0
"""The time from the start of keepalived until it has taken the address, or found its holder."""


def inspect_gateway(layout: Any, _names: list[str]) -> dict[str, Any]:
    """Report what the host needs to reach the state in `layout`; `progress` is empty if it needs nothing."""
    is_start = layout["action"] == "start"
    if layout["action"] in ("stop", "remove"):
        require_own_gateway(layout)
    needs_package = is_start and bool(layout["package"]) and build_of(layout) != layout["build"]
    if is_start and not layout["package"] and not installed(PACKAGE):
        raise Failure("this host needs the package, and none was found", "run `make deb`, or pass --package FILE")
    missing = [name for name in layout["packages"] if not installed(name)]
    installs = [f"install {name}" for name in (*["the package"] * needs_package, *missing)]
    steps = [
        f"{verb} {gateway_title(layout, template)}"
        for verb, template in gateway_steps(layout, is_new_release=needs_package)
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


def gateway_unit(layout: Any, template: str) -> tuple[str, Path, Path]:
    """Return a unit's name, its directory, and the file with the digests of what it has last read from there."""
    directory = CELLS / layout["cell"] / template
    return f"spare-{template}@{layout['cell']}.service", directory, directory.with_suffix(".deployed")


def gateway_steps(layout: Any, *, is_new_release: bool = False) -> list[tuple[str, str]]:
    """Return a verb and a template for each step that the host needs to reach the state in `layout`."""
    ends, starts = [], []
    for template in (known for known in GATEWAY_UNITS if known in layout["unwanted"]):
        name, directory, _ = gateway_unit(layout, template)
        verb = "stop" if layout["action"] == "stop" else "remove"
        if unit_state(name)["ActiveState"] not in ("inactive", "failed") or (verb == "remove" and directory.exists()):
            ends.append((verb, template))
    for template in (known for known in reversed(GATEWAY_UNITS) if known in layout["digests"]):
        name, _, stamp = gateway_unit(layout, template)
        unit, deployed, digests = unit_state(name), read(stamp).split(), layout["digests"][template]
        is_current = not is_new_release and f"{release_of(layout)}/" in read(Path(f"/proc/{unit['MainPID']}/cmdline"))
        if unit["ActiveState"] != "active":
            starts.append(("start", template))
        elif deployed[:1] != digests[:1] or (template in OF_RELEASE and not is_current):
            starts.append(("restart", template))
        elif deployed != digests or unit.get("UnitFileState") != "enabled":
            starts.append(("restart" if template in OF_RELEASE else "reload", template))
    # A reload of HAProxy goes first: it must know the other hosts before it has to do without its proxy.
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
    """Return the `answer` that `replica_manager.deploy.hosts.front.files.Place` describes, if the host is a front."""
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
    # With `interface`, the operator vouches for the address. A provider's router may answer for it.
    if layout["action"] == "survey" and front["address"] and not front["interface"] and not place["holds_address"]:
        place["sees_address"] = is_in_use(front["address"], place["interface"])
    for key, template in (("runs_proxy", "gateway"), ("runs_keepalived", "keepalived")):
        place[key] = unit_state(gateway_unit(layout, template)[0])["ActiveState"] == "active"
    return {"answer": {**place, "has_ipv6": os.path.exists("/proc/net/if_inet6")}}
