"""Collects the votes on one sequence number from all servers, for `spare explain`."""

from collections.abc import Mapping
from typing import Any

from replica_manager.admin.cell_view import connect_to_servers
from replica_manager.admin.disputes import list_disputes
from replica_manager.admin.event_reader import EVENTS_AT_ONCE_MAX, EventQuery, read_events
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ControlUnavailable, RequestRefused


def explain_sequence(config: Config, sequence: int, timeout_s: float) -> dict[str, Any]:
    """Return what the servers know about `sequence`, including each domain's vote.

    Every server knows the digests of all votes, but knows sizes only for the values that it holds. The servers'
    responses are therefore merged.

    Raises:
        RequestRefused: no server knows the sequence number; it is too old or has not been reached.
        ControlUnavailable: no server responds.
    """
    if config.cell.is_byzantine:
        from replica_manager.admin.byzantine.operations import explain

        return explain(config, sequence)
    found: dict[str, Any] | None = None
    refusal: Exception | None = None
    for _, client in connect_to_servers(config, timeout_s):
        try:
            answer = client.call("explain", sequence=sequence)
        except (RequestRefused, ControlUnavailable) as error:
            refusal = error
            continue
        found = answer if found is None else _merge(found, answer)
    if found is not None:
        return found
    assert refusal is not None, "connect_to_servers raises if no server is reachable"
    raise refusal


def has_differing_votes(found: Mapping[str, Any]) -> bool:
    """Return whether a result of `explain_sequence` describes a dispute."""
    return len({vote.get("digest") for vote in found.get("votes", ())} - {None}) > 1


def latest_dispute(config: Config, timeout_s: float) -> int:
    """Return the highest sequence number that a running server knows to be disputed.

    Raises:
        ControlError: there is none, or no server responds.
    """
    if config.cell.is_byzantine:
        raise ControlError("servers keep no disputes in this mode", "give a sequence number, or see `spare events`")
    if listed := list_disputes(config, 1, timeout_s):
        return listed[0].sequence
    # Servers of release 0.1.0 keep no evidence, but log disputes.
    query = EventQuery(EVENTS_AT_ONCE_MAX, ["manager_started", "vote_diverged", "vote_contradicts", "request_disputed"])
    latest: dict[int, int] = {}
    for event in read_events(config, [server.id for server in config.server], query):
        latest[event["server"]] = 0 if event["kind"] == "manager_started" else event["data"]["sequence"]
    if not any(latest.values()):
        raise ControlError("no vote was disputed since the servers started", "give a sequence number to see its votes")
    return max(latest.values())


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
