"""Acts on the results of voting: answers clients, and reports the votes that reveal a fault."""

from replica_manager.core.components import Components
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.core.voting.voter import Contradiction, Verdict
from replica_manager.protocol.identifiers import DomainId

FINDINGS_KEPT = 10_000
"""How many contradictions and undecided votes an operator can query. Older ones are only in the event log."""


class VoteHandler:
    """The voter's callbacks; see `VoteListener`."""

    def __init__(self, core: Components) -> None:
        self._core = core

    def on_complete(self, record: RequestRecord) -> None:
        """Answer the client of a stable request, and send the value to servers that lack it."""
        core = self._core
        assert record.stable_digest is not None
        for feed in core.feeds.values():
            if feed.answers.byte_count:
                feed.answers.settle(record.sequence)
        core.reboot.has_helped = True
        core.needs_look |= record.deadly_at > 0  # the next request may also be waiting for a surviving domain
        if record.stalled_ms is not None:
            core.emit("stall_ended", sequence=record.sequence, ms=core.now_ms - record.stalled_ms)
        if core.reads.disputes:
            core.reads.on_stable(record, core.output)
        if record.is_skipped:
            core.admission.on_skipped(core.output, record)
            return
        reply, update = record.values[record.stable_digest]
        if update:
            core.recovery.on_update()
        if record.failure is not None:
            core.admission.on_failed(core.output, record, record.failure)
            return
        core.admission.on_stable(core.output, record, reply)
        if core.settling is None or not update:  # a settled write reaches every server through the log
            core.values.push(record, core.output)

    def on_finding(self, finding: Contradiction | Verdict) -> None:
        """Log a finding once, and pass a contradiction on to fault handling."""
        core = self._core
        subject = finding.domain if isinstance(finding, Contradiction) else finding.kind
        key = (subject, finding.sequence)
        # If votes diverge again after a round, the next round must start at once, even though the finding is not new.
        core.needs_look |= isinstance(finding, Verdict)
        if key in core.findings:
            return
        if isinstance(finding, Contradiction):
            core.faults.on_contradiction(finding, core.output)
        elif finding.kind == "short":
            return
        core.findings[key] = finding
        if len(core.findings) > FINDINGS_KEPT:
            del core.findings[next(iter(core.findings))]
        name = "vote_contradicts" if isinstance(finding, Contradiction) else f"vote_{finding.kind}"
        core.emit(name, **{k: v for k, v in finding._asdict().items() if k != "kind"})

    def on_lag(self, domain: DomainId, lag_ms: int) -> None:
        """Report the lag of a vote to the stall clock, without the time that a blocking snapshot took."""
        core = self._core
        if core.rest.is_blocking:  # checked here to save a call for every request
            lag_ms = core.rest.lag_of(lag_ms, core.now_ms)
        core.faults.clock.note_lag(domain, lag_ms, core.now_ms)
