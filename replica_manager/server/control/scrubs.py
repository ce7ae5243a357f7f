"""Schedules and runs the scrubs of one server, in every mode: it checks the local disks, and then compares states.

The times are kept in a file, so that a server that is restarted every day still scrubs and recovers.
"""

import asyncio
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from exec_wrapper.protocol.wire import (
    SCRUB_CLEAN,
    SCRUB_DAMAGED,
    SCRUB_FAILED,
    SCRUB_RUNNING,
    SCRUB_START_TOKEN,
    SCRUB_STEP_TOKEN,
    ScrubReport,
)
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.hypervisor.interface import HypervisorError
from replica_manager.protocol.control_methods import Control, Handler
from replica_manager.protocol.health import Condition, Effect, Kind
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.reasons import display_reason
from replica_manager.protocol.scrubs import Comparison, Ending, Scrubbing
from replica_manager.protocol.status import Status
from replica_manager.server.domains.local_domains import LocalDomains
from replica_manager.server.domains.service_watch import ServiceWatch
from replica_manager.server.domains.suspension import Suspension
from replica_manager.server.lifecycle import Lifecycle
from replica_manager.system.durable_files import replace_file

FILE = "scrubs.json"
LOOK_S = 1.0
SETTLE_S = 120
"""Overdue work begins this long after a start at the latest, when the cell has settled."""
RETRIES_PER_INTERVAL = 8
"""A scrub that has not been completed is repeated after this fraction of the interval. It may have caused a crash."""
ATTEMPTS_MAX = 4
SUSPICION_S_MAX = 10
WAIT_S_MIN, WAIT_S_MAX = 60, 3600
"""A comparison waits for a busy cell for one interval, within these bounds."""
PAUSE_MS_MIN, PAUSE_MS_MAX, CHECK_S_MAX = 1, 5_000, 86_400
"""Bounds for a faulty domain: on the pause that it asks for between two steps, and on its whole check."""
TEXT_LENGTH_MAX = 400
UNSUPPORTED = "the image cannot check its disk"


class Timetable(msgspec.Struct, frozen=True):
    """What a server remembers across restarts. Times are Unix times."""

    since_s: float
    """When the schedule began."""
    began_s: float | None = None
    """When the last scrub began or failed, unless it was completed."""
    scrub_s: float | None = None
    recovery_s: float | None = None
    """When the last complete scrub and the last complete recovery ended."""
    not_covered: str = ""
    failure: str = ""
    split: str = ""
    """For operators: what the last scrub could not check, why it failed, and which replicas differ without a winner."""
    checkpoint_s: float | None = None
    """The last clean checkpoint. It does not move the schedule, or all servers would scrub at the same time."""

    def due_s(self, interval_s: int, turn: float) -> float:
        """Return when the next scrub is due. `turn`, up to 1, spreads the servers' first scrubs over the interval."""
        if self.began_s is not None:
            return self.began_s + interval_s / RETRIES_PER_INTERVAL
        return self.since_s + turn * interval_s if self.scrub_s is None else self.scrub_s + interval_s

    def not_after(self, now_s: float) -> Timetable:
        """Return the timetable for a clock that may have been set back, which must not postpone the next scrub."""
        names = ("since_s", "began_s", "scrub_s", "recovery_s", "checkpoint_s")
        return replace(self, **{name: now_s for name in names if (getattr(self, name) or 0) > now_s})


class Scrubs:
    """The scrubs of one run of a server."""

    def __init__(
        self,
        config: Config,
        server: int,
        core: Scrubbing,
        domains: LocalDomains,
        watch: ServiceWatch,
        touch: Callable[[], None],
        record: Callable[..., None],
    ) -> None:
        """`touch` has the core's output carried out; `record` logs an event."""
        self._config, self._server, self._core, self._domains, self._watch = config, server, core, domains, watch
        self._touch, self._record = touch, record
        self._file = CellPaths.of(config).state("server", server) / FILE
        self._turn = sum(peer.id <= server for peer in config.server) / len(config.server)
        self._started_s = time.monotonic()
        self._saved = self._load()
        self._times = self._saved or Timetable(time.time())
        self._checking, self._saving = asyncio.Lock(), asyncio.Lock()
        self._hurry_count = self._recovery_count = 0
        self._is_wanted = self._is_running = False
        self._checked: dict[DomainId, ScrubReport] = {}
        """The result of the last check that an operator has asked for."""
        core.restore_split(self._times.split)
        watch.add_conditions(lambda: conditions_of(server, core.damaged(), core.split, self._times.failure))

    def configure(self, config: Config) -> None:
        """Apply a reloaded cell file."""
        self._config = config

    def begin(self, lifecycle: Lifecycle) -> None:
        """Follow the schedule until the run ends. A new cell lists its replicas before they have booted."""
        lifecycle.repeat(LOOK_S, self._remember)
        lifecycle.repeat(LOOK_S, lambda: None if lifecycle.booting else self._maybe_scrub())

    @property
    def rested_ms(self) -> int:
        """How much of the interval between recoveries counts as having passed before this run."""
        age_s = time.time() - (self._times.recovery_s or self._times.since_s)
        return round(1000 * max(0, min(age_s, self._config.recovery.interval_s - SETTLE_S)))

    # -- for operators -----------------------------------------------------------------------------------------

    def handlers(self) -> dict[str, Handler]:
        """Return the control methods."""
        return (
            Control.scrub.served_by(self.want)
            | Control.check_disks.served_by(self._check_at_once)
            | Control.note_checkpoint.served_by(self._note_checkpoint)
        )

    def want(self) -> Status:
        """Have a scrub begin soon."""
        self._is_wanted = True
        return self.report()

    async def _check_at_once(self) -> dict[str, tuple[str, str]]:
        self._hurry_count += 1
        try:
            self._checked = reports = await self._check_disks()
        finally:
            self._hurry_count -= 1
        # The operator's comparison leaves out a damaged domain only once the cell has agreed to suspect it.
        damaged = {domain for domain, report in reports.items() if report.state == SCRUB_DAMAGED}
        deadline_s = time.monotonic() + SUSPICION_S_MAX
        while damaged.intersection(self._core.replicas()) - set(self._core.damaged()) and time.monotonic() < deadline_s:
            await asyncio.sleep(LOOK_S / 10)
        return {domain: (report.state, report.text) for domain, report in reports.items()}

    async def _note_checkpoint(self) -> Status:
        """Count the operator's check of the disks as a scrub, now that all states have proved equal."""
        reports, self._checked = self._checked, {}
        if {report.state for report in reports.values()} == {SCRUB_CLEAN}:
            await self._remember(checkpoint_s=time.time(), failure="", not_covered=_gaps_text(reports))
        return self.report()

    def report(self) -> Status:
        """Return the keys of the status."""
        times, rules = self._times, self._config.recovery
        return Status.of(
            last_scrub_s=max(times.scrub_s or 0, times.checkpoint_s or 0) or None,
            last_recovery_s=times.recovery_s,
            scheduled_since_s=times.since_s,
            scrub_interval_s=rules.scrub_interval_s,
            recovery_interval_s=rules.interval_s,
            is_scrubbing=self._is_running or self._is_wanted,
            scrub_not_covered=times.not_covered,
        )

    # -- the timetable -----------------------------------------------------------------------------------------

    def _load(self) -> Timetable | None:
        try:
            return msgspec.json.decode(self._file.read_bytes(), type=Timetable)
        except FileNotFoundError:
            return None
        except (OSError, ValueError, msgspec.DecodeError) as error:
            self._record("scrub_file_failed", reason=f"{self._file} cannot be read, so a scrub is due: {error}")
            return Timetable(time.time() - self._config.recovery.scrub_interval_s)

    async def _remember(self, **changes: Any) -> None:
        """Apply `changes` and the core's latest findings to the timetable, and save it if it has changed."""
        if self._core.recovery_count != self._recovery_count:
            self._recovery_count, changes["recovery_s"] = self._core.recovery_count, time.time()
        self._times = replace(self._times, split=self._core.split, **changes).not_after(time.time())
        async with self._saving:
            if self._times != self._saved:
                self._saved = self._times
                try:
                    await asyncio.to_thread(replace_file, self._file, msgspec.json.encode(self._saved))
                except OSError as error:
                    self._record("scrub_file_failed", reason=f"{self._file} cannot be written: {error.strerror}")

    # -- a scrub -----------------------------------------------------------------------------------------------

    async def _maybe_scrub(self) -> None:
        interval_s = self._config.recovery.scrub_interval_s
        has_settled = time.monotonic() - self._started_s >= self._turn * min(interval_s, SETTLE_S)
        is_due = interval_s and has_settled and time.time() >= self._times.due_s(interval_s, self._turn)
        if (is_due or self._is_wanted) and self._core.replicas():
            self._is_wanted, self._is_running = False, True
            await self._scrub()
            self._is_running = False

    async def _scrub(self) -> None:
        began_s = time.monotonic()
        await self._remember(began_s=time.time())
        self._record("scrub_began")
        reports = await self._check_disks()
        ending, text = await self._compare()
        remaining = {domain: reports[domain] for domain in self._core.replicas() if domain in reports}
        failures = [f"{domain}: {report.text}" for domain, report in remaining.items() if report.state == SCRUB_FAILED]
        failures += [text] if ending in (Ending.BUSY, Ending.INTERRUPTED) else []
        if failures:
            await self._remember(began_s=time.time(), failure="; ".join(failures)[:TEXT_LENGTH_MAX])
            self._record("scrub_incomplete", reason=self._times.failure)
            return
        not_covered = _gaps_text(reports, text)
        await self._remember(began_s=None, scrub_s=time.time(), failure="", not_covered=not_covered)
        seconds = round(time.monotonic() - began_s, 1)
        byte_count = sum(report.checked_bytes for report in reports.values())
        self._record("scrub_complete", seconds=seconds, checked_bytes=min(byte_count, 2**63), not_covered=not_covered)

    async def _compare(self) -> Comparison:
        """Have the core compare the replicas' states. Repeat that, within limits, until it succeeds."""
        rules, attempts = self._config.recovery, 0
        wait_s = min(max(rules.scrub_interval_s, WAIT_S_MIN), WAIT_S_MAX)
        deadline_s = time.monotonic() + wait_s
        while True:
            self._core.compare(rules.scrub_pause_ms)
            self._touch()
            while (result := self._core.comparison) is None:
                await asyncio.sleep(LOOK_S / 10)
            attempts += result.ending is not Ending.BUSY
            if result.ending is Ending.COMPARED or attempts == ATTEMPTS_MAX or time.monotonic() > deadline_s:
                return result
            # The pauses differ by server, so that two scrubs that have collided do not collide again.
            await asyncio.sleep(LOOK_S if result.ending is Ending.BUSY else wait_s * (1 + self._turn) / 20)

    async def _check_disks(self) -> dict[DomainId, ScrubReport]:
        """Check one disk after the other. Damage is reported at the end, so that no repair picks a damaged donor."""
        reports: dict[DomainId, ScrubReport] = {}
        try:
            async with self._checking:
                for domain in self._core.replicas():
                    reports[domain] = await self._check_disk(domain)
        finally:  # also if the operator has stopped waiting
            for domain, report in reports.items():
                if report.state == SCRUB_DAMAGED:
                    self._core.on_damage(domain, report.text)
                    self._touch()
        return reports

    async def _check_disk(self, domain: DomainId) -> ScrubReport:
        try:
            suspension = self._domains.suspension(domain)
            async with suspension.awake(), asyncio.timeout(CHECK_S_MAX):
                report = await self._step(domain, suspension, SCRUB_START_TOKEN)
                while report is not None and report.state == SCRUB_RUNNING:
                    if not self._hurry_count:
                        await asyncio.sleep(min(max(report.pause_ms, PAUSE_MS_MIN), PAUSE_MS_MAX) / 1000)
                    report = await self._step(domain, suspension, SCRUB_STEP_TOKEN)
        except (HypervisorError, TimeoutError) as error:
            return ScrubReport(SCRUB_FAILED, text=str(error) or "the check of its disk has not ended in time")
        return report or ScrubReport(SCRUB_CLEAN, text=UNSUPPORTED)

    async def _step(self, domain: DomainId, suspension: Suspension, token: int) -> ScrubReport | None:
        timeouts = self._config.timeouts
        async with asyncio.timeout((timeouts.execution_limit_ms + timeouts.state_ms) / 1000):
            await suspension.ping(token)
        return self._watch.take_scrub_report(domain)


def _gaps_text(reports: Mapping[DomainId, ScrubReport], of_comparison: str = "") -> str:
    gaps = {of_comparison, *(report.text for report in reports.values() if report.state == SCRUB_CLEAN)} - {""}
    return "; ".join(sorted(gaps))[:TEXT_LENGTH_MAX]


def conditions_of(server: int, damaged: Mapping[DomainId, str], split: str, failure: str) -> Iterator[Condition]:
    """Yield what the findings of scrubs mean for a server's health."""
    for domain, reason in damaged.items():
        yield Condition(Effect.DEGRADED, Kind.REPLICA_DAMAGED, f"{domain} needs replacing: {display_reason(reason)}")
    if split := split[:TEXT_LENGTH_MAX]:
        text = f"the replicas' states differ, and none has won the vote: {split}; see `spare checkpoint`"
        yield Condition(Effect.DEGRADED, Kind.REPLICAS_SPLIT, text)
    if failure:
        text = f"the last scrub of server {server} is incomplete: {failure}"
        yield Condition(Effect.WARNING, Kind.SCRUB_INCOMPLETE, text)
