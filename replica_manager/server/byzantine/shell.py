"""Runs a `ByzantineCore` in asyncio: passes every input to it and carries out its output."""

import asyncio
import time
from collections.abc import Callable, Collection, Coroutine, Sequence
from typing import Any

from agreement.identifiers import MemberId
from agreement.pbft.membership import Membership, client_name_of
from agreement.pbft.messages import Handover
from agreement.pbft.output import TpmAnswer
from exec_wrapper.protocol.wire import FromWrapper, WrapperHello
from replica_manager.byzantine.client_messages import Reads, ReadsRefused, ToServer
from replica_manager.byzantine.core import ByzantineCore
from replica_manager.byzantine.domains import ends_import
from replica_manager.byzantine.messages import PeerMessage
from replica_manager.byzantine.output import Boot, Output
from replica_manager.config.paths import CellPaths, mark_served
from replica_manager.config.schema import Config
from replica_manager.core.execution.power import PowerAction
from replica_manager.hypervisor.interface import Hypervisor, HypervisorError
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.maintenance import Maintenance
from replica_manager.protocol.reasons import BOOT_FAILED_PREFIX
from replica_manager.records.events.log import EventLog
from replica_manager.server.byzantine.booting import Booting
from replica_manager.server.byzantine.links import Links
from replica_manager.server.byzantine.log import ServerKeys, ServerLog
from replica_manager.server.domains.local_domains import ConnectLink, DomainLink, LocalDomains
from replica_manager.server.domains.service_watch import UNAPPLIED_FILE, ServiceWatch
from replica_manager.server.intake_pause import IntakePause
from replica_manager.server.maintenance import MaintenanceState
from replica_manager.server.storage.audit_log import AuditLog
from replica_manager.server.storage.storage_worker import StorageWorker
from replica_manager.system.clock import monotonic_ms
lazy from replica_manager.server.byzantine.tpm_worker import TpmWorker
lazy from replica_manager.server.transfer.state_import import StateImport

TICK_MS_MAX = 50
_NOBODY = -1
"""The sender of a handover. It proves itself, and its link may prove nothing, so the core must not blame a server."""


class ByzantineServer:
    """A running server. It implements `LinkHandler` and `DomainHandler`.

    Every input ends with `touch`, which schedules one flush for all inputs of a loop iteration.
    """

    def __init__(
        self,
        config: Config,
        core: ByzantineCore,
        log: ServerLog,
        keys: ServerKeys,
        events: EventLog,
        audit: AuditLog,
        on_storage_failure: Callable[[Exception], None],
        *,
        hypervisor: Hypervisor,
        connect: ConnectLink,
        service_watch: ServiceWatch,
        state_import: StateImport | None,
        maintenance: MaintenanceState,
        tpm: TpmWorker | None = None,
    ) -> None:
        """Claim the storage directories and start the log's worker. Nothing else happens before `begin`.

        `connect` reaches a domain's wrapper, and passes its notices to `service_watch`. `state_import` is None unless
        a new cell starts from a state file. Only `minbft` and `reminbft` have a `tpm`.
        """
        self.config, self.core, self.log, self.keys, self.events, self.audit = config, core, log, keys, events, audit
        self.id = core.own
        self.links = Links(self.id, core.epochs, keys.signer, self, self.record)
        self.maintenance, self.tpm = maintenance, tpm
        self.following: Collection[int] = ()
        """The servers that have recently kept up. Only these may begin maintenance (Q5)."""
        self._connect, self.service_watch, self.state_import = connect, service_watch, state_import
        unapplied = CellPaths.of(config).state("server", self.id) / UNAPPLIED_FILE
        boot_s = config.timeouts.boot_ms / 1000
        self.domains = LocalDomains(
            hypervisor,
            self._connect_domain,
            self,
            self._background_weight,
            boot_s,
            unapplied,
            releases_memory=config.hypervisor.passive_memory == "release",
        )
        self.booting = Booting(config, self.id, self.domains, log, self.record)
        self.worker = StorageWorker(log.storage, self._on_written, on_storage_failure)
        keys.attach(self.worker)
        self.pause = IntakePause(self._waiting_count, self.record, CellPaths.of(config).pause_mark(self.id))
        self.service = ""
        """The name of the service, as the newest domain reports it."""
        self.split_count = 0
        """The requests on which replicas differed under best-effort determinism."""
        self.started_s = time.monotonic()
        self.awaits_import = False
        """Whether a domain that boots must be filled from the state file."""
        self.is_running = self._is_flush_due = self._has_answered = self._is_history_checked = False
        self._must_wait = False
        self._loop = asyncio.get_running_loop()

    def begin(self) -> None:
        """Start the timer, and carry out the core's first output."""
        self.is_running, self.awaits_import = True, self.log.marks.is_importing
        self.flush()
        self._on_epoch(self.core.membership)
        self._tick()

    def halt(self) -> None:
        """Stop carrying out the core's output, which may no longer be trustworthy."""
        self.is_running = False
        self.links.close()

    def record(self, kind: str, /, **data: Any) -> None:
        """Log an event, and audit it if it is of such a kind."""
        self.split_count += kind == "request_disputed"
        self.audit.note(kind, data)
        self.events.record(kind, **data)

    def linked_peers(self) -> list[MemberId]:
        """See `Run.linked_peers`."""
        linked = filter(self.links.is_up, self.core.membership.weights)
        return [MemberId.server(server) for server in linked]

    def post_maintenance(self, member: MemberId, message: Maintenance) -> None:
        """See `Run.post_maintenance`."""
        self.links.send(client_name_of(member.number), message)
        self.touch()

    # -- inputs ------------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        if self.is_running:
            self.core.on_timer(monotonic_ms())
            self.touch()
            self._loop.call_later(min(TICK_MS_MAX, self.config.timeouts.heartbeat_ms / 2) / 1000, self._tick)

    def _on_written(self, token: int, _duration_ms: float) -> None:
        self.core.on_persisted(token, monotonic_ms())
        self.flush()

    def _on_tpm(self, answer: TpmAnswer | str) -> None:
        if self.is_running:
            self.core.on_tpm(answer, monotonic_ms())
            self.flush()

    def on_peer_message(self, server: int, message: PeerMessage) -> None:
        if isinstance(message, Maintenance) and (server in self.following or not message.is_on):
            self.maintenance.on_message(MemberId.server(server), message)
        self.core.receive(server, message, monotonic_ms())

    def on_client_message(self, client: str, message: ToServer) -> None:
        if self.pause.is_paused or self._may_reuse_positions:
            if isinstance(message, Reads):
                self.links.send(client, ReadsRefused(message.random))
            return  # the client repeats any other message
        if objection := self.core.on_client(client, message, monotonic_ms()):
            self.links.shut_out(client, objection)

    def on_history_checked(self, is_checked: bool) -> None:
        """See `standby_source.Host.on_checked`."""
        self._is_history_checked = is_checked

    def on_must_wait(self, must_wait: bool) -> None:
        """See `standby_source.Host.on_must_wait`."""
        self._must_wait = must_wait

    @property
    def _may_reuse_positions(self) -> bool:
        """Whether clients must be ignored, because this server's files may have been put back from a copy (Y10, Y12).

        The standby would then already have confirmed the next positions, for other writes.
        """
        return self._must_wait if self.core.membership.pairing.awaits is None else not self._is_history_checked

    def on_handover(self, handover: Handover) -> None:
        self.core.receive(_NOBODY, handover, monotonic_ms())

    def on_domain_linked(self, domain: DomainId, hello: WrapperHello) -> None:
        self.service = hello.service
        self.core.on_domain_linked(domain, hello, monotonic_ms())
        self.touch()

    def on_domain_frames(self, domain: DomainId, frames: Sequence[FromWrapper]) -> None:
        self.core.on_domain_frames(domain, frames, monotonic_ms())
        self.touch()

    def on_domain_gone(self, domain: DomainId, reason: str) -> None:
        self.core.on_domain_gone(domain, reason, monotonic_ms())
        self.touch()

    def on_power_done(self, domain: DomainId, action: PowerAction) -> None:
        self.core.on_power_done(domain, action, monotonic_ms())
        self.touch()

    def on_domain_event(self, kind: str, domain: DomainId, **data: Any) -> None:
        self.record(kind, domain=domain, **data)

    async def observe(self) -> None:
        """Refresh `domains.observed`."""
        try:
            await self.domains.observe()
        except (HypervisorError, OSError) as error:
            self.record("hypervisor_failed", reason=str(error))

    # -- output ------------------------------------------------------------------------------------------------

    def touch(self) -> None:
        """Schedule a flush."""
        if not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self._flush_if_due)

    def _flush_if_due(self) -> None:
        if self._is_flush_due:
            self.flush()

    def flush(self) -> None:
        """Carry out the core's pending output."""
        self._is_flush_due = False
        if not self.is_running:
            return
        output = self.core.take_output()
        if output.token is not None:
            self.worker.submit(tuple(output.writes), output.token)
            if self.awaits_import and ends_import(output.writes):
                self.awaits_import = False
                self.worker.submit_application((), self.log.marks.end_import)
        if output.tpm is not None:
            assert self.tpm is not None
            self.tpm.submit(output.tpm, self._on_tpm)
        self.links.follow_epoch()
        self._send(output)
        for domain, frame in output.frames:
            self.domains.send(domain, frame)
        self._run_domains(output)
        for kind, data in output.events:
            self.record(kind, **data)
        if output.membership is not None:
            self._on_epoch(output.membership)

    def _send(self, output: Output) -> None:
        links = self.links
        for server, message in output.sends:
            links.send(client_name_of(server), message)
        for server in output.offenders:
            links.shut_out(client_name_of(server), "it sent a message that no correct server sends")
        if output.offer is not None:
            links.offer_reads(output.offer)
        if output.confirmed is not None:
            links.confirm(output.confirmed)
        if output.replies and not self._has_answered:
            mark_served(CellPaths.of(self.config).state_dir)
            self._has_answered = True
        # A faulty server could still have a client's request ordered, after the export for which this one is paused.
        for client, reply in () if self.pause.is_drained or self._may_reuse_positions else output.replies:
            links.reply_with_sequence(client, reply, self.core.sequence_of)
        links.flush()

    def _run_domains(self, output: Output) -> None:
        for domain, action in output.power:
            if action is PowerAction.DESTROY:
                self.booting.wanted.discard(domain)
            self.domains.power(domain, action)
        for boot in output.boots:
            self.booting.wanted.add(boot.domain)
            self.domains.spawn(self._boot(boot))
        for discard in output.discards:
            self.domains.spawn(self.booting.discard(discard))

    def _connect_domain(self, *arguments: Any) -> Coroutine[Any, Any, tuple[DomainLink, WrapperHello]]:
        if self.state_import is not None and self.awaits_import:
            return self.state_import.connect(*arguments)
        return self._connect(*arguments)

    def _waiting_count(self) -> int:
        status = self.core.status()
        return status.has_pending + max(0, status.delivered_slot - status.executed_slot)

    def _background_weight(self) -> float:
        weights = self.config.hypervisor
        return weights.cpu_weight_recovery if self.core.status().has_state else weights.cpu_weight_background

    async def _boot(self, boot: Boot) -> None:
        if (objection := await self.booting.boot(boot)) and boot.domain in self.booting.wanted:
            self.on_domain_gone(boot.domain, f"{BOOT_FAILED_PREFIX}: {objection}")

    def _on_epoch(self, membership: Membership) -> None:
        handovers = self.core.epochs.handovers[: membership.epoch]
        self.keys.on_epoch(membership, [handover.state.membership for handover in handovers])
        key = membership.server_keys.get(self.id)
        if key is not None and not self.keys.signer.can_sign(key):
            reason = self.log.marks.former_reason or self.log.loss or "its log or its key is missing"
            text = f"this server must not vote, because {reason}; run `spare keys refresh s{self.id}`"
            self.record("memory_lost", reason=reason, text=text)
