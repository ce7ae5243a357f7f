"""Counts a server's requests and incidents, for its status and its metrics. Nothing here affects a decision."""

import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256
from itertools import takewhile
from typing import Any

import msgspec

from exec_wrapper.protocol.groups import decode_replies
from replica_manager.core.output import ClientReply
from replica_manager.intake.write_groups import WITHOUT_EFFECT
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.status import Histogram, Status
from replica_manager.records.events.alarms import ALARM_KINDS, alarm_of
from replica_manager.system.histogram import DurationHistogram

_FAILED = (Outcome.SKIPPED, Outcome.REPLY_LOST, Outcome.UNDECIDED, Outcome.VOID, Outcome.DISPUTED)
"""The outcomes of requests that were ordered but got no reply. All others but `ANSWERED` are refusals."""
_INCIDENTS = {
    "domain_convicted": "convictions",
    "domain_suspected": "suspicions",
    "stall_began": "stalls",
    "repaired": "repairs",
}
"""The name of the count for an alarm or an event."""
_DISPUTES = ("vote_diverged", "vote_contradicts", "vote_exceeded", "request_disputed")
_DISPUTES_REMEMBERED = 256
"""One dispute can cause several events. This many recent sequence numbers are kept, so that each counts once."""
_OVERDUE_MAX = 1000


class Tally:
    """The counts of one run of a server."""

    def __init__(self, is_serving: Callable[[], bool]) -> None:
        """Events count only while `is_serving`: a restarting server replays its log, and with it past incidents."""
        self._is_serving = is_serving
        self.arrivals: dict[tuple[bytes, int], float] = {}
        """Client id and request number → `time.perf_counter()` at arrival, for requests that await their outcome."""
        self.uncounted: set[tuple[bytes, int]] = set()
        """The same for a gateway's messages. On a quiet site, its polls would hide the clients' errors and delays."""
        self._groups: dict[tuple[bytes, int], int] = {}
        """For each group in `arrivals`, its number of members. A group is several requests that travel as one."""
        self.grouped_surplus = 0
        """The requests that have ended in groups, not counting the first of each group."""
        self.outcomes = [0] * len(Outcome)
        self._latency = DurationHistogram()
        self.slowest_ms = 0.0
        """The longest response time since a drill last reset this."""
        self._alarms = dict.fromkeys(sorted(ALARM_KINDS), 0)
        self._incidents = dict.fromkeys(("disputes", *_INCIDENTS.values()), 0)
        self._disputed: deque[object] = deque(maxlen=_DISPUTES_REMEMBERED)
        self.split_count = 0
        """The requests on which replicas differed under best-effort determinism."""
        self._recovery_began_s: float | None = None
        self._recovery_counts = {"complete": 0, "incomplete": 0}
        self._last_recovery: dict[str, float | None] = {"last_duration_s": None, "last_complete_s": None}

    def on_replies(self, replies: Sequence[ClientReply]) -> None:
        """Count the outcomes of requests, and the latency of the answered ones."""
        now_s = time.perf_counter()
        for reply in replies:
            if self.uncounted and (reply.client, reply.number) in self.uncounted:
                self.uncounted.remove((reply.client, reply.number))
                continue
            if self._groups and (reply.client, reply.number) in self._groups:
                self._count_group(reply, now_s)
                continue
            self.outcomes[reply.outcome] += 1
            arrived_s = self.arrivals.pop((reply.client, reply.number), None)
            if arrived_s is not None and reply.outcome is Outcome.ANSWERED:
                self._latency.observe(waited_ms := (now_s - arrived_s) * 1000)
                if waited_ms > self.slowest_ms:  # `max` would cost a call per request
                    self.slowest_ms = waited_ms

    def note_group(self, client: bytes, number: int, member_count: int) -> None:
        """Have a request that was just submitted count as its members."""
        if (client, number) in self.arrivals:
            self._groups[client, number] = member_count

    def _count_group(self, reply: ClientReply, now_s: float) -> None:
        """Count a group as its members. A member that has had no effect is sent again alone, and is counted then."""
        key = (reply.client, reply.number)
        count, waited_ms = self._groups.pop(key), (now_s - self.arrivals.pop(key)) * 1000
        if reply.outcome is Outcome.ANSWERED or reply.outcome in WITHOUT_EFFECT:
            count = len(decode_replies(reply.reply))
            for _ in range(count):
                self._latency.observe(waited_ms)
        self.outcomes[reply.outcome] += count
        self.grouped_surplus += max(0, count - 1)

    def on_event(self, kind: str, data: Mapping[str, Any]) -> None:
        """Count an event, whether or not the rate limit suppresses it. A drill's faults are incidents, not alarms."""
        if not self._is_serving():
            return
        alarm = alarm_of(kind, data)
        if alarm and "drill" not in data:
            self._alarms[alarm] += 1
            self.split_count += alarm == "request_disputed"
        if incident := _INCIDENTS.get(alarm or kind):
            self._incidents[incident] += 1
        elif kind in _DISPUTES and data["sequence"] not in self._disputed:
            self._disputed.append(data["sequence"])
            self._incidents["disputes"] += 1
        elif kind == "recovery_began":
            self._recovery_began_s = time.monotonic()
        elif kind in ("recovery_complete", "recovery_incomplete"):
            self._end_recovery(kind.removeprefix("recovery_"))

    def _end_recovery(self, outcome: str) -> None:
        self._recovery_counts[outcome] += 1
        began_s, self._recovery_began_s = self._recovery_began_s, None
        if began_s is not None:
            self._last_recovery["last_duration_s"] = round(time.monotonic() - began_s, 3)
        if outcome == "complete":
            self._last_recovery["last_complete_s"] = round(time.time(), 3)

    def overdue(self, deadline_s: float) -> Status:
        """Return the newest requests that have waited for `deadline_s`, as a field of the status.

        A proxy has given them up, although they have no outcome here. It may have sent each to several servers.
        """
        before_s = time.perf_counter() - deadline_s
        keys = [key for key, _ in takewhile(lambda arrival: arrival[1] <= before_s, self.arrivals.items())]
        # Whoever knows a client id can use it, so the name is a digest.
        names = {sha256(b"%b%d" % key).hexdigest()[:12]: self._groups.get(key, 1) for key in keys[-_OVERDUE_MAX:]}
        return Status.of(overdue=names) if names else Status.of()

    def report(self) -> Status:
        """Return the counts, as fields of the server's status."""
        answered, failed = self.outcomes[Outcome.ANSWERED], sum(self.outcomes[outcome] for outcome in _FAILED)
        return Status.of(
            requests={"answered": answered, "refused": sum(self.outcomes) - answered - failed, "failed": failed},
            latency=msgspec.convert(self._latency.report(), Histogram),
            incidents=dict(self._incidents),
            alarms=dict(self._alarms),
            recoveries_ended={**self._recovery_counts, **self._last_recovery},
        )
