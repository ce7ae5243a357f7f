"""Condenses the events of all members into a timeline with one entry for each thing that happened to the cell.

Every server logs each agreed change, and logs it again when it replays its log after a restart. Servers also notice
the same conditions independently. The first report makes an entry, and later ones only add their member to it.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from replica_manager.admin.audit.changes import Joins
from replica_manager.admin.events.reader import TEXT_LENGTH_MAX
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.hostile_text import safe_text
from replica_manager.config.schema import Config
from replica_manager.protocol.reasons import PROVEN_FAULTY_PREFIX
from replica_manager.records.events.severity import Severity, severity_of
from replica_manager.records.events.wording import event_text

Event = Mapping[str, Any]

EVENTS_READ_MAX = 50_000
REMEMBERED_MAX = 50_000
SAME_CONDITION_US = 30_000_000
"""Reports of one condition by different servers are at most this far apart."""
STARTUP_US = 10_000_000
"""For this long after a member has started, it is normal that the others do not listen yet."""

_AGREED = frozenset(
    """
    role_changed membership_changed configuration_changed version_raised domain_suspected round_opened request_resolved
    request_skipped repair_ordered recovery_ordered checkpoint_ordered export_ordered checkpoint_complete recovery_began
    recovery_refused recovery_complete recovery_incomplete roll_out_began roll_out_refused roll_out_step_began
    roll_out_step_complete roll_out_step_failed image_proved image_settled roll_out_halted rolled_back roll_out_complete
    roll_out_incomplete state_format_raised cell_restarted drill_began service_time_released
    """.split()  # noqa: SIM905
)
"""Kinds whose data is the same on every server and identifies the change."""
_CONDITIONS = {
    "leader_changed": ("leader",),
    "state_changed": ("state",),
    "degraded": ("faults_tolerated_now",),
    "server_suspected": ("suspect",),
    "witness_used": ("silent",),
    "state_vote_exceeded": ("point",),
    **dict.fromkeys(("below_threshold", "not_serving", "restart_began", "cell_reboots"), ()),
    **dict.fromkeys(("vote_exceeded", "request_disputed", "request_held", "request_released"), ("sequence",)),
    **dict.fromkeys(("stall_began", "stall_ended"), ("sequence",)),
}
"""Kinds that each server logs when it notices a condition of the cell, with the fields that identify it."""
_CERTIFIED = frozenset(("view_began", "epoch_began", "server_equivocated", "request_skipped", "passive_set_changed"))
"""With `pbft` and `rebft`: the kinds that concern the cell, and that all correct servers log with the same text."""
_DISPUTES = ("vote_diverged", "vote_contradicts")
_ABOUT_A_REQUEST = (*_DISPUTES, "vote_exceeded", "request_disputed", "request_held", "request_skipped")


@dataclass(slots=True)
class Entry:
    """One line of the timeline."""

    key: str
    """Identifies the event that made the entry; the same in later queries."""
    at_us: int
    severity: Severity
    kind: str
    text: str
    """One line of safe text. It begins with `drill: ` if a drill caused the event."""
    members: list[str]
    """Who reported it: `s0`, `w0` or `supervisor`."""
    is_of_cell: bool
    """Whether it concerns the cell, rather than only the member that reported it."""
    sequence: int | None
    """The disputed or quarantined request, for `admin.disputes`."""
    is_drill: bool

    @property
    def source(self) -> str:
        """The member on whose word the entry rests; empty for an entry of the cell."""
        return "" if self.is_of_cell else self.members[0]


def condense(events: Iterable[Event], timeline: Timeline | ConfirmedTimeline | None = None) -> list[Entry]:
    """Return the entries for `events`, which are in the order of time. `timeline` may know earlier events."""
    entries = list(filter(None, map((timeline or Timeline()).add, events)))
    return [entry for entry in entries if entry.members]


def timeline_of(config: Config) -> Timeline | ConfirmedTimeline:
    """Return an empty timeline that suits the cell's mode."""
    needed = fault_model(config.cell).confirmations
    return ConfirmedTimeline(needed) if needed > 1 else Timeline()


def member_of(event: Event) -> str:
    """Return who logged an event."""
    return str(event.get("member") or (f"s{event['server']}" if event["server"] >= 0 else "supervisor"))


class Timeline:
    """Turns a stream of events into entries. No I/O."""

    def __init__(self) -> None:
        """Start without knowledge of earlier events."""
        self._entries: dict[str, Entry] = {}
        """The newest entry for each agreed change and each condition."""
        self._started_us: dict[str, int] = {}
        self._joins = Joins()
        self._dispute: Entry | None = None
        self._convicted_at = 0
        """The position of the latest conviction. It settles the disputes on all earlier requests."""
        self._is_replacing = False
        """Whether a domain was proven faulty and redundancy is not restored yet."""

    def add(self, event: Event) -> Entry | None:
        """Return the entry for `event`; None if an earlier entry covers it."""
        kind, data, member = event["kind"], event.get("data") or {}, member_of(event)
        if kind == "manager_started" and data.get("standing") == "serving":
            self._forget()  # a new cell uses the same positions and names again
        if kind in ("manager_started", "witness_started"):
            self._started_us[member] = event["at_us"]
        identity = _identity(kind, data)
        if "replayed" in data and identity not in self._entries:  # the log does not say whether a change was planned
            identity = _identity(kind, {**data, "planned": True})
        data = self._joins.complete(member, data.get("sequence"), kind, data)
        earlier = self._dispute if kind in _DISPUTES else self._entries.get(identity)
        if earlier is not None and self._covers(earlier, event, data):
            earlier.members = sorted({*earlier.members, member})
            return None
        entry = _entry(event, data, is_of_cell=bool(identity) or kind in (*_DISPUTES, "repair_began"))
        self._follow_incident(entry, data)
        if kind == "peer_unreachable" and entry.at_us - self._started_us.get(member, 0) < STARTUP_US:
            entry.severity = "info"
        if identity:
            self._entries[identity] = entry
            if len(self._entries) > REMEMBERED_MAX:
                del self._entries[next(iter(self._entries))]
        return entry

    def _forget(self) -> None:
        self._entries.clear()
        self._dispute, self._convicted_at, self._is_replacing = None, 0, False

    def _covers(self, earlier: Entry, event: Event, data: Mapping[str, Any]) -> bool:
        """Return whether `event` only repeats what the entry `earlier` says."""
        is_recent = abs(int(event["at_us"]) - earlier.at_us) < SAME_CONDITION_US
        if event["kind"] in _DISPUTES:
            # A faulty domain answers many requests before it is retired.
            is_open = (earlier.sequence or 0) > self._convicted_at
            return int(data.get("sequence", 0)) < self._convicted_at or (is_open and is_recent)
        return event["kind"] in _AGREED or (is_recent and member_of(event) not in earlier.members)

    def _follow_incident(self, entry: Entry, data: Mapping[str, Any]) -> None:
        """Track disputes and convictions, and demote the entries that only restate a conviction."""
        reason = str(data.get("reason"))
        if entry.kind in _DISPUTES:
            self._dispute = entry
        elif entry.kind == "role_changed" and reason.startswith(PROVEN_FAULTY_PREFIX):
            self._convicted_at, self._is_replacing = int(data.get("sequence", 0)), True
        elif entry.kind == "state_changed" and data.get("state") == "serving":
            self._is_replacing = False
        elif self._is_replacing:
            is_short = entry.kind == "degraded" and set(data.get("conditions", ())) == {"replica_missing"}
            if is_short or entry.kind == "set_aside" or (entry.kind, reason) == ("role_changed", "promoted"):
                entry.severity = "debug"


class ConfirmedTimeline:
    """A timeline of servers that may lie. An event concerns the cell once enough servers have logged it. No I/O."""

    def __init__(self, needed: int) -> None:
        """`needed` servers confirm an event."""
        self._needed = needed
        self._entries: dict[tuple[str, str], Entry] = {}
        self._started_us: dict[str, int] = {}

    def add(self, event: Event) -> Entry | None:
        """Return the entry for `event`; None if it only adds its member to an earlier entry.

        The first report of a kind in `_CERTIFIED` gives an `unconfirmed:` entry. The report that confirms it gives a
        second entry, and empties the `members` of the first, so that `condense` drops that one.
        """
        data = {name: value for name, value in (event.get("data") or {}).items() if name != "drill"}
        entry = replace(_entry(event, data, is_of_cell=False), sequence=None)
        kind, member, key, text = entry.kind, member_of(event), entry.key, entry.text[:TEXT_LENGTH_MAX]
        entry.text = text
        if kind == "manager_started":
            self._started_us[member] = entry.at_us
        elif kind == "peer_unreachable" and entry.at_us - self._started_us.get(member, 0) < STARTUP_US:
            entry.severity = "info"
        if kind not in _CERTIFIED:
            return entry
        identity = kind, text
        if len(self._entries) >= REMEMBERED_MAX:
            del self._entries[next(iter(self._entries))]
        earlier = self._entries.setdefault(identity, replace(entry, text=f"unconfirmed: {text}"))
        earlier.members = sorted({*earlier.members, member})
        if len(earlier.members) < self._needed or earlier.is_of_cell:
            return earlier if earlier.key == key else None
        entry.members, entry.is_of_cell, earlier.members = earlier.members, True, []
        self._entries[identity] = entry
        return entry


def _identity(kind: str, data: Mapping[str, Any]) -> str:
    """Return what reports of the same change or condition have in common; empty for an event of one member."""
    if kind in _AGREED:
        marks = ("replayed",) if kind == "drill_began" else ("replayed", "drill")
        return json.dumps([kind, {key: value for key, value in data.items() if key not in marks}])
    return json.dumps([kind, *(data.get(key) for key in _CONDITIONS[kind])]) if kind in _CONDITIONS else ""


def _entry(event: Event, data: Mapping[str, Any], *, is_of_cell: bool) -> Entry:
    kind, member, is_drill = event["kind"], member_of(event), "drill" in data
    text = event_text(kind, data, str(event["text"]))
    sequence = data.get("sequence") if kind in _ABOUT_A_REQUEST else None
    key, severity = f"{member}-{event['id']}-{event['at_us']}", severity_of(kind, data)
    return Entry(key, event["at_us"], severity, kind, safe_text(text), [member], is_of_cell, sequence, is_drill)
