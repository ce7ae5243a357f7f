"""Handles what the wrappers and the hypervisor report about this server's domains."""

from collections.abc import Sequence

from exec_wrapper.protocol.wire import READS_TOKEN, FromWrapper, Ping, ReadDone, WrapperHello
from replica_manager.core.cell.entries import PointClosed, Stopped
from replica_manager.core.cell.transitions.restart import end_entry
from replica_manager.core.components import Components
from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.power import Power, PowerAction
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.reasons import (
    BUFFER_EXCEEDED,
    CURSOR_BEYOND_LOG,
    DISK_BEHIND_LOG,
    STATE_FORMAT_TOO_OLD,
    WRAPPER_FAILED,
)
from replica_manager.protocol.roles import Role

_ONLY_READS = {ReadDone}


class DomainHandler:
    """Links, frames, power changes and failures of local domains. `ManagerCore` documents the inputs."""

    def __init__(self, core: Components) -> None:
        self._core = core

    def on_linked(self, domain: DomainId, hello: WrapperHello, now_ms: int) -> None:
        """Check the cursor and the state format in a wrapper's Hello, and start feeding the domain."""
        core = self._core
        feed = core.feeds[domain]
        if feed.power is Power.GONE:
            return  # the domain's exit was noticed before its Hello
        if feed.is_stopped:
            self._on_booted(feed, hello, now_ms)
            return
        try:
            # A server that is still replaying its log does not know yet where the log ends.
            delivered = None if core.membership.is_coming_back else core.cell.sequence
            feed.is_blocking = not hello.is_snapshot_concurrent
            core.rest.is_blocking |= not hello.is_snapshot_concurrent
            feed.on_linked(hello.cursor, delivered)
        except FeedMisuse as misuse:
            self.on_misuse(domain, str(misuse), now_ms)
            return
        if core.membership.member_state is MemberState.RESTARTING and hello.cursor <= core.restart.compacted_change:
            self.on_gone(domain, DISK_BEHIND_LOG, now_ms, is_final=True)
            return
        feed.state_format = hello.state_format
        if 0 < hello.state_format < core.cell.roll_outs.state_format:
            # This is not misbehaviour: the domain began to boot while its image was still the right one.
            reason = STATE_FORMAT_TOO_OLD.format(number=hello.state_format, limit=core.cell.roll_outs.state_format)
            self.on_gone(domain, reason, now_ms, is_final=True)
            return
        self._ask_for_reads(feed)
        core.emit("domain_ready", domain=domain, image=hello.image, service=hello.service, cursor=hello.cursor)
        if core.membership.member_state is MemberState.RESTARTING:
            core.restart.on_linked(domain, hello.cursor, core.output)
        core.clean_disks.on_linked(domain)
        core.repair.on_linked(domain, now_ms, core.output)
        core.resumption.on_linked(domain, hello.cursor, now_ms, core.output)
        core.needs_pump = True

    def _on_booted(self, feed: Feed, hello: WrapperHello, now_ms: int) -> None:
        """Check the Hello of a stopped passive replica. It is fed again once `RESUME` is done."""
        try:
            feed.on_booted(hello.cursor, now_ms)
        except FeedMisuse as misuse:
            self.on_misuse(feed.domain, str(misuse), now_ms)
            return
        self._core.watch.on_starting(feed.domain, False)
        self._ask_for_reads(feed)

    def _ask_for_reads(self, feed: Feed) -> None:
        feed.owes_readable = self._core.settings.asks_for_reads
        if feed.owes_readable:
            self._core.output.frames.append((feed.domain, Ping(READS_TOKEN)))

    def on_frames(self, domain: DomainId, frames: Sequence[FromWrapper], now_ms: int) -> None:
        """Process a domain's frames, and stop the domain if one of them violates the wrapper protocol."""
        core = self._core
        feed = core.feeds[domain]
        if feed.power is Power.GONE:
            return  # the frames were in flight when the domain's exit was noticed
        misuse = core.answers.take(domain, frames, core.output)
        is_request_next = not feed.reading and feed.cursor <= core.cell.sequence
        if misuse is None and not is_request_next and {*map(type, frames)} == _ONLY_READS:
            core.has_new_reads = True  # the domain can take more reads, and nothing else has changed
            return
        if points := core.answers.take_completed_points():
            self.close_points(points)
        if misuse is not None:
            self.on_misuse(domain, misuse, now_ms)
        core.needs_pump = True

    def on_misuse(self, domain: DomainId, reason: str, now_ms: int) -> None:
        """Stop a domain that violated the protocol. It stays revivable only if it merely reported its own failure."""
        self._core.emit("domain_misbehaved", domain=domain, reason=reason)
        self.on_gone(domain, reason, now_ms, is_final=not reason.startswith(WRAPPER_FAILED))

    def on_gone(self, domain: DomainId, reason: str, now_ms: int, *, is_final: bool = False) -> None:
        """Stop feeding a domain, and report to the cell that it is gone and which requests it was executing."""
        core = self._core
        feed = core.feeds.get(domain)
        if feed is None or feed.power is Power.GONE:
            return
        executing = feed.executing[0] if feed.executing else 0
        if feed.detached:  # A read may be the cause, so no request is blamed (R6).
            executing = 0
            core.read_execution.pause_after_crash(now_ms)
        # A wrapper that reports a failure sends its earlier answers first, so the oldest open request caused it. A
        # killed wrapper may lose answers, so any outstanding request may have been the cause.
        through = feed.executing[-1] if executing and not reason.startswith(WRAPPER_FAILED) else executing
        feed.on_gone()
        core.read_execution.withdraw(feed, has_crashed=True)
        core.emit("domain_gone", domain=domain, reason=reason, executing=executing)
        is_known = domain in core.cell.domains
        if core.membership.member_state is MemberState.RESTARTING:
            core.restart.on_lost(domain, reason, now_ms, is_final=is_final)
        elif is_known or core.repair.has_announced(domain):
            final = Stopped(domain, reason, core.cell.sequence, executing)
            core.propose(final if is_final else end_entry(core.cell, domain, reason, executing, through))
        if not is_known:
            # The domain is not in the cell state yet, so no role change will destroy it.
            core.output.power.append((domain, PowerAction.DESTROY))
        core.clean_disks.on_gone(domain, reason)
        core.repair.on_gone(domain, reason, now_ms, core.output)

    def on_power_done(self, domain: DomainId, action: PowerAction) -> None:
        """Record that the hypervisor has completed an action."""
        core = self._core
        feed = core.feeds.get(domain)
        if feed is None:
            return
        if action is PowerAction.DESTROY:
            core.deletion.on_destroyed(core.feeds.pop(domain))
            core.answers.forget(domain)
        elif feed.power is not Power.GONE and action in (PowerAction.SUSPEND, PowerAction.RESUME):
            feed.power = Power.SUSPENDED if action is PowerAction.SUSPEND else Power.RUNNING
            if action is PowerAction.RESUME and (feed.is_alert or feed.role is Role.ACTIVE):
                core.emit("sleeper_awake", domain=domain)
        core.needs_pump = True

    def close_points(self, points: Sequence[int]) -> None:
        """Propose to close each of these checkpoints, for which no donor's digest is outstanding."""
        core = self._core
        for point in points:
            # Other servers may have closed the checkpoint already, while a digest was lost on its way to this one.
            if point == core.cell.open_point:
                digests = sorted((core.board.digests(point) or {}).items())
                core.propose(PointClosed(point, [(str(domain), digest) for domain, digest in digests]))

    def retire_unfeedable(self, now_ms: int) -> None:
        """After a cell restart, retire the domains whose cursor is outside the log that this server holds."""
        core = self._core
        for feed in list(core.feeds.values()):
            if core.restart.is_beyond_the_log(feed) and feed.power is not Power.GONE:
                self.on_misuse(feed.domain, CURSOR_BEYOND_LOG.format(cursor=feed.cursor), now_ms)
        for domain in core.restart.lacking():
            self.on_gone(domain, DISK_BEHIND_LOG, now_ms, is_final=True)

    def maybe_retire_lagging(self, now_ms: int) -> None:
        """Retire a domain for which more updates or requests are buffered than the limits allow."""
        core = self._core
        core.retention.maybe_spool(core.settings.spool, core.emit)
        domain = core.retention.lagging_replica(core.settings.buffer_entries_max, core.settings.buffer_bytes_max)
        # A restart of a best-effort cell refills the buffer from the log. Domains that are still catching up with it
        # may hold the only copies of the state, so they are spared.
        if domain is not None and (core.settling is None or core.feeds[domain].confirmed >= core.cell.restarted_at):
            held = core.retention.held
            core.emit("limit_reached", limit="buffer", detail=f"{held.entries} {held.kind} are waiting for {domain}")
            self.on_gone(domain, BUFFER_EXCEEDED.format(kind=held.kind, count=held.entries), now_ms)
