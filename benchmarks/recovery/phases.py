"""Derives from the servers' events how long each phase of one proactive recovery took. Pure.

Each event carries its server's wall-clock time. In a benchmark, all servers run on one machine and share that clock. A
phase ends when the last server has finished it, so the phases are consecutive and add up to the total.

Source: docs/reference/events.md.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from typing import Any

from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.reasons import REPLACED, SWITCHED

Event = Mapping[str, Any]

KINDS = (
    "recovery_began",
    "next_booting",
    "domain_ready",
    "recovery_ordered",
    "state_given",
    "filling_began",
    "repair_state_agreed",
    "state_handed_over",
    "next_filled",
    "role_changed",
    "recovery_complete",
    "recovery_incomplete",
)
"""The events that mark the steps of a recovery."""
INCIDENTS = (
    "stall_began",
    "domain_suspected",
    "vote_contradicts",
    "vote_diverged",
    "domain_gone",
    "repair_began",
    "repair_retried",
    "server_suspected",
    "leader_changed",
    "membership_changed",
)
"""Events that are not part of a normal recovery. They can explain why it was slow, or why clients had to wait."""
PHASES = ("boot", "refresh and take", "fill", "switch", "old one gone")
"""The phases in order; each starts when the previous one ends. The names are keys in the report."""
ENDS = ("recovery_complete", "recovery_incomplete")


@dataclass(frozen=True)
class ServerSteps:
    """The steps of one server in seconds. None if the server did not reach a step, or did not need it."""

    server: int
    fresh: str
    """The new passive replica; empty if no domain received the snapshot."""
    boot_s: float | None
    """From the command to boot the new domain until its wrapper sent `Hello`."""
    take_s: float | None
    """From ordering the snapshot position until enough donors had sent matching snapshots."""
    fill_s: float | None
    """From then until the cell recorded that the new domain had loaded the snapshot."""
    switch_s: float | None
    """From then until the former passive replica was active. This includes waiting for other servers to switch."""
    old_gone_s: float | None
    """From then until the former active domain was retired."""


@dataclass(frozen=True)
class RecoverySteps:
    """The timing of one recovery."""

    number: int
    kind: str
    """`lightweight` or `resilient`, as decided when the snapshot position was ordered."""
    is_complete: bool
    """Whether every server was renewed."""
    began_us: int
    ended_us: int
    parts: int
    """The number of parts of the agreed snapshot; 0 if no event reports it."""
    phases_s: dict[str, float]
    """The seconds of each of `PHASES`. A phase that no server finished is omitted."""
    servers: list[ServerSteps]
    incidents: list[str]
    """One line for each event in `INCIDENTS` since the recovery started."""

    @property
    def duration_s(self) -> float:
        """The time from the first server's start event to the last server's end event."""
        return seconds(self.began_us, self.ended_us)

    def row(self) -> dict[str, Any]:
        """Return all fields and the duration as plain values."""
        return {**asdict(self), "duration_s": self.duration_s}


class NoRecovery(Exception):
    """Raised when the events lack the start or the end of a recovery, so that it cannot be measured."""


def steps_of(events: Iterable[Event], number: int) -> RecoverySteps:
    """Return the timing of recovery `number`.

    Args:
        events: the events of all servers, in any order. Only those in `KINDS` and `INCIDENTS` are used.
        number: a recovery that has finished.

    Raises:
        NoRecovery: its start or end event is missing.
    """
    ordered = sorted(events, key=lambda event: event["at_us"])
    begins = [event for event in ordered if event["kind"] == "recovery_began" and event["data"]["number"] == number]
    ends = [event for event in ordered if event["kind"] in ENDS and event["data"]["number"] == number]
    if not begins or not ends:
        raise NoRecovery(f"the events lack the start or the end of recovery {number}")
    began_us, ended_us = begins[0]["at_us"], ends[-1]["at_us"]
    inside = [event for event in ordered if began_us <= event["at_us"] <= ended_us]
    own = [_own_steps(inside, server, number) for server in sorted({event["server"] for event in begins})]
    return RecoverySteps(
        number,
        ends[-1]["data"]["recovery"],
        ends[-1]["kind"] == "recovery_complete",
        began_us,
        ended_us,
        max((event["data"]["parts"] for event in inside if event["kind"] == "repair_state_agreed"), default=0),
        _phases_s(began_us, own, ended_us),
        [moments.steps() for moments in own],
        [_incident(event, began_us) for event in ordered if event["kind"] in INCIDENTS and event["at_us"] >= began_us],
    )


def boundaries_us(steps: Mapping[str, Any]) -> list[tuple[str, int, int]]:
    """Return `(phase, start, end)` for each phase in the report row of a recovery, for plotting."""
    found, at_us = [], int(steps["began_us"])
    for phase in PHASES:
        if phase in steps["phases_s"]:
            end_us = at_us + round(steps["phases_s"][phase] * 1_000_000)
            found.append((phase, at_us, end_us))
            at_us = end_us
    return found


def seconds(begin_us: int, end_us: int) -> float:
    """Return the time between two moments, to the millisecond."""
    return round((end_us - begin_us) / 1_000_000, 3)


def _incident(event: Event, began_us: int) -> str:
    return f"{seconds(began_us, event['at_us']):.1f} s, server {event['server']}, {event['kind']}: {event['text']}"


@dataclass(frozen=True)
class _Moments:
    """When a server reached each step, in microseconds since 1970; None if it never did."""

    server: int
    fresh: str
    booting: int | None
    ready: int | None
    ordered: int | None
    agreed: int | None
    filled: int | None
    switched: int | None
    old_gone: int | None

    def steps(self) -> ServerSteps:
        chain = (self.ordered, self.agreed, self.filled, self.switched, self.old_gone)
        return ServerSteps(
            self.server, self.fresh, _maybe_s(self.booting, self.ready), *(_maybe_s(*pair) for pair in pairwise(chain))
        )


def _own_steps(events: Sequence[Event], server: int, number: int) -> _Moments:
    """Return a server's steps from its own events. Other servers apply the same entries at slightly different times."""
    own = [event for event in events if event["server"] == server]

    def last(is_meant: Callable[[Event], bool]) -> Event | None:
        return next((event for event in reversed(own) if is_meant(event)), None)

    def last_us(is_meant: Callable[[Event], bool]) -> int | None:
        found = last(is_meant)
        return None if found is None else int(found["at_us"])

    def is_of_fresh(kind: str) -> Callable[[Event], bool]:
        return lambda event: event["kind"] == kind and event["data"]["domain"] == fresh

    # Use the last new domain, because one that stops early is replaced by another.
    newest = last(lambda event: event["kind"] == "next_filled") or last(lambda event: event["kind"] == "next_booting")
    fresh = "" if newest is None else str(newest["data"]["domain"])
    return _Moments(
        server,
        fresh if newest is not None and newest["kind"] == "next_filled" else "",
        booting=last_us(is_of_fresh("next_booting")),
        ready=last_us(is_of_fresh("domain_ready")),
        ordered=last_us(lambda event: event["kind"] == "recovery_ordered"),
        agreed=last_us(is_of_fresh("repair_state_agreed")),
        filled=last_us(is_of_fresh("next_filled")),
        switched=last_us(lambda event: _is_role(event, server, "active", SWITCHED.format(number=number))),
        old_gone=last_us(lambda event: _is_role(event, server, "retired", REPLACED.format(domain=""))),
    )


def _is_role(event: Event, server: int, role: str, reason_prefix: str) -> bool:
    data = event["data"]
    return (
        event["kind"] == "role_changed"
        and data["role"] == role
        and str(data["reason"]).startswith(reason_prefix)
        and server_of(DomainId(data["domain"])) == server
    )


def _phases_s(began_us: int, own: Sequence[_Moments], ended_us: int) -> dict[str, float]:
    marks = (
        _latest(moments.ordered for moments in own),
        _latest(moments.agreed for moments in own),
        _latest(moments.filled for moments in own),
        _latest(moments.switched for moments in own),
        ended_us,
    )
    found, at_us = {}, began_us
    for phase, end_us in zip(PHASES, marks, strict=True):
        if end_us is not None:
            # A skipped server may finish a phase after the others have finished the next one.
            found[phase] = seconds(at_us, max(at_us, end_us))
            at_us = max(at_us, end_us)
    return found


def _latest(moments: Iterable[int | None]) -> int | None:
    return max((moment for moment in moments if moment is not None), default=None)


def _maybe_s(begin_us: int | None, end_us: int | None) -> float | None:
    return None if begin_us is None or end_us is None else seconds(begin_us, end_us)
