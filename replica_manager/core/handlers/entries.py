"""Applies agreed entries to the cell state, and passes their effects to the local components."""

from typing import assert_never

from agreement.changes import Change, Entry
from replica_manager.core.cell.effects import (
    CellRestarted,
    ClientIssued,
    ConsentWanted,
    DomainFilled,
    DomainSuspected,
    Effect,
    ImageProved,
    ImageSettled,
    MembershipChanged,
    ProgressMade,
    RaiseIgnored,
    RecoveryBegan,
    RecoveryEnded,
    RecoveryRefused,
    RepairRefused,
    RequestAccepted,
    RequestDecided,
    RequestHeld,
    RequestKilled,
    RequestRefused,
    RequestRepeated,
    RequestResolved,
    RestartWanted,
    RoleChanged,
    RollOutBegan,
    RollOutEnded,
    RollOutHalted,
    RollOutRefused,
    RoundOpened,
    ServiceTimeReleased,
    StateCompared,
    StateEnded,
    StateFormatRaised,
    StateRefused,
    StateWanted,
    VersionRaisedTo,
)
from replica_manager.core.cell.entries import FRAGMENT_TAG, TAG_BYTE, RecoveryAborted, command_name, is_offer
from replica_manager.core.cell.entries.images import ReplyDisputed
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import RECOVERY, StatePoint
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.components import Components
from replica_manager.core.execution.power import Power, PowerAction
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.core.handlers.domains import DomainHandler
from replica_manager.core.named_events import ReplayedEvent
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.reasons import DONOR_ACTIVATED
from replica_manager.protocol.roles import Role

_DISTURBANCES = (
    RoleChanged,
    MembershipChanged,
    RoundOpened,
    RequestHeld,
    RequestResolved,
    RestartWanted,
    CellRestarted,
)
"""The effects after which earlier votes on an unordered read may be worthless, or its position may never be stable."""


class EntryHandler:
    """The local consequences of the agreed log. `ManagerCore` documents the inputs."""

    def __init__(self, core: Components, domains: DomainHandler) -> None:
        self._core = core
        self._domains = domains

    def deliver(self, sequence: int, agreed: Entry | Change, now_ms: int) -> None:
        """Apply the next entry. An accepted request goes to the request log; other effects go to `_on_effect`."""
        core = self._core
        effects = apply(core.cell, sequence, agreed)
        # No `match` on this path: class patterns are several times slower than `isinstance`.
        if isinstance(agreed, Entry) and agreed.payload[TAG_BYTE] == FRAGMENT_TAG:
            core.fragmenter.on_delivered(agreed.server, agreed.payload, is_complete=core.cell.assembled is not None)
            core.fragmenter.retry()
            agreed = core.cell.assembled or agreed
        record = None
        if len(effects) == 1 and isinstance(effects[0], RequestAccepted):
            record = RequestRecord(sequence, *effects[0])
            core.requests.append(sequence, record)
        else:
            core.requests.append(sequence, command_name(agreed))
            if isinstance(agreed, Entry):
                core.membership.on_ordered(agreed.payload)
            events = core.output.events
            first, is_replayed = len(events), core.membership.was_reported(sequence)
            for effect in effects:
                self._on_effect(sequence, effect, agreed, now_ms)
                if isinstance(effect, _DISTURBANCES):
                    core.reads.order_all(spares_detached=isinstance(effect, RoleChanged | RoundOpened))
            if is_replayed:
                events[first:] = [ReplayedEvent(*event) for event in events[first:]]
        if core.read_execution.early:
            core.read_execution.on_delivered()
        core.needs_pump = True
        core.gate.retry(core.output)
        core.voter.on_delivered(sequence)
        core.retention.on_delivered(sequence, is_request=record is not None)

    def _on_effect(self, sequence: int, effect: Effect, agreed: Entry | Change, now_ms: int) -> None:
        core = self._core
        output = core.output
        match effect:
            case RequestAccepted():
                raise AssertionError("an accepted request is the only effect of its entry")
            case RequestDecided(decision=decision):
                assert core.settling is not None, "only a cell with best-effort determinism orders decisions"
                core.settling.on_decided(decision)
            case ReplyDisputed():
                if not core.membership.is_coming_back:
                    core.ties.on_disputed(effect, output)
            case ClientIssued(client=client, token=token):
                assert isinstance(agreed, Entry)
                if agreed.server == core.settings.server:
                    core.admission.on_issued(output, client, token)
            case RequestRepeated() | RequestRefused():
                assert isinstance(agreed, Entry)
                # Another server's entry must not answer a local client: it may have the same request number with a
                # different payload.
                if agreed.server == core.settings.server:
                    self._on_not_executed(effect)
            case RoleChanged():
                self._on_role_changed(effect, now_ms)
                if effect.role is Role.ACTIVE and isinstance(agreed, Entry) and is_offer(agreed.payload):
                    self._cancel_blocking_snapshot(effect.domain)
            case MembershipChanged():
                self._on_membership_changed(effect)
            case VersionRaisedTo(version=version):
                core.require_known_version("the agreed log", version)
                core.emit("version_raised", version=version, sequence=sequence)
            case RaiseIgnored(seen=seen):
                assert isinstance(agreed, Entry)
                core.upgrade.on_ignored(agreed.server, seen)
            case ServiceTimeReleased(set_back_us=set_back_us):
                core.emit("service_time_released", set_back_s=round(set_back_us / 1e6, 3), sequence=sequence)
            case ProgressMade():
                core.retention.on_progress(effect)
            case DomainSuspected(domain=domain, reason=reason):
                core.emit("domain_suspected", domain=domain, reason=reason, sequence=core.cell.sequence)
                self._domains.close_points(core.board.excuse(domain))  # the domain may never send its snapshot
                core.repair.on_suspected(domain, output)
                core.clean_disks.on_suspected(domain, reason)
                for export in core.exports:
                    export.on_suspected(domain, output)
            case RoundOpened():
                core.emit("round_opened", round=effect.round_number, count=effect.activations, sequence=effect.sequence)
                core.faults.on_round_opened(effect, now_ms, output)
            case RequestKilled():
                core.resolver.on_killed(effect)
            case RequestHeld():
                core.resolver.on_held(effect, output)
            case ConsentWanted(token=token, is_automatic=is_automatic):
                # A restarted server no longer knows which replies were stable and were sent to clients, so it must
                # not answer. The cell stops waiting for its consent when the cell restarts or this server is evicted.
                if not core.membership.is_coming_back:
                    core.resolver.on_consent_wanted(effect.sequence, token, output, is_automatic=is_automatic)
            case RequestResolved():
                core.resolver.on_resolved(effect, output)
                core.auto_resolver.on_resolved(effect, output)
                core.clean_disks.on_resolved(effect)
            case StateWanted(point=point):
                self._on_state_wanted(point, now_ms)
            case StateCompared():
                core.answers.cancel_state(effect.point, output)
                core.scrub.on_compared(effect, now_ms)
                if not effect.is_scrub:
                    output.points.append(effect)
            case StateRefused():
                for export in core.exports:
                    export.on_refused(effect.token, effect.open_point, output)
                output.points.append(effect)
            case StateEnded():
                core.answers.cancel_state(effect.point, output)
                core.repair.on_point_ended(effect.point, output)
                output.points_ended.append(effect.point)
            case RepairRefused(domains=domains):
                core.repair.on_refused(domains)
            case DomainFilled(domain=domain):
                core.repair.on_filled(domain, output)
            case RecoveryBegan():
                core.recovery.on_began(effect, output)
                if not core.membership.was_reported(sequence):
                    core.clean_disks.on_recovery_began(effect)
            case RecoveryRefused(token=token):
                core.emit("recovery_refused", token=token)
                core.recovery.on_refused(token)
            case RecoveryEnded():
                core.recovery.on_ended(effect, now_ms, output)
                core.scrub.on_recovered(effect)
                core.clean_disks.on_recovery_ended(effect)
                if not effect.image and not core.membership.is_coming_back:
                    core.recovery.backdate(0)
            case ImageSettled() | RollOutBegan() | RollOutRefused() | ImageProved() | RollOutHalted():
                core.roll_out.on_effect(effect, output)
            case RollOutEnded() | StateFormatRaised():
                core.roll_out.on_effect(effect, output)
            case RestartWanted():
                core.emit("restart_began")
                core.restart.on_begun()
            case CellRestarted():
                self._on_cell_restarted(effect, now_ms)
            case _:
                assert_never(effect)

    def _on_not_executed(self, effect: RequestRepeated | RequestRefused) -> None:
        core = self._core
        if isinstance(effect, RequestRepeated):
            peers = (server for server in core.cell.live_servers if server != core.settings.server)
            others = any(core.admission.may_have_reply(server, effect.first_sequence) for server in peers)
            first = core.requests.get(effect.first_sequence)
            core.admission.on_repeated(core.output, effect, first, has_others=others)
        else:
            core.admission.on_decided(core.output, effect.client, effect.number, effect.outcome)

    def _on_membership_changed(self, effect: MembershipChanged) -> None:
        core = self._core
        core.emit("membership_changed", **effect._asdict(), sequence=core.cell.sequence)
        core.output.departures.clear()  # these evictions were planned for the previous membership
        if effect.left_server is not None:
            core.resolver.on_server_left()
        elif core.backlog.is_enabled:
            self._flush_disks()
            core.repair.on_server_joined()
        if effect.left_server is None:
            core.retention.on_joined(core.settings.server)
        core.admission.on_membership_changed()
        was_joining = core.need.is_joining
        core.membership.on_membership_changed(core.output)
        if was_joining and not core.need.is_joining:
            replicas = [feed for feed in core.feeds.values() if feed.role in (Role.ACTIVE, Role.PASSIVE)]
            core.clean_disks.on_joined(has_resumed=any(feed.has_former_disk for feed in replicas))
        core.membership.maybe_leave(core.output)
        core.catch_up.forget_peers_except((*effect.live_servers, *core.membership.learners))
        core.values.on_roles_changed()
        core.voter.recount()
        core.retention.drop()  # nothing is retained for a server that has left

    def _flush_disks(self) -> None:
        """Bring the local disks up to a join or a restart, because some server's backlog starts only here (L15)."""
        core = self._core
        if core.backlog.is_enabled:
            for feed in core.feeds.values():
                feed.flush_through(core.cell.sequence)

    def _on_role_changed(self, effect: RoleChanged, now_ms: int) -> None:
        core = self._core
        data = {"role": effect.role.value, "reason": effect.reason, "sequence": core.cell.sequence}
        core.emit("role_changed", domain=effect.domain, **data)
        feed = core.feeds.get(effect.domain)
        if effect.role is Role.ACTIVE:
            core.faults.on_activated(now_ms)
        if feed is not None:
            feed.take_role(effect.role, core.cell.sequence)
        if effect.role is Role.STARTING and core.resumption.on_starting(effect.domain, effect.reason, now_ms):
            core.admission.replies_from = core.cell.sequence
        if effect.role is Role.RETIRED:
            record = core.cell.domains[effect.domain]
            core.faults.clock.on_retired(effect.domain, is_at_fault=bool(record.suspicion) or not record.is_counted)
            self._domains.close_points(core.board.excuse(effect.domain))
            core.clean_disks.on_retired(effect.domain, effect.reason)
            if feed is not None:
                feed.on_gone()
                core.output.power.append((effect.domain, PowerAction.DESTROY))
        if feed is not None and effect.role is not Role.ACTIVE:
            core.read_execution.withdraw(feed)
        core.repair.on_role_changed(effect.domain, effect.role, core.output)
        for export in core.exports:
            export.on_role_changed(effect.domain, effect.role, core.output)
        core.values.on_roles_changed()
        core.voter.recount()
        core.membership.maybe_leave(core.output)

    def _cancel_blocking_snapshot(self, domain: DomainId) -> None:
        """Cancel the snapshot of a newly activated domain whose service cannot execute requests while it sends one.

        The domain was activated to end a stall, and that has priority over the snapshot.

        Source: docs/internals/rules.md, L6: fault handling goes before a snapshot.
        """
        core = self._core
        feed, point = core.feeds.get(domain), core.cell.state_point
        if point is not None and core.rest.is_blocking:
            # The domain's own server cancels the snapshot at this same entry, so no other must go on waiting for it.
            core.repair.on_cancelled(domain)
            for export in core.exports:
                export.on_cancelled(domain)
            if feed is None:
                self._domains.close_points(core.board.excuse(domain))
        if feed is None or not feed.is_blocking or point is None or not feed.owes_state(point.point):
            return
        core.answers.cancel_state_of(feed, point.point, core.output)
        core.emit("state_cancelled", domain=domain, point=point.point)
        self._domains.close_points(core.board.excuse(domain))
        if point.kind == RECOVERY:
            core.propose(RecoveryAborted(point.token, DONOR_ACTIVATED.format(domain=domain)))

    def _on_state_wanted(self, point: StatePoint, now_ms: int) -> None:
        core = self._core
        if not point.is_read:
            core.board.open(point.point, frozenset(point.donors))
        data: dict[str, object] = {"token": point.token, "donors": list(point.donors)}
        data |= {"domains": list(point.domains), "state_format": point.state_format}
        if core.membership.member_state is MemberState.LEARNING and core.buffer.prefix < point.point:
            core.admission.replies_from = point.point
        core.emit(f"{point.kind}_ordered", point=point.point, **data)
        core.rest.begin(point, core.cell.threshold, now_ms)
        for domain in point.donors:
            feed = core.feeds.get(domain)
            if feed is not None and feed.power is not Power.GONE:
                feed.request_state(point.point, point.state_format)
        core.repair.on_state_wanted(point, now_ms)
        for export in core.exports:
            export.on_state_wanted(point)

    def _on_cell_restarted(self, effect: CellRestarted, now_ms: int) -> None:
        core = self._core
        if core.settling is not None:
            core.settling.on_restarted()
        if core.membership.on_cell_restarted(effect, core.output):
            core.reboot.has_helped = False
            self._domains.retire_unfeedable(now_ms)
            self._flush_disks()
            core.voter.advance_prefix()
            core.voter.recount()
            core.membership.maybe_leave(core.output)

    def install_snapshot(self, sequence: int, state: CellState) -> None:
        """Replace the cell state with a peer's, and continue after `sequence`."""
        core = self._core
        core.require_known_version("the cell state of a peer", state.version)
        assert core.membership.member_state is MemberState.LEARNING, (
            "a serving server's domains would miss skipped entries"
        )
        assert state.sequence == sequence, f"the snapshot for position {sequence} is at position {state.sequence}"
        core.cell.load(state)  # unconditionally: every entry delivered from now on follows this state
        core.cell.partials.use_buffers(core.transfer.new_buffer)
        core.requests.restart_at(sequence + 1)
        core.buffer.restart_at(sequence)
        core.voter.restart_after(sequence)
        core.repair.on_skipped(core.output)
        core.values.on_roles_changed()
