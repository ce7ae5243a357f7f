"""The operator's commands for a cell whose servers may lie. Each server carries out a command for itself.

This module implements `admin.operations.Operations`. That module documents the results and errors.
"""

import contextlib
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from exec_wrapper.protocol.operator_requests import ACKNOWLEDGE, LOSSES, OUTBOX, OperatorRequest, encode_quota_request
from replica_manager.admin.byzantine.orders import ASK_LIMIT_S, ask_servers, call_server, give_request, polls
from replica_manager.admin.byzantine.snapshots import Snapshot
from replica_manager.admin.byzantine.verdict import checked_report, confirmed, shortened
from replica_manager.admin.cell_view import ASK_TIMEOUT_S, look_at_servers
from replica_manager.admin.commands import REQUEST_LIMIT_S, Checkpoint, Confirm, UnknownDomain
from replica_manager.admin.events.reader import Event, valid_events
from replica_manager.admin.members import ask_all
from replica_manager.byzantine.reports import Report
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import SKIP_ANYWAY, ControlError, ControlUnavailable, RequestRefused
from replica_manager.protocol.control_methods import Call, Control, Resolution
from replica_manager.protocol.control_results import Acknowledged, Explanation
from replica_manager.protocol.health import SERVES, Kind
from replica_manager.protocol.outbox_replies import outbox_result
from replica_manager.protocol.quota_replies import quota_result
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.restart_job import RESTART_PAYLOAD, restart_status
from replica_manager.protocol.status import Domain, EndedRecovery, RollOut, Status
from replica_manager.records.events.wording import step_text
from replica_manager.records.processes import Reporter

RETIRE_MARGIN_S = 120.0
"""Time allowed in addition to `boot_ms` and `state_ms`."""
SKIP_MARGIN_S = 30.0
"""Time allowed in addition to `boot_ms`."""
SKIPS_MAX = 100
"""How many of its latest skips a server is asked for."""
_LOST = "reply_lost"
"""The outcome on a server that has restarted or loaded its state since. It is no vote."""


def replace_domain(config: Config, server: int, tell: Reporter, limit_s: float, image: str = "") -> None:
    """Have a server replace its domain by state transfer. The old one serves until the new one has caught up.

    Raises:
        ControlError: the server refuses, fails, or has not finished after `limit_s`.
    """
    before = _report(config, server, Control.replace_domain(image=image))
    shown, shown_s = "", 0.0
    for _ in polls(limit_s, lambda: f"server {server} has not replaced its domain", "it continues; see `spare status`"):
        now = _report(config, server, Control.status())
        if now.replacements > before.replacements:
            return tell(f"server {server} has replaced its domain")
        if now.repair is None:
            raise RequestRefused("failed", f"server {server} has given up: {now.last_failure or 'it has restarted'}")
        if (text := step_text(now.repair.domain, now.repair.step)) != shown and time.monotonic() > shown_s + 1:
            tell(text)
            shown, shown_s = text, time.monotonic()
    return None


def _report(config: Config, server: int, call: Call[Status]) -> Report:
    return checked_report(call_server(config, server, call), server)


def retire(config: Config, domain: str, _reason: str, confirm: Confirm, tell: Reporter) -> Mapping[str, Any] | None:
    """Have the server of `domain` replace it. Raises `UnknownDomain` if no server reports it."""
    servers = {row.domain: row.server for row in look_at_servers(config).domains()}
    if domain not in servers:
        raise UnknownDomain(f"no server reports {domain!r}; see `spare replicas`")
    if not confirm([f"load the agreed state into a new domain, and then destroy {domain}"]):
        return None
    limit_s = (config.timeouts.boot_ms + config.timeouts.state_ms) / 1000 + RETIRE_MARGIN_S
    replace_domain(config, servers[domain], tell, limit_s)
    return {"domain": domain}


def recover(
    config: Config, tell: Reporter, limit_s: float, *, is_resilient: bool, is_fixed: bool = True
) -> EndedRecovery:
    """Replace the domains of all servers, one at a time. Each has `limit_s`, whatever `is_fixed` says."""
    require_service(config)
    compared = Snapshot.compared(config, limit_s) if is_resilient else None
    _require_no_split(config, limit_s, compared)
    for server in _outvoted(config, compared) if compared else ():
        tell(f"server {server} does not have the state that the others confirm")
    given_up: dict[str, str] = {}
    for member in config.server:
        try:
            replace_domain(config, member.id, tell, limit_s)
        except ControlError as error:
            given_up[str(member.id)] = str(shortened(error))
    renewed = [member.id for member in config.server if str(member.id) not in given_up]
    kind = "resilient" if is_resilient else "lightweight"
    return EndedRecovery(0, kind, renewed, given_up)


def compare_states(config: Config, limit_s: float) -> tuple[dict[int, str], str | None]:
    """Return the digest of each server's snapshot, and the confirmed one. Refuse as a resilient recovery does."""
    require_service(config)
    _require_no_split(config, limit_s, compared := Snapshot.compared(config, limit_s))
    return {server: offer.manifest for server, offer in compared.offers.items()}, compared.agreed


def roll(
    config: Config, images: Mapping[int, str], tell: Reporter, limit_s: float, *, is_fixed: bool = True
) -> RollOut:
    """Change the image of one server after the other. Each has `limit_s`, whatever `is_fixed` says.

    The roll-out halts at the first server that fails. If its new domain has another state than the others or fails its
    warm-up, that server goes back to its former image. It also halts if a finished server runs another image.
    """
    former = {row.server: row.image for row in require_service(config) if row.role != "starting"}
    _require_no_split(config, limit_s)
    proved, halted = list[int](), ""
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
        if strays := _other_images(config, {one: images[one] for one in proved}):
            proved = [one for one in proved if one not in strays]
            halted = "; ".join(f"server {one} runs {other} instead" for one, other in strays.items())
            break
    wanted, outcome = {str(server): image for server, image in images.items()}, "halted" if halted else "complete"
    return RollOut.of(number=0, images=wanted, proved=proved, left_out={}, halted=halted, outcome=outcome)


def _other_images(config: Config, wanted: Mapping[int, str]) -> dict[int, str]:
    """Return the servers that report another image. Any other replacement of a domain may have caused that."""
    rows = (row for row in look_at_servers(config).domains() if row.server in wanted and row.role != "starting")
    return {row.server: row.image for row in rows if row.image not in ("", wanted[row.server])}


def _roll_back(config: Config, server: int, image: str, tell: Reporter, limit_s: float) -> str:
    """Return the server to its former `image`, and describe the outcome.

    A program need not report its image. No roll-back is possible then, because an empty name means the present image.
    """
    if not image:
        return "and its former image is unknown: roll that out with --image and --server"
    replace_domain(config, server, tell, limit_s, image)
    return "so it has gone back"


def resolve_plan(action: str, what: str) -> list[str]:
    """Return the steps and risks of `resolve`."""
    risk = f"risk losing an acknowledged write if any server has executed {what}; see `spare explain`"
    return [f"tell every server to {action} {what}, if its domain fails on it", *[risk] * (action == "skip")]


def resolve(config: Config, sequence: int, action: Resolution, *, accepts_loss: bool = False) -> Mapping[str, Any]:
    """Tell every server to skip or retry an operation that stops its domain, and wait until a skip is confirmed.

    Raises:
        ControlError: the loss is not accepted, too few servers answer, all refuse, or the skip is not confirmed.
    """
    if action == "skip":
        _require_quorum(config, sequence)
        if not accepts_loss and (doubt := doubt_of_skip(config, sequence)):
            message = f"request {sequence} is not skipped, because its client may have a reply: {doubt}"
            raise RequestRefused("refused", message, SKIP_ANYWAY)
        earlier = _skips(config, sequence)
    told = ask_servers(config, Control.resolve(sequence=sequence, action=action))
    if action == "skip":
        if accepts_loss:  # A server of 0.5.0 refuses this call, and has taken the first one for it.
            call = Control.resolve(sequence=sequence, action=action, accepts_loss=True)
            ask_all(config, call, timeout_s=ASK_TIMEOUT_S, limit_s=ASK_LIMIT_S)
        _await_skip(config, sequence, earlier, accepts_loss=accepts_loss)
    return {"sequence": sequence, "action": action, "servers": sorted(told)}


def doubt_of_skip(config: Config, sequence: int) -> str:
    """Return why the open operation may have been answered; empty if no server can have had a result.

    With `f` faulty servers, the result of a single correct one can be an answer. A retry may still produce one, so only
    the servers' promises make the skip safe.
    """
    call = Control.explain_operation(sequence=sequence)
    found, errors = ask_all(config, call, timeout_s=ASK_TIMEOUT_S, limit_s=ASK_LIMIT_S)
    causes = [f"s{server} does not answer" for server, error in errors.items() if not isinstance(error, RequestRefused)]
    for server, report in found.items():
        if report.outcome not in ("", "skipped"):
            causes.append(f"s{server} has executed it")
        elif report.may_be_answered and not report.outcome:
            causes.append(f"s{server} has restarted since it was ordered")
    return "; ".join(sorted(causes))


def _require_quorum(config: Config, sequence: int) -> None:
    """Refuse a skip that cannot happen now. The servers would keep the order, and carry it out at some later time."""
    view = look_at_servers(config)
    if view.verdict is None or (members := view.verdict.members) is None:
        return  # The servers' own errors, or the wait, say more.
    if sum(weight for server, weight in members.weights if server in view.answers) < members.quorum_weight:
        absent = ", ".join(f"s{server}" for server, _ in members.weights if server not in view.answers)
        message = f"request {sequence} cannot be skipped without the servers that do not answer: {absent}"
        raise ControlError(message, "start them, and repeat the command; if they are lost for good, restore a backup")


def _await_skip(config: Config, sequence: int, earlier: Mapping[int, int], *, accepts_loss: bool) -> None:
    """Wait until `f + 1` servers are past the operation. Raises `ControlError` unless as many confirm the skip.

    `earlier` is the result of `_skips` from before the order.
    """
    hint = f"the servers keep the order, and may still skip it; see `spare status` and `spare explain {sequence}`"
    if not accepts_loss:
        hint += "; if a server cannot promise that it has no result, the skip needs --accept-loss"
    for _ in polls(config.timeouts.boot_ms / 1000 + SKIP_MARGIN_S, lambda: f"request {sequence} is not skipped", hint):
        verdict = look_at_servers(config).verdict
        if verdict and verdict.facts and verdict.facts.stable >= sequence:
            break
    assert verdict is not None
    outcome = "unconfirmed"
    with contextlib.suppress(RequestRefused):
        outcome = explain(config, sequence)["outcome"]
    if outcome == "unconfirmed":  # A busy cell has dropped the result already, but a skip leaves an event.
        skips = _skips(config, sequence)
        claims = sum(time_us not in (0, earlier.get(server)) for server, time_us in skips.items())
        if claims >= verdict.needed:
            return
        if claims or len(skips) < len(config.server):
            message = f"the cell is past request {sequence}, but too few servers confirm that it was skipped"
            raise ControlError(message, "a retry may have executed it; see `spare events -k request_skipped`")
    if outcome != "skipped":
        raise ControlError(f"request {sequence} was not skipped, because a retry has executed it", "nothing to do")


def _skips(config: Config, sequence: int) -> dict[int, int]:
    """Return when each server that answers has last skipped an operation with this number; 0 if it has not."""
    call = Control.events(limit=SKIPS_MAX, kinds=["request_skipped"])
    return {
        server: max((one["at_us"] for one in valid_events(events) if _is_skip(one, sequence)), default=0)
        for server, events in ask_servers(config, call).items()
    }


def _is_skip(event: Event, sequence: int) -> bool:
    return event["kind"] == "request_skipped" and (event.get("data") or {}).get("sequence") == sequence


def accept_clocks(config: Config, servers: Iterable[int]) -> float:
    """Have these servers trust their clocks. Raises `ControlError` if one refuses, as while the service is ahead."""
    asked = set(servers)
    if others := sorted(asked - ask_servers(config, Control.accept_clock(), asked).keys()):
        names = ", ".join(f"s{server}" for server in others)
        raise ControlError(f"these servers have not accepted their clocks: {names}", "see `spare status`")
    return 0


def acknowledge(config: Config, server: int) -> Acknowledged:
    """Tell that server."""
    return call_server(config, server, Control.acknowledge())


def allow_writes(config: Config) -> bool:
    """Have the request executed with the operator's signature."""
    outcome, _ = give_request(config, OperatorRequest(LOSSES, ACKNOWLEDGE).encode(), REQUEST_LIMIT_S)
    return outcome is Outcome.ANSWERED


def order_restart(config: Config, limit_s: float) -> int:
    """Sign the request with the operator's key. Its reply acknowledges no write, so it need not wait for a standby."""
    return restart_status(*give_request(config, RESTART_PAYLOAD, limit_s, is_read=True))


def latest_dispute(_config: Config, _timeout_s: float) -> int:
    """Raise `ControlError`, because these servers keep no disputes."""
    raise ControlError("servers keep no disputes in this mode", "give a sequence number, or see `spare events`")


def explain(config: Config, sequence: int, _timeout_s: float = 0) -> dict[str, Any]:
    """Return each server's result of an operation, and what `f + 1` confirm."""
    found = ask_servers(config, Control.explain_operation(sequence=sequence))
    verdict = look_at_servers(config).verdict
    assert verdict is not None
    needed = verdict.needed
    place = confirmed(((report.slot, report.client, report.timestamp_us) for report in found.values()), needed)
    results = {
        server: (report.outcome, report.digest) for server, report in found.items() if report.outcome not in ("", _LOST)
    }
    result = confirmed(results.values(), needed)
    votes = [
        {
            "domain": f"s{server}",
            "server": server,
            "digest": report.digest if server in results else None,
            "verdict": _vote(report, result),
        }
        for server, report in sorted(found.items())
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


def quota(config: Config, quota_bytes: int) -> Mapping[str, Any]:
    """Sign the request with the operator's key."""
    payload = encode_quota_request(quota_bytes)
    return quota_result(*give_request(config, payload, REQUEST_LIMIT_S, is_read=not quota_bytes))


def outbox(config: Config, action: str, ids: Sequence[str]) -> Mapping[str, Any]:
    """Sign the request with the operator's key. No server can submit one."""
    payload = OperatorRequest(OUTBOX, action, ids).encode()
    return outbox_result(*give_request(config, payload, REQUEST_LIMIT_S, is_read=action == "list"))


def checkpoint(config: Config, timeout_s: float) -> Checkpoint:
    """Collect each server's offer of a snapshot at one position."""
    before = {
        server: {row.domain: row.role for row in answer.domains}
        for server, answer in look_at_servers(config).answers.items()
    }
    snapshot = Snapshot.compared(config, timeout_s)
    digests = {other.domain: other.digest for other in snapshot.offers.values()}
    missing = {server: str(error) for server, error in snapshot.errors.items()}
    lost: dict[str, str] = {}
    """The domains that ran before the snapshot but have made no offer, each with the reason."""
    for server, roles in before.items():
        offer, error = snapshot.offers.get(server), snapshot.errors.get(server)
        if isinstance(error, RequestRefused) and error.code == "damaged":
            continue
        # A domain that was already starting is a planned replacement.
        if offer is None or offer.domain not in roles:
            reason = f"it was replaced by {offer.domain}" if offer else missing.get(server)
            lost |= {domain: reason for domain, role in roles.items() if reason and role != "starting"}
    _share_digests(config, snapshot)
    return Checkpoint(snapshot.point, digests, missing, lost)


def _share_digests(config: Config, snapshot: Snapshot) -> None:
    """Tell each server the digests that are comparable with its own, so that it replaces a domain that has lost."""
    for server, own in snapshot.offers.items():
        digests = [
            (peer, offer.digest)
            for peer, offer in snapshot.offers.items()
            if (offer.point, offer.state_format) == (own.point, own.state_format)
        ]
        # The server may be faulty. The command reports any difference all the same.
        with contextlib.suppress(ControlError):
            call_server(config, server, Control.judge_states(domain=own.domain, point=own.point, digests=digests))


def _require_no_split(config: Config, limit_s: float, compared: Snapshot | None = None) -> None:
    """Raise `RequestRefused` if the states are split, which means that `f + 1` servers differ from the most common one.

    A state transfer would then take the state of whichever `f + 1` servers come first (X10).

    A server that reports a split may lie or be out of date, so the states are compared again.
    """
    view = look_at_servers(config)
    claims = sum(answer.has_condition(Kind.REPLICAS_SPLIT) for answer in view.answers.values())
    if compared is None and not claims:
        return
    assert view.verdict is not None
    snapshot, needed = compared or Snapshot.compared(config, limit_s), view.verdict.needed
    counts = Counter(offer.digest for offer in snapshot.offers.values())
    # With fewer than `2f + 1` offers, the servers' own reports of a split decide.
    objections = counts.total() - max(counts.values()) if counts.total() >= 2 * needed - 1 else claims
    if objections >= needed:
        _share_digests(config, snapshot)
        hint = "run `spare checkpoint`, and `spare retire DOMAIN` for those with the wrong data"
        raise RequestRefused("no_effect", "the servers' states differ, and none has won the vote", hint)


def state_items(config: Config, server: int, tell: Reporter, limit_s: float) -> Iterator[Mapping[str, Any]]:
    """Yield the state that `f + 1` servers offer. `server` is only the first source of its parts."""
    _require_no_split(config, limit_s)
    return Snapshot(config, limit_s, keeps_parts=True).items(tell, server)


def _defect_of_image(config: Config, server: int, limit_s: float) -> str:
    """Return why the server's new image must be rolled back; empty if its state and its warm-up are good."""
    if server in _outvoted(config, Snapshot.compared(config, limit_s)):
        return "its state on the new image is not the confirmed one"
    report = _report(config, server, Control.status())
    domain = next((row.domain for row in report.domains if row.role != "starting"), "")
    failures = (condition.text for condition in report.conditions if condition.kind == Kind.WARM_UP_FAILED)
    return next((f"on {domain}, {text}" for text in failures), "")


def _outvoted(config: Config, snapshot: Snapshot) -> list[int]:
    """Return the servers that have not shown the confirmed state."""
    agreeing = [server for server, offer in snapshot.offers.items() if offer.manifest == snapshot.agreed]
    return [server.id for server in config.server if server.id not in agreeing]


def require_service(config: Config) -> list[Domain]:
    """Return the cell's domains. Raises `ControlUnavailable` unless `f + 1` servers confirm that it serves."""
    view = look_at_servers(config)
    if view.state not in SERVES:
        raise ControlUnavailable(f"cell {config.cell.name} is not confirmed to serve", "see `spare status`")
    return view.domains()
