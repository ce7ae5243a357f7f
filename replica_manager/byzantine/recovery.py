"""Replaces the serving domain with a fresh one: when it lacks the state, when it is suspected, and proactively.

The old domain serves until the fresh one has a verified state on its disk and has caught up. A replacement that fails,
for example because the states of correct servers differ, therefore costs the server nothing.
"""

from dataclasses import dataclass

from replica_manager.byzantine.context import Context
from replica_manager.byzantine.domains import Domains
from replica_manager.byzantine.execution import Execution
from replica_manager.byzantine.outcomes import Outcomes
from replica_manager.byzantine.skipping import Skipping
from replica_manager.byzantine.status import RecoveryStatus
from replica_manager.byzantine.transfer import OUTRUN, Transfer, choose_donors
from replica_manager.core.execution.power import Power, PowerAction

ATTEMPTS_MAX = 3
"""A replacement is abandoned after this many failures, unless the server cannot execute without it."""
RETRY_DOUBLINGS_MAX = 5
OFFER_PATIENCE_FACTOR = 8
"""Such a replacement waits this multiple of `state_ms` for equal offers."""
BOOT_FAILURES_MAX = 2
BACKLOG_MAX = 4
BACKLOG_SLOTS_MIN = 20_000
"""The log is kept for a transfer up to `BACKLOG_MAX` times the usual history, which counts as at least this many slots.

A few slots cost little memory, but pass before any snapshot can be taken and loaded.
"""


@dataclass(slots=True)
class _Job:
    reason: str
    image: str
    first_slot: int
    """The oldest snapshot that helps."""
    attempts: int = 0
    attempt_ms: int = 0
    """When the present attempt began, or when the next one begins."""


class Recovery:
    """At most one replacement at a time."""

    def __init__(
        self, context: Context, domains: Domains, execution: Execution, outcomes: Outcomes, skipping: Skipping
    ) -> None:
        self._context, self._domains, self._execution = context, domains, execution
        self._outcomes, self._skipping = outcomes, skipping
        self._job: _Job | None = None
        self.transfer: Transfer | None = None
        self._replayed_slot: int | None = None
        """The slot of the snapshot that the serving domain has loaded, until that domain has caught up."""
        self._completed = self._abandoned = self._dissent_ms = 0
        self._last_failure = ""
        self._turns = self._due_turns()

    @property
    def status(self) -> RecoveryStatus:
        """The progress of the replacement."""
        progress = self.transfer.filling.progress if self.transfer and self.transfer.filling else (0, 0)
        reason = self._job.reason if self._job else ""
        return RecoveryStatus(reason, *progress, self._completed, self._abandoned, self._last_failure)

    @property
    def needed_slot(self) -> int | None:
        """The slot after which the log must be kept for a domain that loads a snapshot, or catches up from one."""
        if self.transfer is None:
            return None if self._replayed_slot is None else self._reached_slot
        return self.transfer.slot if self._backlog(self.transfer.slot) <= BACKLOG_MAX else None

    @property
    def _reached_slot(self) -> int:
        """The serving domain's last slot. After an urgent promotion, the old domain's results reach further."""
        return min(self._execution.slot, self._context.journal.slot_through(self._domains.serving.confirmed))

    def _backlog(self, slot: int) -> float:
        return self._context.backlog(slot, BACKLOG_SLOTS_MIN)

    # -- beginning -------------------------------------------------------------------------------------------------

    def begin(self, reason: str, image: str = "") -> str:
        """Begin a replacement, or give another image to one that is needed. Return why not, or an empty string."""
        context, serving = self._context, self._domains.serving
        if context.own not in context.agreement.membership.weights:
            return f"server {context.own} is not a member in epoch {context.agreement.epoch}"
        if self._job is not None and not (image and self._need()):
            return f"server {context.own} is replacing its domain already, because {self._job.reason}"
        self._end_attempt()
        self._replayed_slot = None
        first_slot = context.journal.end.slot if serving.has_state or serving.is_held else 0
        self._job = _Job(reason, image or self._domains.disks.image, first_slot, 0, context.now_ms)
        context.report("replacement_began", domain=serving.domain, reason=reason, image=self._job.image)
        return ""

    def _need(self) -> str:
        """Return why the server cannot execute without another domain, or an empty string."""
        context, domains, feed = self._context, self._domains, self._domains.serving
        if not domains.disks.serving:
            return "the server has no state"
        if feed.hello is not None and feed.sent < context.journal.base.sequence:
            return "the log does not reach back to its state"
        if domains.failures >= BOOT_FAILURES_MAX and not feed.deaths:
            return "it does not keep running"
        held_ms = self._skipping.held_ms
        if feed.is_held and held_ms is not None and context.now_ms - held_ms >= context.election_ms:
            slot = context.journal.slot_through(feed.deadly - 1)
            beyond = [server for server, status in context.replica.statuses.items() if status.executed_slot > slot]
            if context.agreement.membership.is_weak_certificate(beyond):
                return f"operation {feed.deadly} stops it, but not the domains of other servers"
        return ""

    def _due_turns(self) -> tuple[int, ...]:
        """Count this server's turns for each trigger. The servers' turns divide each period evenly."""
        context, settings = self._context, self._context.settings
        servers = sorted({*context.agreement.membership.weights, context.own})
        triggers = (
            (context.agreement.wall_us() // 1000, settings.recovery_interval_ms),
            (self._execution.update_count, settings.recovery_updates),
        )
        place, count = servers.index(context.own), len(servers)
        return tuple((value * count // period - place) // count if period else 0 for value, period in triggers)

    def on_heartbeat(self) -> None:
        """Begin, retry or abandon a replacement."""
        context, feed, need = self._context, self._domains.serving, self._need()
        turns, earlier = self._due_turns(), self._turns
        self._turns, agreement, end = turns, context.agreement, context.journal.end
        self._watch_replay()
        if context.own not in agreement.membership.weights:
            self._end_attempt()
            self._job = None
            return
        # After a restart, a domain may be ahead of the log by the slots that were in flight, but not for good.
        window = 2 * agreement.membership.rules.checkpoint_slots
        if feed.sent > end.sequence and context.restart_slot + window < agreement.stable_slot <= end.slot:
            feed.suspicion = "it claims a position that the cell has not reached"
        if self._job is None and need:
            self.begin(need)
        elif self._job is None and feed.suspicion and context.now_ms >= self._dissent_ms:
            self._dissent_ms = context.now_ms + context.settings.dissent_interval_ms
            self.begin(feed.suspicion)
        elif self._job is None and any(now > before for now, before in zip(turns, earlier, strict=True)):
            self.begin("its proactive recovery is due")
        if (job := self._job) is None:
            return
        if self._domains.fresh is None and context.now_ms >= job.attempt_ms:
            self._domains.boot_fresh(job.image)
        if (transfer := self.transfer) is not None:
            transfer.on_heartbeat()
            is_overdue = context.now_ms - job.attempt_ms > OFFER_PATIENCE_FACTOR * context.settings.state_ms
            if not need and transfer.manifest is None and (is_overdue or transfer.is_hopeless):
                job.attempts = ATTEMPTS_MAX
                self._fail("too few servers have offered equal snapshots")

    def _watch_replay(self) -> None:
        """Stop keeping the log for a new serving domain once it has caught up, or has fallen too far behind."""
        if self._replayed_slot is None:
            return
        if self._backlog(self._reached_slot) > BACKLOG_MAX:
            self._last_failure, self._replayed_slot = OUTRUN.format(self._replayed_slot), None
            self._context.report("replacement_failed", reason=self._last_failure)
        elif self._context.backlog(self._reached_slot) <= 0.5:
            self._replayed_slot = None

    # -- the fresh domain ------------------------------------------------------------------------------------------

    def pump(self, *, is_donating: bool, are_all_upgraded: bool = False) -> None:
        """Fill and feed the fresh domain, and let it serve once it has caught up.

        `are_all_upgraded` says whether all servers read the commands of version 2.
        """
        job, old, fresh = self._job, self._domains.serving, self._domains.fresh
        if job is None or fresh is None or fresh.power is Power.STARTING:
            return
        if fresh.hello is None or fresh.power is Power.GONE:
            self._fail("the fresh domain has stopped")
            return
        if self.transfer is None:
            state_format = min(fresh.hello.state_format, (old.hello or fresh.hello).state_format)
            donors: tuple[int, ...] = ()
            if are_all_upgraded and not job.attempts and not fresh.hello.is_snapshot_concurrent:
                donors = choose_donors(self._context, has_state=old.has_state and not (old.is_held or old.suspicion))
            self.transfer = Transfer(
                self._context, fresh, state_format, job.first_slot, trusts_self=not old.suspicion, donors=donors
            )
        if self.transfer.failure or (fresh.is_filled and not fresh.has_state):
            self._fail(self.transfer.failure or OUTRUN.format(self.transfer.slot))
        elif fresh.is_filled:
            self._catch_up(job, self.transfer, is_donating=is_donating)

    def _catch_up(self, job: _Job, transfer: Transfer, *, is_donating: bool) -> None:
        context, old, fresh = self._context, self._domains.serving, self._domains.fresh
        assert fresh is not None
        assert transfer.manifest is not None
        if fresh.sync_wanted is not None:
            context.output.power.append((fresh.domain, PowerAction.SERVE))
        # It never passes the old domain, so that exactly one of the two supplies the result of each operation.
        target = min(old.confirmed, context.journal.end.sequence) if old.has_state else 0
        fresh.answers.clear()
        fresh.pump(target if fresh.durable >= 0 else 0, is_lazy=False)
        is_urgent = self._backlog(transfer.slot) > BACKLOG_MAX / 2
        if fresh.durable >= 0 and (is_urgent or (fresh.sent >= target and not is_donating)):
            self._domains.promote(job.image, transfer.manifest.state_format)
            self._outcomes.forget()
            self._replayed_slot = transfer.slot
            self._job, self.transfer, self._completed = None, None, self._completed + 1
            context.report("domain_replaced", domain=fresh.domain, replaced=old.domain, slot=transfer.slot)

    def _end_attempt(self) -> None:
        self._domains.drop_fresh()
        self.transfer = None

    def _fail(self, reason: str) -> None:
        context, job = self._context, self._job
        assert job is not None
        self._end_attempt()
        job.attempt_ms = context.now_ms + (context.election_ms << min(job.attempts, RETRY_DOUBLINGS_MAX))
        job.attempts, self._last_failure = job.attempts + 1, reason
        if job.attempts < ATTEMPTS_MAX or self._need():
            context.report("replacement_retried", reason=reason, attempt=job.attempts)
        else:
            self._job, self._abandoned = None, self._abandoned + 1
            context.report("replacement_failed", reason=reason)
