"""What one server believes about itself and its cell, for `status`, `/healthz`, `/metrics` and alarms.

Its view of the others rests on their heartbeats, which are only claims. The operator's commands compare the reports.
"""

from collections import deque
from collections.abc import Iterator

from agreement.identifiers import MemberId
from agreement.pbft.membership import Role, client_name_of, digest_of
from replica_manager.byzantine import reports
from replica_manager.byzantine.configured import mode_name
from replica_manager.byzantine.output import CoreStatus, DomainStatus
from replica_manager.core.health.slow_requests import SlowRequestWatch
from replica_manager.protocol.control_results import TEXT_LENGTH_MAX
from replica_manager.protocol.health import SERVES, UNAPPLIED_UPDATE, Condition, Effect, Health, Kind
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.maintenance import in_maintenance
from replica_manager.protocol.status import NO_STATUS, Domain, Members, Repair, Status
from replica_manager.server.byzantine.shell import ByzantineServer
from replica_manager.server.clock_monitor import ClockMonitor
from replica_manager.server.control.backup_mark import BackupMark
from replica_manager.server.control.member_status import health_report, member_report, member_status
from replica_manager.server.control.state_watch import BELOW_LOOKS, StateWatch
from replica_manager.server.domains.outbox_watch import BUSY_MS
from replica_manager.server.storage.standby_source import StandbySource
from replica_manager.server.storage.update_archive import UpdateArchive
from replica_manager.system.clock import SystemClock

LOOK_S = 1.0
LOOKS_KEPT = 5
"""A peer may lag, and requests may wait, for this many calls of `StatusSource.look` before that is a problem."""
SILENCE_MS = 4000


class StatusSource:
    """Builds the status of one server."""

    def __init__(
        self, server: ByzantineServer, archive: UpdateArchive | None, standby: StandbySource | None = None
    ) -> None:
        self._server, self._core = server, server.core
        self._own = MemberId.server(server.id)
        self._watch = StateWatch(server.events.record)
        self._positions: deque[tuple[int, int]] = deque([(0, 0)], LOOKS_KEPT)
        """The epoch and the stable slot at each recent look."""
        self._awaited: deque[int | None] = deque(maxlen=LOOKS_KEPT)
        """At each recent look, the executed slot if requests were waiting."""
        self._followed: deque[list[int]] = deque(maxlen=BELOW_LOOKS - 1)
        """The servers that kept up, at each of the looks that are too recent to have raised an alarm."""
        self._absent: deque[tuple[int, ...]] = deque([()], LOOKS_KEPT)
        """At each recent look, the peers that took no part in selective execution."""
        self._serving_looks = self._look_count = 0
        self._slow = SlowRequestWatch()
        self.clock = ClockMonitor(server.config, self._own, SystemClock().wall_us, server.record)
        self.backups = BackupMark(server.config, server.id, archive, standby)

    def look(self) -> None:
        """Note the progress, and log changes of health. Call this every `LOOK_S`."""
        status = self._core.status()
        is_waiting = status.has_pending or status.executed_slot < status.delivered_slot
        self._positions.append((status.epoch, status.stable_slot))
        self._awaited.append(status.executed_slot if is_waiting else None)
        self._look_count += 1
        self._absent.append(() if status.selection is None else status.selection.absent)
        self._slow.look(self._core.running(), round(self._look_count * LOOK_S * 1000))
        self.clock.look(status.time_us)
        self._followed.append(self._following(status))
        self._server.following = set().union(*self._followed)
        self._server.maintenance.look(lambda: self._is_back(status))
        service = self._server.service_watch
        is_refusing = service.is_refusing(_active_domains(status))
        self._core.note_loss(is_reported=bool(service.losses.counted) and not is_refusing)
        self._watch.note(self)

    def _is_back(self, status: CoreStatus) -> bool:
        """Return whether this server's maintenance is over. It briefly awaits all links, to hear who stops next."""
        is_serving = self.state in SERVES and status.executed_slot >= status.stable_slot
        self._serving_looks = self._serving_looks + 1 if is_serving else 0
        has_all = len(self._followed[-1]) == len(self._core.membership.weights)
        return self._serving_looks >= (1 if has_all else LOOKS_KEPT)

    @property
    def state(self) -> str:
        """See `Watched`."""
        return self.health.state

    @property
    def health(self) -> Health:
        """The server's own judgement."""
        status = self._core.status()
        health = self._judge(status).with_warnings(self._warnings(status))
        with_state = [domain.domain for domain in status.domains if status.has_state and domain.role != "starting"]
        health = self._server.service_watch.judge(
            health, with_state, status.executed_sequence, self._server.split_count, _active_domains(status)
        )
        if not self._server.domains.has_unapplied_update(with_state):
            return health
        state = "degraded" if health.state == "serving" else health.state
        return Health(state, health.faults_tolerated_now, (*health.conditions, UNAPPLIED_UPDATE))

    def _warnings(self, status: CoreStatus) -> Iterator[Condition]:
        yield from (Condition(Effect.WARNING, Kind.CLOCK_SKEW, text) for text in status.wrong_clocks.values())
        yield from self.clock.conditions
        if status.selection is not None:
            absent = set(self._following(status)).intersection(status.selection.absent, *self._absent)
            yield from selection_warnings(absent, is_unsupported=status.selection.is_unsupported)
        if status.early is not None:
            awaits_standby = self._core.membership.pairing.awaits is not None
            yield from early_warnings(is_unsupported=status.early.is_unsupported, awaits_standby=awaits_standby)
        if self._server.pause.is_paused:  # it still works as a member; `admin.cell_view` judges what clients see
            is_retired = self._server.pause.is_retired
            text = "the standby has taken over" if is_retired else "requests wait for `spare service upgrade`"
            yield Condition(Effect.WARNING, Kind.INTAKE_PAUSED, text)
        has_ended = self._server.pause.is_retired or self._core.membership.pairing.role is Role.ENDED
        active, is_busy = _active_domains(status), self._slow.condition(self._core.running(), BUSY_MS) is not None
        yield from self._server.service_watch.outbox_warnings(active, is_retired=has_ended, is_busy=is_busy)
        yield from self._server.service_watch.store_warnings(_active_domains(status))

    def _judge(self, status: CoreStatus) -> Health:
        """Return the health of this server as a member. The first problem that keeps it from serving decides."""
        membership, following = self._core.membership, self._following(status)
        is_booted = any(row.role != "starting" and row.power not in ("starting", "gone") for row in status.domains)
        if self._server.id not in membership.weights:
            return Health("learning", 0, (self._lack(Kind.LEFT_CELL, "is no member; see `spare cell reconfigure`"),))
        if self._needs_key():
            text = f"must not vote; run `spare keys refresh {self._own}`"
            return Health("learning", 0, (self._lack(Kind.LEFT_CELL, text),))
        if self._core.delivered_membership.pairing.role is Role.STANDBY is not membership.pairing.role:
            return Health("learning")  # It has been told of a promotion that its log lacks.
        if not (status.has_state and is_booted) and status.stuck_sequence is None:
            return Health("learning" if status.recovery.reason else "starting")
        if stops := tuple(Condition(Effect.NOT_SERVING, *stop) for stop in self._stops(status, following)):
            return Health("not_serving", 0, stops)
        slow = self._slow.condition(self._core.running(), self._server.config.timeouts.slow_request_ms)
        if slow is not None and slow.effect is Effect.NOT_SERVING:
            return Health("not_serving", 0, (slow,))
        planned = sorted(member for member in self._server.maintenance.members if member.number in membership.weights)
        missing = tuple(map(in_maintenance, planned)) + tuple(
            Condition(Effect.DEGRADED, Kind.SERVER_MISSING, f"server {server} is silent or far behind")
            for server in membership.weights
            if server not in following and MemberId.server(server) not in planned
        )
        # A server with a wrong clock executes what the others decide, but refuses to vote for it.
        mistimed = [server for server in following if server in status.wrong_clocks]
        missing += tuple(
            Condition(Effect.DEGRADED, Kind.SERVER_MISSING, f"server {server} has a wrong clock") for server in mistimed
        )
        plain = self._plain(status)
        missing += tuple(map(plain_condition, plain))
        missing += () if slow is None else (slow,)
        weights = sorted((membership.weights[server] for server in {*following} - {*mistimed, *plain}), reverse=True)
        # The number of faults, up to f, that still leave a quorum if they hit the servers with the most weight.
        tolerated = sum(sum(weights[count:]) >= membership.progress_weight for count in range(1, membership.f + 1))
        return Health("degraded" if missing else "serving", tolerated, missing)

    def _lack(self, kind: Kind, text: str) -> Condition:
        return Condition(Effect.NOT_SERVING, kind, f"server {self._server.id} {text}")

    def _stops(self, status: CoreStatus, following: list[int]) -> Iterator[tuple[Kind, str]]:
        if status.stuck_sequence is not None:
            yield Kind.REQUEST_HELD, f"request {status.stuck_sequence} keeps stopping domains; see `spare resolve`"
        elif not reports.can_order(self._core.membership, following, self._plain(status)):
            cause = " without the TPMs that some cannot use" if self._core.membership.can_progress(following) else ""
            yield Kind.NO_QUORUM, f"the servers that keep up are no quorum{cause}"
        elif not status.has_view_begun:
            yield Kind.NO_LEADER, "the view is changing"
        elif self._awaited.count(status.executed_slot) == LOOKS_KEPT:
            running = self._core.running()
            cause = ", and none is executed" if running is None else f" behind {running.name}"
            yield Kind.REQUESTS_STALLED, f"requests are waiting{cause}"

    def _needs_key(self) -> bool:
        key = self._core.membership.server_keys.get(self._server.id)
        return key is not None and not self._server.keys.signer.can_sign(key)

    def _following(self, status: CoreStatus) -> list[int]:
        """Return this member, and the linked ones that claim to have executed what was stable a few looks ago."""
        epoch, stable_slot = self._positions[0]
        silent_ms_max = max(SILENCE_MS, 4 * self._server.config.timeouts.heartbeat_ms)
        peers = [
            server
            for server, claim in status.peers.items()
            if self._server.links.is_up(server) and claim.silent_ms <= silent_ms_max
            if claim.epoch >= epoch and claim.executed_slot >= stable_slot
        ]
        return sorted(self._core.membership.weights.keys() & {self._server.id, *peers})

    def _plain(self, status: CoreStatus) -> list[int]:
        """Return the servers that keep up, but cannot use their TPMs."""
        plain = {server: claim.is_plain for server, claim in status.peers.items()}
        plain[self._server.id] = bool(status.plain_reason)
        return list(filter(plain.get, self._following(status)))

    def _is_up(self, member: MemberId) -> bool:
        return self._server.links.is_up(member.number)

    def status(self, further: Status = NO_STATUS) -> Status:
        """Return the server's status, including the fields of `further`."""
        server, watch = self._server, self._server.service_watch
        status, membership = self._core.status(), self._core.membership
        members, active = self._members(), _active_domains(status)
        facts = Status.of(
            members=members,
            mode=members.mode,
            f=membership.f,
            threshold=membership.weak_count,
            configuration=membership.epoch,
            is_standby=membership.pairing.role is Role.STANDBY,
            awaits_standby=membership.pairing.awaits is not None,
            copied=None if status.copied is None else status.copied.position,
            is_member=server.id in membership.weights,
            needs_key=self._needs_key(),
            view=status.view,
            leader=client_name_of(status.leader) if status.has_view_begun else None,
            is_leader=status.has_view_begun and status.leader == server.id,
            passive=status.passive,
            is_selective=status.selection is not None,
            execution_share=_execution_share(status),
            following=self._following(status),
            wrong_clocks=sorted(status.wrong_clocks),
            clock=self.clock.report(),
            delivered=status.delivered_sequence,
            stable=status.executed_sequence,
            slot=status.delivered_slot,
            checkpoint=(status.checkpoint[0], status.checkpoint[1].hex()),
            clients=len(server.links.clients),
            operator_number=status.operator_number,
            domains=[self._domain(domain) for domain in status.domains],
            store=watch.store_figures(active),
            outbox=watch.outbox_figures(active),
            plans_restarts=watch.plans_restarts(active),
            repair=self._repair(status),
            replacements=status.recovery.completed,
            last_failure=status.recovery.last_failure[:TEXT_LENGTH_MAX],
            importing=None if server.state_import is None else server.state_import.report(),
            reads={
                "answered": status.reads_answered,
                "ordered": status.reads_declined,
                "detached": status.reads_detached,
            },
            counters=self._counters(status),
        )
        if membership.is_attested:
            reason = status.plain_reason[:TEXT_LENGTH_MAX]
            facts |= Status.of(plain=self._plain(status), plain_reason=reason, is_attesting=not reason)
        facts = health_report(self.health) | server.maintenance.report() | facts | self.backups.report() | further
        facts |= member_report(server.config, self._own, self._is_up, server.log.storage.counters.write_ms)
        return member_status(server.config, self._own, server.started_s, facts)

    def _members(self) -> Members:
        membership = self._core.membership
        return Members(
            epoch=membership.epoch,
            digest=digest_of(membership).hex(),
            mode=mode_name(membership),
            f=membership.f,
            weights=tuple(membership.weights.items()),
            quorum_weight=membership.quorum_weight,
            clients=tuple(client.name for client in membership.clients),
        )

    def _domain(self, own: DomainStatus) -> Domain:
        domains, name = self._server.domains, DomainId(own.domain)
        seen = domains.observed.get(name)
        return Domain.of(
            domain=name,
            server=self._server.id,
            role=own.role,
            image=domains.image_of(name) or own.image,
            power=own.power,
            cursor=own.cursor,
            synced_cursor=own.synced_cursor,
            suspended_seconds=domains.suspended_s(name),
            cpu_seconds=None if seen is None else seen.cpu_seconds,
            memory_bytes=None if seen is None else seen.memory_bytes,
            written_bytes=None if seen is None else seen.written_bytes,
            hypervisor_state=None if seen is None else seen.state.value,
        )

    def _repair(self, status: CoreStatus) -> Repair | None:
        if not (recovery := status.recovery).reason:
            return None
        fresh = next((domain.domain for domain in status.domains if domain.role == "starting"), str(self._own))
        step = "takes its state" if recovery.parts_total else "waits for agreed state"
        return Repair(fresh, step, recovery.parts_done, recovery.parts_total)

    def _counters(self, status: CoreStatus) -> dict[str, float]:
        links, storage = self._server.links, self._server.log.storage.counters
        return {
            "slots": status.delivered_slot,
            "operations": status.operations,
            "executions": status.executions,
            **({} if status.early is None else {"early_replies": status.early.sent_count}),
            "view_changes": status.view,
            "contradictions": status.contradictions,
            "failed_operations": self._core.failed_count,
            "log_writes": storage.batch_count,
            "syncs": storage.sync_count,
            "log_bytes": storage.byte_count,
            "peer_frames_sent": links.counters.sent_frame_count,
            "peer_bytes_sent": links.counters.sent_byte_count,
            "peer_frames_dropped": links.counters.dropped_frame_count,
            "client_bytes_sent": links.client_counters.sent_byte_count,
            "client_bytes_received": links.client_counters.received_byte_count,
        }


def _execution_share(status: CoreStatus) -> float | None:
    return (
        None if status.selection is None or not status.operations else round(status.executions / status.operations, 4)
    )


def _active_domains(status: CoreStatus) -> list[str]:
    return [domain.domain for domain in status.domains if domain.role == "active"]


def plain_condition(server: int) -> Condition:
    """Return the condition of a server that cannot use its TPM."""
    return Condition(Effect.DEGRADED, Kind.PLAIN_VOTES, reports.plain_text(server))


def early_warnings(*, is_unsupported: bool, awaits_standby: bool) -> Iterator[Condition]:
    """Yield why a cell with `tentative = true` sends no early replies."""
    if is_unsupported:
        cause = "the image cannot try requests, or `frame_bytes_max` exceeds 960 MiB"
        hint = "use a service on the record store, built with this release, or remove `tentative` from [byzantine]"
    elif awaits_standby:
        cause, hint = "the cell waits for its standby", "remove `tentative` from [byzantine]"
    else:
        return
    yield Condition(Effect.WARNING, Kind.NOT_TENTATIVE, f"no early replies are sent, because {cause}; {hint}")


def selection_warnings(absent: set[int], *, is_unsupported: bool) -> Iterator[Condition]:
    """Warn if the local image, or the running servers in `absent`, take no part in selective execution."""
    if is_unsupported:
        cause = "the image does not support selective execution, so its servers execute every request"
        hint = "use a labelled service on the record store, or remove `execution` from [byzantine]"
    elif names := ", ".join(map(client_name_of, sorted(absent))):
        cause = f"execution is not selective on {names}, so the other servers execute more"
        hint = "give all servers the same release, image and cell file"
    else:
        return
    yield Condition(Effect.WARNING, Kind.NOT_SELECTIVE, f"{cause}; {hint}")
