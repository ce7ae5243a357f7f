"""Polls the cell on behalf of all browsers, and keeps a bounded history in memory.

Each member is polled by a thread of its own, so one that hangs delays nothing but its own status. The results are
published by assigning immutable values, which readers use without a lock.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Self

from agreement.identifiers import MemberId
from replica_manager.admin.cell_view import CellView, ask_status, view_of
from replica_manager.admin.connections import connect, members_of, own_role
from replica_manager.admin.disputes.collection import list_disputes, read_dispute
from replica_manager.admin.events.reader import EventQuery, in_order_of_time, newest_of, read_events, valid_events
from replica_manager.admin.events.timeline import Entry, condense, member_of, timeline_of
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.hostile_text import masked_text
from replica_manager.admin.members import in_parallel
from replica_manager.admin.pki.errors import KeysError
from replica_manager.api.diffs import with_diffs
from replica_manager.api.measurements import Meter, Reading
from replica_manager.api.models import Cell, DisputedVote, Event, Sample
from replica_manager.api.overview import describe
from replica_manager.config.defaults import proxy_deadline_s
from replica_manager.config.findings import ConfigError
from replica_manager.config.loader import load, read_text
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ControlTimeout
from replica_manager.protocol.control_methods import Control
from replica_manager.protocol.health import SERVES
from replica_manager.records.events.catalog import EVENT_KINDS
from replica_manager.records.events.severity import STEP_KINDS

INTERVAL_S = 1.0
TIMEOUT_S = 3.0
EVIDENCE_TIMEOUT_S = 30.0
READING_S_MAX = 2 * TIMEOUT_S
"""A status expires, because a name lookup can block a member's thread without any timeout."""
SAMPLES_MAX = 3600
REPORTS_MAX = 5000
"""Events of single members, from which the timeline is condensed."""
REPORTS_AT_ONCE = 1000
EVENTS_MAX = 200
DISPUTES_MAX = 50
DISPUTES_AT_ONCE = 5
"""Servers decode and mask evidence on request, so it is fetched slowly."""
DISPUTES_SETTLE_S = 15.0
"""Disputes are polled for this long after the latest sign of one, so that late votes and results are included."""
_UNSETTLED = ("open", "diverged", "exceeded")
_KINDS = sorted(EVENT_KINDS - STEP_KINDS)


class Watcher:
    """Observes one cell. Its threads run within a `with` block."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.own_role = "viewer"
        """The role of the operator certificate. The members enforce it too."""
        self.samples: tuple[Sample, ...] = ()
        self.events: tuple[Event, ...] = ()
        self.disputes: Mapping[int, DisputedVote] = {}
        """By sequence number, newest first."""
        self.history_since_us = 0
        self._origins: dict[int, float] = {}
        """By server: a time that it has stored at its first start."""
        self._config_text: object = None
        self._members = members_of(config)
        self._stopped = threading.Event()
        model = fault_model(config.cell)
        self._meter = Meter(len(config.server), model.confirmations if model.has_proxy else 0, proxy_deadline_s(config))
        self._latest: dict[MemberId, Reading | ControlError] = {}
        self._observed: tuple[float, Cell]
        self._reports: dict[tuple[int, str, int], Mapping[str, Any]] = {}
        self._reports_lock = threading.Lock()
        self._files_read_with: set[MemberId] | None = None
        """The members that responded when the event files were last read."""
        self._dispute_counts: list[int] = []
        self._disputes_until_s = 0.0

    def __enter__(self) -> Self:
        self._latest.update(in_parallel(self._members, self._read_status, READING_S_MAX))
        self._observe()
        jobs = [partial(self._poll, member) for member in self._members]
        for job in (*jobs, self._observe, self._read_event_files, self._read_disputes, self.reload_config):
            threading.Thread(target=self._repeat, args=(job,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()

    def cell(self) -> Cell:
        """Return the latest observation, with its age."""
        at_s, cell = self._observed
        return cell.model_copy(
            update={"age_s": round(time.monotonic() - at_s, 1), "history_since_us": self.history_since_us}
        )

    def _repeat(self, job: Callable[[], None]) -> None:
        """Run `job` until the watcher stops. Each distinct bug is logged once; `age_s` shows a lasting failure."""
        logged = ""
        while not self._stopped.wait(INTERVAL_S):
            try:
                job()
            except Exception as error:
                if repr(error) != logged:
                    logging.getLogger(__name__).exception("polling the cell failed")
                logged = repr(error)

    def reload_config(self) -> None:
        """Follow changes of the cell file, such as a replaced host. A file that cannot be used is ignored."""
        with suppress(OSError, ConfigError):
            text = read_text(self.config.path)
            if text != self._config_text:
                self._config_text = text
                changed = load(self.config.path)
                if (changed.cell.name, members_of(changed)) == (self.config.cell.name, self._members):
                    self.config = changed
                elif changed.cell.name == self.config.cell.name and fault_model(changed.cell).has_membership:
                    self._follow_members(changed)

    def _follow_members(self, changed: Config) -> None:
        """Poll the servers that a reconfiguration adds. The thread of a removed one idles."""
        for member in set(members_of(changed)) - self._latest.keys():
            self._latest[member] = ControlTimeout(f"{member} has not been asked yet")
            threading.Thread(target=self._repeat, args=(partial(self._poll, member),), daemon=True).start()
        self.config, self._members = changed, members_of(changed)

    # -- status ------------------------------------------------------------------------------------------------

    def _poll(self, member: MemberId) -> None:
        """Poll a member until it fails. One connection spares it a TLS handshake per second.

        The next connection may reach a new process, so each one starts with the newest events.
        """
        try:
            with connect(self.config, member, TIMEOUT_S) as client:
                newest_id = -1
                while member in self._members:
                    status = client.call(Control.status())
                    self._latest[member] = Reading(time.monotonic(), status)
                    answer = client.call(Control.events(since_id=newest_id, limit=REPORTS_AT_ONCE, kinds=_KINDS))
                    reports = valid_events(answer)[:REPORTS_AT_ONCE]
                    newest_id = reports[-1]["id"] if reports else newest_id
                    self._merge({**report, "member": str(member)} for report in reports)
                    if self._stopped.wait(INTERVAL_S):
                        return
        except ControlError as error:
            self._latest[member] = error

    def _read_status(self, member: MemberId) -> Reading | ControlError:
        answer = ask_status(self.config, member, TIMEOUT_S)
        return answer if isinstance(answer, ControlError) else Reading(time.monotonic(), answer)

    def _observe(self) -> None:
        now_s, now_us = time.monotonic(), time.time_ns() // 1000
        latest = {member: _unless_expired(member, self._latest[member], now_s) for member in self._members}
        view = view_of(
            self.config, {key: one.status if isinstance(one, Reading) else one for key, one in latest.items()}
        )
        # Unlike the readings, the view has only answers that were checked.
        checked = {MemberId.server(server): answer for server, answer in view.answers.items()}
        checked |= {MemberId.witness(witness): answer for witness, answer in view.witness_answers.items()}
        readings = {
            member: Reading(reading.at_s, checked[member])
            for member, reading in latest.items()
            if isinstance(reading, Reading) and member in checked
        }
        if self._is_new_cell(view):
            self._forget_history(now_us)
        earlier = [sample for sample in self.samples if sample.at_us < now_us]  # the clock may have been set back
        self.samples = (*earlier[1 - SAMPLES_MAX :], self._meter.record(now_us, readings))
        self._observed = now_s, describe(view, now_us, self._meter.cores(), self._meter.saving(self.config.cell.f))
        counts = [answer.incidents.get("disputes", 0) for answer in view.answers.values()]
        if any(counts) and counts != self._dispute_counts:
            self._disputes_until_s = now_s + DISPUTES_SETTLE_S
        self._dispute_counts = counts
        try:
            self.own_role = own_role(self.config)
        except KeysError:  # the members' errors show the reason
            self.own_role = "viewer"

    def _is_new_cell(self, view: CellView) -> bool:
        """Return whether the cell serves, and none of its servers has the files that it had when it last served."""
        origins = {server: one.scheduled_since_s for server, one in view.answers.items() if one.scheduled_since_s}
        known = origins.keys() & self._origins.keys()
        if view.state not in (*SERVES, "standby"):
            return False
        is_new = len(known) > view.liars_max and all(origins[server] != self._origins[server] for server in known)
        self._origins = origins if is_new else self._origins | origins
        return is_new

    def _forget_history(self, now_us: int) -> None:
        with self._reports_lock:
            self._reports, self.events, self._files_read_with = {}, (), None
        self.history_since_us, self.samples, self.disputes, self._dispute_counts = now_us, (), {}, []

    # -- events ------------------------------------------------------------------------------------------------

    def _read_event_files(self) -> None:
        """Add what running members do not hold in memory: events of earlier processes, and of the supervisor.

        That is expensive, so it is repeated only when a member stops or starts responding.
        """
        responding = {member for member in self._members if isinstance(self._latest[member], Reading)}
        if responding != self._files_read_with:
            self._files_read_with = responding
            servers = [server.id for server in self.config.server]
            witnesses = [witness.id for witness in self.config.witness]
            with suppress(ControlError):
                self._merge(read_events(self.config, servers, EventQuery(REPORTS_MAX, _KINDS), witnesses))

    def _merge(self, reports: Iterable[Mapping[str, Any]]) -> None:
        """Add members' events to `_reports`. If any is new, condense them all again into `events`."""
        by_key = {_key_of(report): report for report in reports}
        with self._reports_lock:
            if by_key.keys() <= self._reports.keys():
                return
            merged, now_us = sorted({**by_key, **self._reports}.items()), time.time_ns() // 1000
            if merged[-1][0][0] > now_us:  # a wrong clock has dated an event in the future
                by_id = sorted((event for _, event in merged), key=lambda event: event["id"])
                merged = [(_key_of(event), event) for event in in_order_of_time(by_id, now_us)]
            self._reports = dict(newest_of(self.config, merged, REPORTS_MAX, lambda item: item[0][1]))
            entries = [
                one for one in condense(self._reports.values(), timeline_of(self.config)) if one.severity != "debug"
            ]
            entries = newest_of(self.config, entries, EVENTS_MAX, lambda entry: entry.source)
            self.events = tuple(map(_event, reversed(entries)))

    # -- disputes ----------------------------------------------------------------------------------------------

    def _read_disputes(self) -> None:
        """Fetch new and changed evidence. It stays available here after the servers have forgotten it."""
        if time.monotonic() > self._disputes_until_s:
            return
        with suppress(ControlError):
            summaries = list_disputes(self.config, DISPUTES_MAX, TIMEOUT_S)
            if any(summary.outcome in _UNSETTLED for summary in summaries):
                self._disputes_until_s = time.monotonic() + DISPUTES_SETTLE_S
            known = {dispute.evidence.summary for dispute in self.disputes.values() if _is_complete(dispute)}
            for summary in [listed for listed in summaries if listed not in known][:DISPUTES_AT_ONCE]:
                if dispute := read_dispute(self.config, summary.sequence, self._evidence_timeout_s()):
                    votes = {**self.disputes, summary.sequence: with_diffs(dispute)}.values()
                    newest = sorted(votes, key=lambda vote: (vote.evidence.summary.at_us, vote.sequence), reverse=True)
                    self.disputes = {vote.sequence: vote for vote in newest[:DISPUTES_MAX]}

    def _evidence_timeout_s(self) -> float:
        """Masking a large result takes a server many seconds, but that wait must not be spent on one that hangs."""
        is_hung = any(isinstance(self._latest[member], ControlTimeout) for member in self._members if member.is_server)
        return TIMEOUT_S if is_hung else EVIDENCE_TIMEOUT_S


def _key_of(report: Mapping[str, Any]) -> tuple[int, str, int]:
    return report["at_us"], member_of(report), report["id"]


def _event(entry: Entry) -> Event:
    text = entry.text.removeprefix("drill: ").removesuffix(f" (spare explain {entry.sequence})")
    return Event(
        key=entry.key,
        at_us=entry.at_us,
        severity=entry.severity,
        kind=entry.kind,
        text=masked_text(text if entry.is_of_cell or entry.is_drill else f"{entry.members[0]}: {text}"),
        members=entry.members,
        sequence=entry.sequence,
        is_drill=entry.is_drill,
    )


def _is_complete(vote: DisputedVote) -> bool:
    return all(result.reply is not None for result in vote.evidence.results)


def _unless_expired(member: MemberId, result: Reading | ControlError, now_s: float) -> Reading | ControlError:
    if isinstance(result, Reading) and now_s - result.at_s > READING_S_MAX + INTERVAL_S:
        return ControlTimeout(f"{member} did not respond in time")
    return result
