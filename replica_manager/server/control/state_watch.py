"""Turns a server's health into events: one for each change of state, and alarms for conditions that persist."""

from collections.abc import Callable
from typing import Protocol

from replica_manager.protocol.health import AWAITS_KEPT_SERVER, Condition, Effect, Health, Kind

BELOW_LOOKS = 4
"""Consecutive checks before an alarm. The brief gap between a fault and the following promotion must not raise one."""
_BELOW_THRESHOLD = (Kind.TOO_FEW_DOMAINS, Kind.NO_QUORUM)
_PLANNED = {Kind.INTAKE_PAUSED, Kind.STOPPING, Kind.MAINTENANCE}
_HARMLESS = {*_PLANNED, Kind.REQUEST_SLOW}
"""No alarm `degraded`. A slow request raises `not_serving` once others wait behind it."""


class Watched(Protocol):
    """The server to watch. If it also has `health`, alarms name their cause."""

    @property
    def state(self) -> str:
        """The state that `spare status` shows."""


class StateWatch:
    """Checks the health of one server periodically."""

    def __init__(self, record: Callable[..., None]) -> None:
        """`record` logs the events `state_changed`, `below_threshold`, `not_serving` and `degraded`."""
        self._record = record
        self._state = "starting"
        self._has_served = False
        """Whether the state has ever been `serving`. A server that starts before the others is `degraded` first."""
        self._looks: dict[Condition, int] = {}
        """The number of consecutive checks that have found each condition."""
        self._stopped_looks = 0
        self._told: set[str] = set()
        """The alarms that were already raised for the current outage."""

    def note(self, server: Watched) -> None:
        """Check once, and log what is due."""
        health: Health = getattr(server, "health", None) or Health(server.state)
        if health.state != self._state:
            kinds = [condition.kind.value for condition in health.conditions if condition.effect is not Effect.WARNING]
            is_first = health.state == "serving" and not self._has_served
            self._record("state_changed", state=health.state, was=self._state, conditions=kinds, is_first=is_first)
            self._has_served |= is_first
            self._state = health.state
        self._note_outage(health)
        gaps = health.with_effect(Effect.DEGRADED) if health.state == "degraded" else []
        alarming = [gap for gap in gaps if gap.kind not in _HARMLESS and not gap.text.endswith(AWAITS_KEPT_SERVER)]
        self._looks = {gap: self._looks.get(gap, 0) + 1 for gap in alarming}
        if BELOW_LOOKS in self._looks.values():
            tolerated = health.faults_tolerated_now
            data = _describe(f"degraded, faults tolerated now: {tolerated}", gaps)
            self._record("degraded", faults_tolerated_now=tolerated, **data)

    def _note_outage(self, health: Health) -> None:
        stops = health.with_effect(Effect.NOT_SERVING)
        if health.state != "not_serving" or (stops and {stop.kind for stop in stops} <= _PLANNED):
            self._stopped_looks = 0
            self._told.clear()
            return
        self._stopped_looks += 1
        is_below = not stops or any(stop.kind in _BELOW_THRESHOLD for stop in stops)
        alarm = "below_threshold" if is_below else "not_serving"
        if self._stopped_looks >= BELOW_LOOKS and alarm not in self._told:
            self._told.add(alarm)
            self._record(alarm, **_describe("no request is answered", stops))


def _describe(summary: str, conditions: list[Condition]) -> dict[str, object]:
    text = "; ".join([summary, *(condition.text for condition in conditions)])
    return {"text": text, "conditions": [condition.kind.value for condition in conditions]}
