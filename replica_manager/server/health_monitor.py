"""Collects the facts from which a server's health is judged: core state, peer reports and stalled requests."""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from agreement.identifiers import MemberId
from agreement.interface import AgreementNode
from replica_manager.core.cell.copies import distinct_copies
from replica_manager.core.cell.transitions.restart import have_last_copies
from replica_manager.core.execution.power import Power
from replica_manager.core.health.judgement import Facts
from replica_manager.core.health.slow_requests import SlowRequestWatch
from replica_manager.core.manager import ManagerCore
from replica_manager.protocol.health import Condition
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import Links
from replica_manager.protocol.roles import Role

LOOK_MS = 250
REPORT_MS = 1_000
STEP_MS_MAX = 2 * LOOK_MS
"""The most that the monitor's clock advances per check, so that a pause of this process does not make peers look
silent.
"""


class _Peer(NamedTuple):
    """A member with an open link."""

    heard_ms: int
    report: Links | None = None


class HealthMonitor:
    """Watches one server. Other parts of the server report what they know through the public attributes."""

    def __init__(self, core: ManagerCore, silence_ms: int, unanswered_ms: int, slow_request_ms: int = 10_000) -> None:
        """A member without a report for `silence_ms` is unreachable. No progress for `unanswered_ms` is a stall."""
        self._core, self._silence_ms, self.unanswered_ms = core, silence_ms, unanswered_ms
        self.slow_request_ms, self._slow = slow_request_ms, SlowRequestWatch()
        self.is_listening = False
        """Whether the public port for clients is open."""
        self.emulation_reason = ""
        self.host_warnings: tuple[str, ...] = ()
        self.clock_conditions: tuple[Condition, ...] = ()
        self._peers: dict[MemberId, _Peer] = {}
        self._clock_ms = 0
        self._looked_ms: int | None = None
        self._reported: Links | None = None
        self._report_at_ms = 0
        self._has_known_leader = False
        self._awaited: tuple[int, ...] | None = None
        self._awaited_since_ms = 0

    def on_up(self, member: MemberId) -> None:
        """Note a new link."""
        self._peers[member] = _Peer(self._clock_ms)

    def on_down(self, member: MemberId) -> None:
        """Note that a link has closed."""
        self._peers.pop(member, None)

    def on_links(self, member: MemberId, report: Links) -> None:
        """Store a member's report of the members that it can reach."""
        self._peers[member] = _Peer(self._clock_ms, report)

    def on_timer(self, now_ms: int, node: AgreementNode, post: Callable[[MemberId, Links], None]) -> None:
        """Check for stalled requests, and `post` this server's report to its peers if it has changed or is due."""
        if self._looked_ms is None or now_ms - self._looked_ms >= LOOK_MS:
            self._clock_ms += 0 if self._looked_ms is None else min(STEP_MS_MAX, now_ms - self._looked_ms)
            self._looked_ms = now_ms
            self._has_known_leader |= node.leader is not None
            self._slow.look(self._core.running(), self._clock_ms)
            awaited = self._core.awaited_by_clients()
            if awaited != self._awaited:
                self._awaited, self._awaited_since_ms = awaited, self._clock_ms
        is_serving = self._core.member_state is MemberState.SERVING
        report = Links(node.identity.incarnation if is_serving else 0, sorted(self._heard()), self._is_booting())
        if report != self._reported or now_ms >= self._report_at_ms:
            self._reported, self._report_at_ms = report, now_ms + REPORT_MS
            for member in self._peers:
                post(member, report)

    def is_busy_for(self, duration_ms: int) -> bool:
        """Return whether the active domain has worked for this long without an answer."""
        return self._slow.condition(self._core.running(), duration_ms) is not None

    def is_running(self, client: ClientId, *, is_cut_off: bool) -> bool:
        """Return whether a client's request is merely slow, so that no other server would answer it sooner."""
        return not is_cut_off and self._core.member_state is MemberState.SERVING and self._core.is_running(client)

    def _is_booting(self) -> bool:
        feeds = self._core.feeds.values()
        return any(feed.power is Power.STARTING and feed.role is not Role.STARTING for feed in feeds)

    def _heard(self) -> frozenset[MemberId]:
        """Return the linked members that have reported recently."""
        limit_ms = self._clock_ms - self._silence_ms
        return frozenset(member for member, peer in self._peers.items() if peer.heard_ms > limit_ms)

    def facts(
        self,
        node: AgreementNode,
        *,
        has_left: bool = False,
        is_paused: bool = False,
        has_unapplied_update: bool = False,
        maintenance: frozenset[MemberId] = frozenset(),
        is_stopping: bool = False,
    ) -> Facts:
        """Return the current facts, as the input of `judge`."""
        core, cell = self._core, self._core.cell
        own, heard = MemberId.server(core.settings.server), self._heard()
        reports = {
            member: peer.report for member, peer in self._peers.items() if member in heard and peer.report is not None
        }
        named = node.configuration.latest_incarnation
        booting = {member.number for member, report in reports.items() if report.is_booting}
        # A clean domain holds the state, is not suspected, and is on a server that is not booting.
        clean = [record for record in distinct_copies(cell) if not record.suspicion and record.server not in booting]
        has_passive = cell.mode.has_passive_replicas and not core.keeps_server
        relied_on = Role.PASSIVE if has_passive else Role.ACTIVE
        status = core.status()
        oldest = core.request(status.stable + 1)
        held = core.held_by_restart() or next((request for request in core.unanswered() if request.is_held), None)
        is_unchanged = self._awaited is not None and self._awaited == core.awaited_by_clients()
        silent = tuple(server for server in cell.live_servers if MemberId.server(server) not in {own, *heard})
        return Facts(
            own=own,
            mode=cell.mode,
            member_state=core.member_state,
            is_starting=self._is_booting() or not self.is_listening or not (self._has_known_leader or node.leader),
            has_left=has_left,
            servers=cell.live_servers,
            witness_count=core.settings.witness_count,
            hears={own: heard} | {member: frozenset(report.heard) for member, report in reports.items()},
            unable=frozenset(member for member, report in reports.items() if report.incarnation != named(member)),
            leader=node.leader,
            is_cut_off=node.is_cut_off,
            threshold=cell.threshold,
            active_count=len(cell.domains_in(Role.ACTIVE)),
            clean_domains=Counter(record.server for record in clean),
            lacking=tuple(
                sorted(set(cell.live_servers) - {record.server for record in clean if record.role is relied_on})
            ),
            without_server=() if is_paused else tuple(core.without_server()),  # A pause admits no run.
            awaited_servers=silent if core.settings.witness_count and have_last_copies(cell, silent) else (),
            is_reboot_pending=bool(cell.revival.wanted_at) or status.is_paused,
            has_unapplied_update=has_unapplied_update,
            held_request=0 if held is None else held.sequence,
            undecided_request=oldest.sequence if oldest is not None and oldest.is_contested else 0,
            is_stalled=is_unchanged and self._clock_ms - self._awaited_since_ms >= self.unanswered_ms,
            is_restarting_server=core.is_restarting_server,
            slow_request=self._slow.condition(core.running(), min(self.slow_request_ms, self.unanswered_ms)),
            is_intake_full=status.is_intake_full,
            is_intake_paused=is_paused,
            maintenance=maintenance,
            is_stopping=is_stopping,
            version=cell.version,
            version_max=core.settings.newest_version,
            emulation_reason=self.emulation_reason,
            host_warnings=self.host_warnings,
            clock_conditions=self.clock_conditions,
        )
