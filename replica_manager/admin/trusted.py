"""The operator's commands for a cell whose servers are trusted. One server orders a command, and the cell runs it.

This module implements `operations.Operations`. That module documents the results and errors.
"""

import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from agreement.identifiers import MemberId
from replica_manager.admin.cell_view import CellView, connect_to_servers, look_at_servers
from replica_manager.admin.commands import (
    REQUEST_LIMIT_S,
    TIMEOUT_S,
    Checkpoint,
    Confirm,
    Interrupted,
    order,
    resolution,
    send_command,
)
from replica_manager.admin.connections import connect
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ControlTimeout, ControlUnavailable, RequestRefused
from replica_manager.protocol.control_methods import Control, OutboxAction, Resolution
from replica_manager.protocol.control_results import Acknowledged
from replica_manager.protocol.image_sets import images_in, next_image_set
from replica_manager.protocol.reasons import LEFT_THE_CELL, display_reason
from replica_manager.protocol.status import NO_STATUS, EndedRecovery, Recovery, RollOut
from replica_manager.records.events.wording import renewal_text
from replica_manager.records.processes import Reporter
from replica_manager.system.host_load import LoadTimer
lazy from replica_manager.admin.disputes.collection import list_disputes
lazy from replica_manager.admin.events.reader import EVENTS_AT_ONCE_MAX, EventQuery, read_events

POLL_S = 0.3
PARTS_REPORT_S = 10.0
"""Progress that differs only in the number of parts or votes is reported at this interval."""
DOWN_S = 10.0
"""A wait ends if no server has run for this long. Servers that restart by themselves are back sooner."""
_STAGES = {"booting": "booting new domains", "filling": "transferring the state", "switching": "switching over"}
_PART_COUNTS = re.compile(r"\d+ of \d+ (parts|votes)")


# -- requests and domains --------------------------------------------------------------------------------------


def explain(config: Config, sequence: int, timeout_s: float) -> dict[str, Any]:
    """Merge what the servers know. Each has the digests of all votes, but sizes only for the values that it holds."""
    found: dict[str, Any] | None = None
    refusal: Exception | None = None
    for _, client in connect_to_servers(config, timeout_s):
        try:
            answer = client.call(Control.explain(sequence=sequence))
        except (RequestRefused, ControlUnavailable) as error:
            refusal = error
            continue
        found = answer if found is None else _merge(found, answer)
    if found is not None:
        return found
    assert refusal is not None, "connect_to_servers raises if no server is reachable"
    raise refusal


def _merge(first: Mapping[str, Any], second: Mapping[str, Any]) -> dict[str, Any]:
    """Merge two explanations. For each domain, keep the vote row with more known fields."""
    votes: dict[str, Mapping[str, Any]] = {vote["domain"]: vote for vote in first.get("votes", ())}
    for vote in second.get("votes", ()):
        known = votes.get(vote["domain"])
        if known is None or _facts(vote) > _facts(known):
            votes[vote["domain"]] = vote
    newer = second if second.get("stable_digest") and not first.get("stable_digest") else first
    return {**newer, "votes": [votes[domain] for domain in sorted(votes)]}


def _facts(vote: Mapping[str, Any]) -> int:
    return sum(value is not None for value in vote.values())


def latest_dispute(config: Config, timeout_s: float) -> int:
    """Return the highest sequence number that a running server knows to be disputed."""
    if listed := list_disputes(config, 1, timeout_s):
        return listed[0].sequence
    # A dispute of which no server has evidence is still in the event logs.
    query = EventQuery(EVENTS_AT_ONCE_MAX, ["manager_started", "vote_diverged", "vote_contradicts", "request_disputed"])
    latest: dict[int, int] = {}
    for event in read_events(config, [server.id for server in config.server], query):
        latest[event["server"]] = 0 if event["kind"] == "manager_started" else event["data"]["sequence"]
    if not any(latest.values()):
        raise ControlError("no vote was disputed since the servers started", "give a sequence number to see its votes")
    return max(latest.values())


def resolve_plan(action: str, what: str) -> list[str]:
    """Return the steps and risks of `resolve`."""
    return {
        "skip": [
            f"answer {what} with an error",
            "replace every domain that received a skipped request, unless too few would be left",
            "with --accept-loss, risk losing an acknowledged write if the cell has restarted, or a server left, since",
        ],
        "retry": [
            f"send {what} to domains again",
            (
                "risk crashing these domains too; their disks are kept, and the cell restarts from them if too few "
                "are left"
            ),
        ],
    }[action]


def resolve(config: Config, sequence: int, action: Resolution, *, accepts_loss: bool = False) -> Mapping[str, Any]:
    """Order a skip or a retry."""
    return order(config, resolution(sequence, action, accepts_loss=accepts_loss))


def retire(config: Config, domain: str, reason: str, confirm: Confirm, _report: Reporter) -> Mapping[str, Any] | None:
    """Order the retirement of a domain. The cell then replaces it by itself."""
    plan = [
        f"destroy {domain}, unless too few domains would be left to answer",
        "delete its disk as soon as enough other domains hold the state",
        "start a new domain with the agreed state",
        "risk an outage if another fault occurs before that",
    ]
    return order(config, Control.retire(domain=domain, reason=reason)) if confirm(plan) else None


def accept_clocks(config: Config, servers: Iterable[int]) -> float:
    """Tell one server after the other."""
    return max(send_command(config, server, Control.accept_clock())["released_s"] for server in servers)


# -- state -----------------------------------------------------------------------------------------------------


def acknowledge(config: Config, server: int) -> Acknowledged:
    """Tell that server."""
    return send_command(config, server, Control.acknowledge())


def allow_writes(config: Config) -> bool:
    """Have one server order the request."""
    return order(config, Control.allow_writes(), timeout_s=REQUEST_LIMIT_S)["is_done"]


def order_restart(config: Config, limit_s: float) -> int:
    """Have one server order the request."""
    return order(config, Control.order_restart(), timeout_s=limit_s)["status"]


def quota(config: Config, quota_bytes: int) -> Mapping[str, Any]:
    """Have one server order the request."""
    return order(config, Control.quota(quota_bytes=quota_bytes), timeout_s=REQUEST_LIMIT_S)


def outbox(config: Config, action: OutboxAction, ids: Sequence[str]) -> Mapping[str, Any]:
    """Have one server order the request."""
    return order(config, Control.outbox(action=action, ids=ids), timeout_s=REQUEST_LIMIT_S)


def checkpoint(config: Config, timeout_s: float) -> Checkpoint:
    """Ask one server after the other, until one has ordered a checkpoint."""
    refusal: Exception | None = None
    for _, client in connect_to_servers(config, timeout_s):
        try:
            answer = client.call(Control.checkpoint())
            return Checkpoint(
                answer["point"], answer["digests"], dict(answer.get("missing", ())), answer.get("lost", {})
            )
        except RequestRefused as error:
            refusal = error
    raise refusal or ControlUnavailable(f"no server of cell {config.cell.name} responds")


def state_items(config: Config, server: int, report: Reporter, limit_s: float) -> Iterator[Mapping[str, Any]]:
    """Yield the state that one server sends. It has compared the snapshots."""
    with connect(config, MemberId.server(server), TIMEOUT_S) as client:
        client.stream_timeout_s = limit_s
        report(f"server {server} is sending the state")
        yield from client.stream(Control.send_state())


# -- recoveries ------------------------------------------------------------------------------------------------


def recover(config: Config, report: Reporter, limit_s: float, *, is_resilient: bool, is_fixed: bool) -> EndedRecovery:
    """Order a recovery, and report its progress until it has finished."""
    number = order(config, Control.recover(kind="resilient" if is_resilient else "lightweight"))["number"]
    report(f"recovery {number} has started")
    timer = LoadTimer(limit_s, is_fixed=is_fixed)
    latest, shown_s = "", 0.0
    for view in _views(config, timer, f"recovery {number}", "start the cell, and run `spare recover` again"):
        for answer in view.answers.values():
            if answer.last_recovery and answer.last_recovery.number == number:
                return _with_absent_servers(config, answer.last_recovery)
        text = recovery_text(merged_recovery(view))
        if text and text != latest:
            is_same_step = _PART_COUNTS.sub("", text) == _PART_COUNTS.sub("", latest)
            if not is_same_step or time.monotonic() - shown_s >= PARTS_REPORT_S:
                report(text)
                shown_s = time.monotonic()
            latest = text
            timer.restart()
    raise ControlTimeout(
        f"recovery {number} has not finished after {limit_s:g} s: {latest}",
        "the recovery continues; see `spare status`",
    )


def _with_absent_servers(config: Config, ended: EndedRecovery) -> EndedRecovery:
    """Count each server as skipped that was not renewed. Below protocol version 7, the cell omits an absent one."""
    absent = {str(server.id): LEFT_THE_CELL for server in config.server if server.id not in ended.renewed}
    return EndedRecovery.parse({**ended.document, "given_up": absent | dict(ended.given_up)})


def _views(config: Config, timer: LoadTimer, work: str, hint: str) -> Iterator[CellView]:
    """Yield the servers' status at intervals, until the timer expires. Raise `Interrupted` if the cell is down."""
    seen_s = time.monotonic()
    while timer.left_s():
        yield (view := look_at_servers(config))
        if view.answers or any(isinstance(error, ControlTimeout) for error in view.silent.values()):
            seen_s = time.monotonic()
        elif time.monotonic() - seen_s >= DOWN_S:
            raise Interrupted(f"{work} was interrupted: no server of cell {config.cell.name} responds", hint)
        time.sleep(POLL_S)


def merged_recovery(view: CellView) -> Recovery | None:
    """Return the recovery in progress, or None. Each server's step comes from that server's own status."""
    if (recovery := view.newest.recovery) is None:
        return None
    reports = [(server, answer.recovery) for server, answer in view.answers.items() if answer.recovery]
    own = {server: row for server, reported in reports for row in reported.servers if row.server == server}
    return replace(recovery, servers=[own.get(row.server, row) for row in recovery.servers])


def recovery_text(recovery: Recovery | None) -> str:
    """Return one line that describes the progress of a recovery; empty if there is none."""
    if not recovery:
        return ""
    steps = [renewal_text(row) for row in recovery.servers]
    done = [f"server {server} is renewed" for server in recovery.renewed]
    left = [f"server {server} is skipped: {display_reason(why)}" for server, why in recovery.given_up.items()]
    return f"{_STAGES.get(recovery.stage, recovery.stage)}: " + "; ".join((*steps, *done, *left))


# -- roll-outs -------------------------------------------------------------------------------------------------


def roll(config: Config, images: Mapping[int, str], report: Reporter, limit_s: float, *, is_fixed: bool) -> RollOut:
    """Order a roll-out, and report its progress until it has finished.

    One roll-out brings only one new image to a server. If a server is to get two, two roll-outs run in turn.
    """
    if any(len(images_in(wanted)) > 1 for wanted in images.values()):
        running = look_at_servers(config).newest.images
        halfway = {server: next_image_set(running.get(str(server), ""), wanted) for server, wanted in images.items()}
        if halfway != images:
            ended = _roll_once(config, halfway, report, limit_s, is_fixed=is_fixed)
            if ended.outcome != "complete":
                return ended
    return _roll_once(config, images, report, limit_s, is_fixed=is_fixed)


def _roll_once(
    config: Config, images: Mapping[int, str], report: Reporter, limit_s: float, *, is_fixed: bool
) -> RollOut:
    number = order(config, Control.roll(images=dict(images)))["number"]
    report(f"roll-out {number} has started")
    return wait_for_end(config, number, report, limit_s, is_fixed=is_fixed)


def halt_and_wait(config: Config, reason: str, report: Reporter, limit_s: float, *, is_fixed: bool = True) -> RollOut:
    """Halt the roll-out in progress, and wait until the previous images are restored.

    Raises:
        ControlTimeout, ControlUnavailable: as for `operations.roll_and_wait`.
        RequestRefused: no roll-out is in progress.
    """
    number = order(config, Control.halt_roll(reason=reason))["number"]
    report(f"roll-out {number} is halted")
    return wait_for_end(config, number, report, limit_s, is_fixed=is_fixed)


def wait_for_end(config: Config, number: int, report: Reporter, limit_s: float, *, is_fixed: bool = True) -> RollOut:
    """Wait until a roll-out has finished, and report its progress meanwhile.

    Unless `is_fixed` is set, progress restarts the timeout `limit_s`, and an overloaded host extends it.

    Raises:
        ControlTimeout: the roll-out did not finish in time. It continues in the cell.
    """
    timer = LoadTimer(limit_s, is_fixed=is_fixed)
    latest, shown, shown_s = "", "", 0.0
    for view in _views(config, timer, f"roll-out {number}", "it continues once the cell runs; see `spare status`"):
        for answer in view.answers.values():
            ended = next((row for row in answer.roll_outs if row.number == number), None)
            if ended is not None:
                return ended
        if (text := roll_out_text(view)) and text != latest:
            latest = text
            timer.restart()
        is_same_step = _PART_COUNTS.sub("", latest) == _PART_COUNTS.sub("", shown)
        if latest != shown and (not is_same_step or time.monotonic() - shown_s >= PARTS_REPORT_S):
            report(latest)
            shown, shown_s = latest, time.monotonic()
    raise ControlTimeout(
        f"roll-out {number} has not finished after {limit_s:g} s: {latest}",
        "the roll-out continues; see `spare status`",
    )


def roll_outs_of(config: Config) -> Sequence[RollOut] | None:
    """Return the current and past roll-outs, newest first, or None if no server responds."""
    newest = look_at_servers(config).newest
    if newest is NO_STATUS:
        return None
    current = [newest.roll_out] if newest.roll_out else []
    return [*current, *reversed(newest.roll_outs)]


def roll_out_text(view: CellView) -> str:
    """Return one line that describes the roll-out in progress; empty if there is none.

    The status of the server whose domain is proving the image is preferred, because it has the vote count.
    """
    found = [answer.roll_out for answer in view.answers.values() if answer.roll_out]
    if not found:
        return ""
    roll_out = next((report for report in found if report.votes is not None), view.newest.roll_out or found[0])
    votes = "" if roll_out.votes is None else f", {roll_out.votes} of {roll_out.votes_wanted} votes"
    back = f"rolling back ({display_reason(roll_out.halted)}); " if roll_out.halted else ""
    return f"{back}{roll_out.step}{votes}"
