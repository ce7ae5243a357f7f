"""The commands that each server carries out for itself: replacing its domain, and resolving or explaining a request."""

import time
from collections.abc import Iterable, Mapping
from typing import Any

from replica_manager.admin.byzantine.orders import ask_servers, call_server, polls
from replica_manager.admin.byzantine.snapshots import Snapshot
from replica_manager.admin.byzantine.verdict import checked, confirmed, shortened
from replica_manager.admin.cell_view import look_at_servers
from replica_manager.byzantine.reports import Explanation, Report
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ControlUnavailable, RequestRefused
from replica_manager.protocol.health import SERVES, Kind
from replica_manager.records.processes import Reporter

_LOST = "reply_lost"
"""The outcome on a server that has restarted or loaded its state since. It is no vote."""


def replace_domain(config: Config, server: int, tell: Reporter, limit_s: float, image: str = "") -> None:
    """Have a server replace its domain by state transfer. The old one serves until the new one has caught up.

    Raises:
        ControlError: the server refuses, fails, or has not finished after `limit_s`.
    """
    before = call_server(config, server, Report, "recover", **({"image": image} if image else {}))
    shown, shown_s = "", 0.0
    for _ in polls(limit_s, lambda: f"server {server} has not replaced its domain", "it continues; see `spare status`"):
        now = call_server(config, server, Report, "status")
        if now.replacements > before.replacements:
            return tell(f"server {server} has replaced its domain")
        if now.repair is None:
            raise RequestRefused("failed", f"server {server} has given up: {now.last_failure or 'it has restarted'}")
        if (text := f"{now.repair.domain} {now.repair.step}") != shown and time.monotonic() > shown_s + 1:
            tell(text)
            shown, shown_s = text, time.monotonic()
    return None


def recover(config: Config, tell: Reporter, limit_s: float, *, is_resilient: bool) -> Mapping[str, Any]:
    """Replace the domains of all servers, one at a time. See `recovery.recover_and_wait`."""
    require_service(config)
    for server in _outvoted(config, limit_s) if is_resilient else ():
        tell(f"server {server} does not have the state that the others confirm")
    given_up: dict[str, str] = {}
    for one in config.server:
        try:
            replace_domain(config, one.id, tell, limit_s)
        except ControlError as error:
            given_up[str(one.id)] = str(shortened(error))
    renewed = [one.id for one in config.server if str(one.id) not in given_up]
    kind = "resilient" if is_resilient else "lightweight"
    return {"number": 0, "recovery": kind, "renewed": renewed, "given_up": given_up}


def roll(config: Config, images: Mapping[int, str], tell: Reporter, limit_s: float) -> Mapping[str, Any]:
    """Change the image of one server after the other. See `rollout.roll_and_wait`.

    The roll-out halts at the first server that fails. If its new domain has another state than the others or fails its
    warm-up, that server goes back to its former image.
    """
    former = {row["server"]: row["image"] for row in require_service(config) if row["role"] != "starting"}
    proved, halted = [], ""
    for server, image in images.items():
        try:
            replace_domain(config, server, tell, limit_s, image)
            if defect := _defect_of_image(config, server, limit_s):
                outcome = _roll_back(config, server, former.get(server, ""), tell, limit_s)
                raise RequestRefused("failed", f"{defect}, {outcome}")
        except ControlError as error:
            halted = f"server {server}: {shortened(error)}"
            break
        proved.append(server)
    rows = {"images": {str(server): image for server, image in images.items()}, "proved": proved, "left_out": {}}
    return {"number": 0, **rows, "halted": halted, "outcome": "halted" if halted else "complete"}


def _roll_back(config: Config, server: int, image: str, tell: Reporter, limit_s: float) -> str:
    """Return what became of the server. A program need not report its image, and no image means the present one."""
    if not image:
        return "and its former image is unknown: roll that out with --image and --server"
    replace_domain(config, server, tell, limit_s, image)
    return "so it has gone back"


def resolve(config: Config, sequence: int, action: str) -> Mapping[str, Any]:
    """Tell every server to skip or retry an operation that stops its domain. Raises `ControlError` if none does."""
    told = ask_servers(config, lambda _, client: client.call("resolve", sequence=sequence, action=action))
    return {"sequence": sequence, "action": action, "servers": sorted(told)}


def accept_clocks(config: Config, servers: Iterable[int]) -> None:
    """Have these servers trust their clocks. Raises `ControlError` if all refuse, as while the service is ahead."""
    ask_servers(config, lambda _, client: client.call("accept_clock"), servers)


def explain(config: Config, sequence: int) -> dict[str, Any]:
    """Return each server's result of an operation, and what `f + 1` confirm. See `explanation.explain_sequence`."""
    found = ask_servers(
        config, lambda server, client: checked(client.call("explain", sequence=sequence), Explanation, server)
    )
    needed = max(config.cell.f + 1, look_at_servers(config).newest.get("threshold", 0))
    place = confirmed(((one.slot, one.client, one.timestamp_us) for one in found.values()), needed)
    results = {server: (one.outcome, one.digest) for server, one in found.items() if one.outcome not in ("", _LOST)}
    result = confirmed(results.values(), needed)
    votes = [
        {
            "domain": f"s{server}",
            "server": server,
            "digest": one.digest if server in results else None,
            "verdict": _vote(one, result),
        }
        for server, one in sorted(found.items())
    ]
    outcome, digest = result or ("unconfirmed", None)
    facts = dict(zip(("slot", "client", "timestamp_us"), place or (None, None, None), strict=True))
    outcome = "stable" if outcome == "answered" else outcome
    return {
        "sequence": sequence,
        "kind": "request",
        **facts,
        "outcome": outcome,
        "stable_digest": digest,
        "votes": votes,
    }


def _vote(one: Explanation, result: tuple[str, str] | None) -> str:
    if one.outcome == _LOST:
        return "not kept"
    if not one.outcome or result is None:
        return "unconfirmed" if one.outcome else "waiting"
    return "agrees" if (one.outcome, one.digest) == result else "differs"


def _defect_of_image(config: Config, server: int, limit_s: float) -> str:
    if server in _outvoted(config, limit_s):
        return "its state on the new image is not the confirmed one"
    report = call_server(config, server, Report, "status")
    domain = next((one.domain for one in report.domains if one.role != "starting"), "")
    return next((f"on {domain}, {one.text}" for one in report.conditions if one.kind == Kind.WARM_UP_FAILED), "")


def _outvoted(config: Config, limit_s: float) -> list[int]:
    """Compare the states, and return the servers that have not shown the confirmed one."""
    snapshot = Snapshot.compared(config, limit_s)
    agreeing = [server for server, offer in snapshot.offers.items() if offer.manifest == snapshot.agreed]
    return [one.id for one in config.server if one.id not in agreeing]


def require_service(config: Config) -> list[Mapping[str, Any]]:
    """Return the cell's domains. Raises `ControlUnavailable` unless `f + 1` servers confirm that it serves."""
    view = look_at_servers(config)
    if view.state not in SERVES:
        raise ControlUnavailable(f"cell {config.cell.name} is not confirmed to serve", "see `spare status`")
    return list(view.domains())
