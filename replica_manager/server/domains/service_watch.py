"""Judges the health of the service itself, from what its wrappers report and from the share of disputed requests.

A notice is only a domain's claim. It changes the health and can halt a roll-out, but alone never affects a reply.
"""

import re
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from exec_wrapper.errors import UpdateNotApplied
from exec_wrapper.protocol.streams import RING
from exec_wrapper.protocol.wire import (
    BACKGROUND_SKIPPED,
    DAEMON_FAILING,
    DAEMONS,
    PLANS_RESTARTS,
    REFUSE,
    REFUSED_ATTEMPT,
    REQUESTS_FAILING,
    SCRUB,
    SERVER_ERROR,
    STARTING,
    STORE,
    STRAY_CHANGE,
    STRAY_CHANGES,
    UNREPLICATED_FILE,
    UNSAVED_WORK,
    WARM_UP_FAILED,
    WRITES_REFUSED,
    Notice,
    ScrubReport,
    StoreReport,
    parse_store_report,
)
from replica_manager.protocol.control_results import Acknowledged
from replica_manager.protocol.health import Condition, Effect, Health, Kind
from replica_manager.protocol.status import Outbox, Store
from replica_manager.server.domains.lost_writes import LostWrites
from replica_manager.server.domains.outbox_watch import OutboxClaim, OutboxWatch, figures, printable
from replica_manager.server.domains.store_watch import StoreWatch
from replica_manager.server.stream_ports import StreamListeners
from replica_manager.system.durable_files import remove_mark, replace_file

MEMORY_S: Final = 300.0
"""Failed and disputed requests count for this long."""
DISPUTES_MIN: Final = 5
DISPUTED_SHARE_MIN: Final = 0.25
STRAY_MEMORY_S: Final = 3600.0
"""An incident, such as a stray change, raises no alarm if a similar one has done so within this time."""
_INCIDENTS_MAX: Final = 16
"""The most alarms of one kind within that time."""
_DOMAINS_MAX: Final = 16
_WRITES_LOST: Final = Condition(
    Effect.DEGRADED,
    Kind.WRITES_LOST,
    "the service saves data outside its requests, so acknowledged writes may be lost; see `spare events -k stray_change"
    " -k unsaved_work`, and then run `spare service acknowledge`",
)
_WRITES_REFUSED: Final = Condition(
    Effect.DEGRADED,
    Kind.WRITES_REFUSED,
    "clients cannot write, because acknowledged writes may be lost; see `spare events -k stray_change"
    " -k unreplicated_file`, and then run `spare service acknowledge`",
)
_DAEMON_FAILING: Final = Condition(
    Effect.DEGRADED,
    Kind.DAEMON_FAILING,
    "a background process of the service keeps failing or differing; see `spare events -k daemon_failing`",
)


@dataclass(slots=True)
class _Claims:
    """What one domain has reported."""

    warm_up_count: int = 0
    warm_up_failure: str = ""
    failure: str = ""
    failure_s: float = 0.0
    is_daemon_failing: bool = False
    counts_losses: bool = False
    is_refusing: bool = False
    plans_restarts: bool = False
    scrub: str | None = None
    outbox: OutboxClaim = field(default_factory=OutboxClaim)
    store: StoreReport | None = None


class ServiceWatch:
    """The service on one server."""

    def __init__(
        self,
        record: Callable[..., None],
        on_failed_fill: Callable[[str], None] | None,
        clock: Callable[[], float] = time.monotonic,
        losses_file: Path | None = None,
        on_starting: Callable[[str, bool], None] | None = None,
    ) -> None:
        """Start with no notice.

        `on_failed_fill` halts the roll-out when a warm-up fails on the loaded state; None in a mode without one.
        `clock` returns monotonic time in seconds. For `losses_file`, see `LostWrites`. `on_starting` learns whether a
        domain is starting its application; None in a mode that replaces no domain for being late.
        """
        self._on_failed_fill = on_failed_fill
        self._on_starting = on_starting
        self._record = record
        self._clock = clock
        self._claims: OrderedDict[str, _Claims] = OrderedDict()
        self._incidents: dict[str, dict[str, float]] = {}
        """By kind of notice and by subject, when an event was last recorded."""
        self._samples: deque[tuple[float, int, int]] = deque()
        self._outbox = OutboxWatch(record, clock)
        self._store = StoreWatch(record, clock)
        self.losses = LostWrites(losses_file, record)
        self.streams = StreamListeners()
        self._sources: list[Callable[[], Iterable[Condition]]] = []

    def add_conditions(self, source: Callable[[], Iterable[Condition]]) -> None:
        """Have `judge` add the conditions of `source` too."""
        self._sources.append(source)

    def take_scrub_report(self, domain: str) -> ScrubReport | None:
        """Return what a domain has reported about the check of its disk since the last call."""
        claims = self._claims.get(domain, _Claims())
        text, claims.scrub = claims.scrub, None
        return None if text is None else ScrubReport.parse(text)

    def listener(self, domain: str) -> Callable[[Notice], None]:
        """Return the receiver for the notices of a domain that has just booted."""
        self._claims.pop(domain, None)
        self._claims[domain] = claims = _Claims()
        if len(self._claims) > _DOMAINS_MAX:
            self._claims.popitem(last=False)
        return partial(self._on_notice, domain, claims)

    def _on_notice(self, domain: str, claims: _Claims, notice: Notice) -> None:
        text = printable(notice.text)
        if notice.kind == UNSAVED_WORK or (notice.kind == STRAY_CHANGE and not text.startswith(REFUSED_ATTEMPT)):
            self.losses.note(domain, counts=claims.counts_losses)
        if notice.kind == RING:
            self.streams.ring(text)
        elif notice.kind == STRAY_CHANGE:
            if self._is_new(notice.kind, text):
                self._record("stray_change", domain=domain, reason=text)
        elif notice.kind == UNSAVED_WORK:
            if self._is_new(notice.kind, text):
                self._record("unsaved_work", domain=domain, reason=text)
        elif notice.kind == BACKGROUND_SKIPPED:
            if self._is_new(notice.kind, text):
                self._record("background_skipped", domain=domain, reason=text)
        elif notice.kind == DAEMON_FAILING:
            claims.is_daemon_failing = bool(text)
            if text and self._is_new(notice.kind, text):
                self._record("daemon_failing", domain=domain, reason=text)
        elif notice.kind == STRAY_CHANGES:
            claims.counts_losses = text == REFUSE
        elif notice.kind == PLANS_RESTARTS:
            claims.plans_restarts, claims.outbox.has_daemons = bool(text), text == DAEMONS
        elif notice.kind == STARTING and self._on_starting is not None:
            self._on_starting(domain, bool(text))
        elif notice.kind == WRITES_REFUSED:
            claims.is_refusing = bool(text)
        elif notice.kind == UNREPLICATED_FILE:
            if self._is_new(notice.kind, text.rpartition("/")[0]):
                self._record("unreplicated_file", domain=domain, path=text)
        elif notice.kind == STORE:
            if (report := parse_store_report(text)) is not None:
                self._store.on_report(domain, report, claims.store)
                claims.store = report
        elif notice.kind == SCRUB:
            claims.scrub = notice.text
        elif notice.kind == REQUESTS_FAILING:
            claims.failure, claims.failure_s = text, self._clock()
        elif notice.kind == WARM_UP_FAILED:
            claims.warm_up_count += 1
            earlier, claims.warm_up_failure = claims.warm_up_failure, text
            # The first warm-up of a fresh domain has only the image's initial state, which may be empty.
            # A kept server has a further one at each of its starts.
            if text and (claims.warm_up_count == 2 or (claims.warm_up_count > 2 and not earlier)):
                self._record("warm_up_failed", domain=domain, reason=text)
                if self._on_failed_fill is not None:
                    self._on_failed_fill(f"on {domain}, {text}")
        else:
            self._outbox.on_notice(domain, claims.outbox, notice.kind, notice.text)

    def acknowledge(self) -> Acknowledged:
        """Forget the lost writes that this server knows of. This is a control socket handler.

        The result says whether there were any, and whether the replicas may have counted reports.
        """
        is_counted = any(claim.counts_losses or claim.is_refusing for claim in self._claims.values())
        is_counted |= bool(self.losses.counted)
        for kind in (STRAY_CHANGE, UNSAVED_WORK):  # The next loss raises an alarm again.
            self._incidents.pop(kind, None)
        return {"was_open": self.losses.acknowledge(), "is_counted": is_counted}

    def is_refusing(self, active: Iterable[str]) -> bool:
        """Return whether one of the `active` local domains says that it refuses writes."""
        return any(claim.is_refusing for claim in self._claims_of(active))

    def plans_restarts(self, active: Iterable[str]) -> bool:
        """Return whether one of the `active` local domains asks for `RESTART_JOB` before it is replaced."""
        return any(claim.plans_restarts for claim in self._claims_of(active))

    def _is_new(self, kind: str, text: str) -> bool:
        """Return whether to record an event. A number makes an incident new only in a path or a count of losses."""
        now_s = self._clock()
        subject = text if kind in (UNREPLICATED_FILE, BACKGROUND_SKIPPED) else re.sub(r"\d+", "", text)
        recent = {key: at_s for key, at_s in self._incidents.get(kind, {}).items() if now_s < at_s + STRAY_MEMORY_S}
        self._incidents[kind] = recent
        if subject in recent or len(recent) >= _INCIDENTS_MAX:
            return False
        recent[subject] = now_s
        return True

    def judge(
        self,
        health: Health,
        with_state: Collection[str],
        request_count: int,
        dispute_count: int,
        active: Collection[str] = (),
    ) -> Health:
        """Add the service's conditions to a server's health.

        `with_state` are the local domains that hold the state. Only the `active` ones count for a condition that a
        suspended domain could not end. The counts are totals that never decrease.
        """
        for domain in self._claims.keys() & with_state:
            self._claims.move_to_end(domain)  # many failed boots must not displace a domain that is in use
        claims = self._claims_of(with_state)
        texts = {claim.warm_up_failure: Kind.WARM_UP_FAILED for claim in claims if claim.warm_up_failure}
        for failure in (claim.failure for claim in claims if self._clock() < claim.failure_s + MEMORY_S):
            if failure.startswith(SERVER_ERROR):
                texts[f"the service returns only errors, most recently {failure}"] = Kind.SERVICE_FAILING
            elif failure:
                text = f"the service fails on a high share of requests, most recently with {failure}"
                texts[text] = Kind.REQUESTS_FAILING
        if self._is_often_disputed(request_count, dispute_count):
            texts["the replicas differ on a high share of requests; see `spare explain`"] = Kind.REQUESTS_FAILING
        added = [Condition(Effect.DEGRADED, kind, text) for text, kind in texts.items()]
        if any(claim.is_daemon_failing for claim in self._claims_of(active)):
            added.append(_DAEMON_FAILING)
        if self.losses.is_open:
            added.append(_WRITES_LOST)
        if self.is_refusing(active):
            added.append(_WRITES_REFUSED)
        added += [condition for source in self._sources for condition in source()]
        if not added:
            return health
        is_degraded = health.state == "serving" and any(condition.effect is Effect.DEGRADED for condition in added)
        state = "degraded" if is_degraded else health.state
        return Health(state, health.faults_tolerated_now, (*health.conditions, *added))

    def outbox_warnings(
        self, active: Iterable[str], *, is_retired: bool = False, is_busy: bool = False
    ) -> list[Condition]:
        """Return the conditions about mail. Only the `active` local domains count, since a passive one lags."""
        if is_retired:  # The promoted standby has the outbox now, and a former primary must send nothing.
            return []
        return self._outbox.warnings((claim.outbox for claim in self._claims_of(active)), is_busy=is_busy)

    def outbox_figures(self, active: Iterable[str]) -> Outbox | None:
        """Return the size of the outbox; None if no local domain is `active`."""
        return figures(claim.outbox for claim in self._claims_of(active))

    def store_warnings(self, active: Iterable[str]) -> list[Condition]:
        """Return the conditions about the quota of a record store, according to the `active` local domains."""
        return self._store.warnings(self._store_report(active))

    def store_figures(self, active: Iterable[str]) -> Store | None:
        """Return the key `store` of a server's status; None unless an `active` local domain has a record store."""
        report = self._store_report(active)
        return None if report is None else Store(report.used_bytes, report.quota_bytes)

    def _claims_of(self, domains: Iterable[str]) -> list[_Claims]:
        return [self._claims[domain] for domain in domains if domain in self._claims]

    def _store_report(self, active: Iterable[str]) -> StoreReport | None:
        reports = [claim.store for claim in self._claims_of(active)]
        return max([report for report in reports if report is not None], default=None)

    def _is_often_disputed(self, request_count: int, dispute_count: int) -> bool:
        samples, now_s = self._samples, self._clock()
        if not samples or now_s >= samples[-1][0] + 1:
            samples.append((now_s, request_count, dispute_count))
        while samples[0][0] < now_s - MEMORY_S:
            samples.popleft()
        _, earlier_requests, earlier_disputes = samples[0]
        disputes = dispute_count - earlier_disputes
        return disputes >= max(DISPUTES_MIN, DISPUTED_SHARE_MIN * (request_count - earlier_requests))


# -- agreed updates that a domain could not apply --------------------------------------------------------------
# The other domains that exist when one fails may have the update in their journals, and then cannot start again. The
# condition therefore lasts until all of them are replaced. It is stored in a file, because a cell without domains keeps
# restarting its servers. The report is only a domain's claim, so it changes nothing but the health.

UNAPPLIED_FILE = "unapplied-update"
_REPORT = f"{UpdateNotApplied.__name__}: "


def cause_in(reason: str) -> str:
    """Return a wrapper's words about an update that it could not apply; empty if it stopped for another reason."""
    return reason.partition(_REPORT)[2]


class UnappliedUpdates:
    """The affected domains of one server."""

    def __init__(self, file: Path | None) -> None:
        """Read the domains that an earlier process has stored in `file`. With None, nothing is stored."""
        self._file = file
        self._affected: set[str] = set()
        if file is not None:
            with suppress(OSError):
                self._affected = set(file.read_text(errors="replace").split())

    def note(self, domains: Iterable[str]) -> None:
        """Record the domains that exist while one of them fails."""
        self._store(self._affected.union(domains))

    def on_fresh_boot(self, domain: str) -> None:
        """Forget an earlier domain of this name."""
        self._store(self._affected - {domain})

    def is_open(self, with_state: Collection[str]) -> bool:
        """Whether the condition lasts. `with_state` are the local domains that are known to hold the state."""
        if with_state and self._affected.isdisjoint(with_state):
            self._store(set())
        return bool(self._affected)

    def _store(self, affected: set[str]) -> None:
        is_changed, self._affected = affected != self._affected, affected
        if is_changed and self._file is not None:
            with suppress(OSError):  # After a restart, the next failure opens the condition again.
                if affected:
                    replace_file(self._file, " ".join(sorted(affected)).encode())
                else:
                    remove_mark(self._file)
