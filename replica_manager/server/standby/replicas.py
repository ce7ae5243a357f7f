"""Keeps the domains of a standby's server at the end of its journal. Each has its own task, so none delays another."""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from exec_wrapper.protocol.wire import (
    Applied,
    ApplyUpdates,
    Execute,
    Executed,
    Failed,
    FromWrapper,
    Sync,
    SyncBefore,
    Synced,
    WrapperHello,
)
from images.errors import ImageError
from replica_manager.config.schema import Config
from replica_manager.core.execution.power import PowerAction
from replica_manager.hypervisor.interface import HypervisorError
from replica_manager.hypervisor.selection import open_hypervisor
from replica_manager.protocol.control_errors import ControlError
from replica_manager.protocol.identifiers import DomainId, domain_id
from replica_manager.records.archive.segment import Segment
from replica_manager.server.domains.disks import DomainStorage
from replica_manager.server.domains.local_domains import ConnectLink, LocalDomains
from replica_manager.server.domains.segment_frames import batch_bytes, frames_of
from replica_manager.server.domains.specs import DomainSpecs
from replica_manager.server.standby.journal import Journal
from replica_manager.system.host_load import load_timeout
lazy from exec_wrapper.protocol.nfs.payloads import is_refused_change
lazy from exec_wrapper.protocol.sql.signing import is_refused_write

RETRY_S_MIN, RETRY_S_MAX = 0.5, 300.0
"""The pause before a failed domain boots again. It doubles until the domain has applied something."""


class ReplicaFailed(ControlError):
    """Raised when a domain stops, hangs or violates the protocol."""


@dataclass(slots=True)
class Replica:
    """What is known about one domain."""

    domain: DomainId
    synced: int = -1
    """Its disk has everything up to this sequence number; -1 if that is unknown."""
    problem: str = ""
    """Why it has failed. This is cleared when it has caught up again."""
    inbox: asyncio.Queue[FromWrapper | str] = field(default_factory=lambda: asyncio.Queue(2))
    """Its frames, or why it is gone. It owes at most one frame, so the second item is enough to show a fault."""
    wake: asyncio.Event = field(default_factory=asyncio.Event)


def first_domains(server: int) -> list[DomainId]:
    """Return the domains that a server has in a new cell."""
    return [domain_id(server, generation) for generation in (1, 2)]


class Replicas:
    """The domains of one server. It implements `DomainHandler`."""

    def __init__(
        self, config: Config, server: int, journal: Journal, connect: ConnectLink, record: Callable[..., None]
    ) -> None:
        """`record` logs an event. The caller opens and closes `domains`."""
        self._config, self._journal, self._record = config, journal, record
        self._specs, self._storage = DomainSpecs(config, server), DomainStorage(config, server)
        hypervisor = open_hypervisor(config, server, record_event=record)
        self.domains = LocalDomains(hypervisor, connect, self, lambda: 1.0, config.timeouts.boot_ms / 1000)
        self.all = {domain: Replica(domain) for domain in first_domains(server)}

    @property
    def current(self) -> tuple[str, ...]:
        """The domains whose disks are at the end of the journal."""
        return tuple(replica.domain for replica in self.all.values() if replica.synced == self._journal.place.through)

    @property
    def is_settled(self) -> bool:
        """Whether each domain is current or has failed."""
        return all(replica.problem or replica.domain in self.current for replica in self.all.values())

    async def create(self) -> None:
        """Boot fresh domains, into which `connect` loads the state, and give them the primary's sequence numbers."""
        for index, replica in enumerate(self.all.values()):
            await self._boot(replica, index, reuse_disk=False)
            await self._apply(replica, Segment(0, self._journal.place.through, []))

    async def require_lasting_state(self) -> None:
        """Boot one domain again, as a promotion does. Raises `ReplicaFailed` if it comes back without its state."""
        replica = next(iter(self.all.values()))
        through, replica.synced = replica.synced, -1
        if await self._boot(replica, 0, reuse_disk=True) != through:
            message = "the service loses its state when it restarts, so a promotion would lose it too"
            raise ReplicaFailed(message, "make the adapter's `sync` write the state and the cursor to its disk")
        replica.synced = through

    def begin(self) -> None:
        """Keep the domains current until `domains` is closed."""
        for replica in self.all.values():
            self.domains.spawn(self._keep(replica))

    def wake(self) -> None:
        """Note that the journal has grown."""
        for replica in self.all.values():
            replica.wake.set()

    async def _keep(self, replica: Replica) -> None:
        """Apply the journal to one domain for as long as the server runs. After a failure, boot it again."""
        is_running, pause_s = replica.synced >= 0, RETRY_S_MIN
        while True:
            try:
                if not is_running:
                    await self._boot_again(replica)
                while True:
                    await self._wait_for_updates(replica)
                    await self._apply(replica, await asyncio.to_thread(self._journal.read, replica.synced))
                    pause_s = RETRY_S_MIN
            except (ControlError, HypervisorError, ImageError, OSError) as error:
                replica.problem, is_running = f"{replica.domain} does not follow the primary: {error}", False
                self._record("standby_degraded", reason=replica.problem)
            await asyncio.sleep(pause_s)
            pause_s = min(RETRY_S_MAX, 2 * pause_s)

    async def _boot_again(self, replica: Replica) -> None:
        if (index := self._storage.disk_of(replica.domain)) is None:
            replica.synced = -1
            raise ReplicaFailed("its disk is not there")
        through = await self._boot(replica, index, reuse_disk=True)
        replica.synced = -1
        if through > self._journal.place.through:
            raise ReplicaFailed(f"it claims to be at {through}, which it was never sent")
        await self._sync(replica, through)

    async def _boot(self, replica: Replica, index: int, *, reuse_disk: bool) -> int:
        """Boot a domain in the storage directory `index`, and return the last sequence number that it has."""
        spec = await asyncio.to_thread(self._specs.make, replica.domain, index, reuse_disk=reuse_disk)
        while not replica.inbox.empty():
            replica.inbox.get_nowait()
        await self.domains.start(spec)
        if not isinstance(hello := await self._next(replica), WrapperHello):
            raise _unexpected(hello)
        return hello.cursor - 1

    async def _wait_for_updates(self, replica: Replica) -> None:
        while replica.inbox.empty():
            if replica.synced < self._journal.place.through:
                return
            replica.problem = ""
            replica.wake.clear()
            await replica.wake.wait()
        raise _unexpected(await self._next(replica))

    async def _apply(self, replica: Replica, segment: Segment) -> None:
        for frame in frames_of(segment, batch_bytes(self._config)):
            self.domains.send(replica.domain, frame)
            match frame, await self._next(replica):
                case ApplyUpdates(up_to=sent), Applied(up_to=done) if sent == done:
                    pass
                case Execute(sequence=sent) as asked, Executed(sequence=done) as answer if sent == done:
                    self._require_executed(asked, answer)
                case _, answer:
                    raise _unexpected(answer)
        await self._sync(replica, segment.through)

    def _require_executed(self, asked: Execute, answer: Executed) -> None:
        """A standby has the primary's image, so it refuses the same requests. Without images, its key may differ."""
        if any(server.image for server in self._config.server):
            return
        if is_refused_change(asked.payload, answer.reply):
            options = "give it the primary's --front-key and --revision, or create the standby again"
            raise ReplicaFailed(f"it refuses the primary's NFS request {asked.sequence}; {options}")
        if is_refused_write(asked.payload, answer.reply):
            options = "give it the primary's front_key, or create the standby again"
            raise ReplicaFailed(f"it refuses the primary's SQL request {asked.sequence}; {options}")

    async def _sync(self, replica: Replica, through: int) -> None:
        is_strict = self._config.service.determinism == "strict"
        self.domains.send(replica.domain, Sync() if is_strict else SyncBefore(through + 1))
        if not isinstance(answer := await self._next(replica), Synced) or answer.cursor != through + 1:
            raise _unexpected(answer)
        replica.synced = through

    async def _next(self, replica: Replica) -> FromWrapper:
        limit_s = self._config.timeouts.state_ms / 1000
        try:
            async with load_timeout(limit_s):
                received = await replica.inbox.get()
        except TimeoutError as error:
            raise ReplicaFailed(f"it did not answer within {limit_s:g} s") from error
        if isinstance(received, str | Failed):
            raise ReplicaFailed(received if isinstance(received, str) else f"its wrapper failed: {received.text}")
        return received

    # -- DomainHandler -----------------------------------------------------------------------------------------

    def on_domain_linked(self, domain: DomainId, hello: WrapperHello) -> None:
        self.on_domain_frames(domain, [hello])

    def on_domain_frames(self, domain: DomainId, frames: Sequence[FromWrapper | str]) -> None:
        with contextlib.suppress(asyncio.QueueFull):
            for frame in frames:
                self.all[domain].inbox.put_nowait(frame)
        self.all[domain].wake.set()

    def on_domain_gone(self, domain: DomainId, reason: str) -> None:
        self.on_domain_frames(domain, [reason])

    def on_power_done(self, domain: DomainId, action: PowerAction) -> None:
        """Do nothing: a standby's domains are never suspended."""

    def on_domain_event(self, kind: str, domain: DomainId, **data: Any) -> None:
        self._record(kind, domain=domain, **data)


def _unexpected(frame: FromWrapper) -> ReplicaFailed:
    return ReplicaFailed(f"it sent an unexpected {type(frame).__name__}")
