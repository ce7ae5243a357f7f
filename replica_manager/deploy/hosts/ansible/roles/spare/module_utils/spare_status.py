"""Asks the members on a host for their status, and waits until they have reached a goal."""

import json
import socket
import time
from typing import Any

from .spare_common import Failure
from .spare_system import failure_of, titles, unit_state

ATTEMPT_S = 5.0
RESTARTS_MAX = 2
"""A member that systemd has restarted this often since the role started it is failing."""
SERVES = ("serving", "degraded")
OF_BACKGROUND_WORK = ("service_failing", "daemon_failing", "writes_lost", "writes_refused")
"""These conditions leave the redundancy whole, and their cure may be the image that is being deployed."""
STANDBY = "standby"
BOOT_FAILED = "it could not be booted: "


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
    """Return the status from a control socket, as a deployment should see it; None if there is no answer.

    A server counts as healthy if it only has conditions about background work, or has only paused its intake.
    """
    status = ask(path, "status").get("result")
    problems = [condition for condition in (status or {}).get("conditions", ()) if condition["effect"] != "warning"]
    gaps = [
        condition
        for condition in problems
        if condition["effect"] == "degraded" and condition["kind"] not in OF_BACKGROUND_WORK
    ]
    if problems and status["state"] == "degraded" and not gaps:
        return {**status, "state": "serving", "conditions": []}
    if [condition["kind"] for condition in problems if condition["effect"] == "not_serving"] != ["intake_paused"]:
        return status
    state = {"state": "degraded"} if gaps else {"state": "serving", "faults_tolerated_now": status["f"]}
    return {**status, **state, "conditions": gaps}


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
    """Describe what keeps a server from `goal`; empty if it has reached it.

    The goal `joined` accepts a degraded server, and `whole` needs no obstacle to a stop. Any other needs `serving`.
    """
    if status is None:
        return "does not answer"
    if (outage := status.get("outage")) and outage["is_final"]:
        raise Failure(outage["reason"], outage["hint"])
    if status.get("is_member") is False or (status.get("needs_key") and goal == "joined"):
        return ""  # only the operator's key can admit it
    state = status["state"]
    if state == STANDBY:
        return ""
    if goal == "whole":
        obstacles = status.get("stop_obstacles", ["its release is too old"])
        return f"reports that {obstacles[0]}" if obstacles else ""
    if state in (SERVES if goal == "joined" else ("serving",)):
        return ""
    problems = [one["text"] for one in status.get("conditions", ()) if one["effect"] != "warning"]
    return f"is {state.replace('_', ' ')}" + (f": {problems[0]}" if problems else "")
