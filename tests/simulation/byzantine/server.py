"""A simulated server: the shell around one `ByzantineCore` after the other, with a disk, a clock and links."""

import dataclasses
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from agreement.pbft.certificates import Signatures
from agreement.pbft.membership import Membership
from agreement.pbft.messages import Handover
from replica_manager.byzantine.client_messages import ReadOffer
from replica_manager.byzantine.core import ByzantineCore
from replica_manager.byzantine.output import Output
from replica_manager.protocol.archiving import UpdateSink
from tests.agreement.pbft.fake_signer import FakeSigner
from tests.simulation.byzantine.conduct import Conduct
from tests.simulation.byzantine.invariants import check_invariants
from tests.simulation.byzantine.options import CLIENTS, HEARTBEAT_MS, SKEW_MS
from tests.simulation.byzantine.shell_rules import ImportMark, is_locked_out
from tests.simulation.cell.rules import require
from tests.simulation.fake_part_spool import MemorySpool
from tests.simulation.fake_storage import FakeStableStorage

if TYPE_CHECKING:
    from tests.simulation.byzantine.cell import Cell

START_US = 1_700_000_000_000_000
"""What an exact clock shows when a run begins."""
TICK_US = HEARTBEAT_MS * 1000 // 2
WRITES_PER_CHECK = 16
"""The invariants read the whole log, so they are checked only after one in this many writes."""


class SimulatedServer:
    """One machine. Twins, and a reinstalled server and its predecessor, are two machines with one id."""

    archive: UpdateSink | None = None
    trust: list[Handover] | None = None
    """The handovers that host recovery has put into its key directory."""

    def __init__(self, cell: Cell, own: int, address: str, key: bytes, *, is_founder: bool) -> None:
        self.cell, self.world, self.id, self.address = cell, cell.world, own, address
        self.signer, self._is_founder = FakeSigner(key), is_founder
        self.storage, self.domains = FakeStableStorage(is_synced=False), cell.domains_type(self)
        self._import_mark = ImportMark(is_founder=is_founder)
        self.clock_offset_us = self.world.random.randrange(SKEW_MS * 1000 // 2)
        self.is_up = self.is_retired = False
        """A retired machine never starts again."""
        self.is_honest = self.is_correct = True
        """An honest server follows the protocol. A correct one also has domains that do not lie."""
        self.mutator: Any = None
        self.on_write: Callable[[], None] | None = None
        """Called once, just after the next output with a write has been carried out."""
        self._process_count = 0

    # -- starting and stopping -------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start a process from what the disk holds, unless one runs."""
        if self.is_up or self.is_retired:
            return
        cell, world = self.cell, self.world
        settings = cell.settings(is_founder=self._is_founder)
        self.core = ByzantineCore(
            self.id,
            cell.first,
            Signatures(self.signer),
            settings if self.trust is None else dataclasses.replace(settings, trust=self.trust),
            self.storage.scan,
            MemorySpool(),
            wall_us=self.wall_us,
            random=lambda: world.random.randbytes(16),
            is_wrapped=lambda: False,
            now_ms=world.now_ms,
            archive=self.archive,
        )
        self.context = self.core.replica.context
        self.conduct = Conduct(self)
        self.offer: ReadOffer | None = None
        self._import_mark.on_start()
        self._on_started()
        self.is_up, self._is_pass_due, self._synced_us = True, False, 0
        cell.network.join(self.address, self._receive)
        self._follow(self.context.membership)
        self._pass()
        self.later(world.random.randrange(TICK_US), self._tick)

    def _on_started(self) -> None:
        """Called for each new core, before its first output."""

    def stop(self) -> None:
        """Cut the power: writes that are not synced may be lost."""
        if self.is_up:
            self.is_up, self._process_count = False, self._process_count + 1
            self.cell.network.leave(self.address)
            if self.storage.unsynced_count:
                self.cell.note("crash before sync")
            self.storage.crash(self.world.random)
            self.domains.end()
            self.cell.on_links_changed()

    def retire(self) -> None:
        """Stop for ever."""
        self.is_retired = True
        self.stop()

    def later(self, delay_us: int, action: Callable[[], None]) -> None:
        """Do something, unless this process has ended by then."""
        process_count = self._process_count
        self.world.after(delay_us, lambda: process_count == self._process_count and action())

    def wall_us(self) -> int:
        """Return the time on this machine's clock."""
        return START_US + self.world.now_us + self.clock_offset_us

    def _follow(self, membership: Membership) -> None:
        key = membership.server_keys.get(self.id)
        self.membership, self.key = membership, key if key in self.signer.keys else b""
        """The key that this server proves on its links."""
        self.cell.on_links_changed()

    def accepts(self, peer: SimulatedServer) -> bool:
        """Return whether a peer's link proof fits this server's membership."""
        return self.membership.server_keys.get(peer.id) == peer.key

    # -- inputs ----------------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        self.core.on_timer(self.world.now_ms)
        self.later(TICK_US, self._tick)
        if self.is_correct:
            self.conduct.on_tick()
        if self.mutator is not None:
            self.mutator.on_tick(self)
        self.touch()

    def _receive(self, address: str, messages: list[Any]) -> None:
        if self.mutator is not None:
            messages = [message for message in messages if self.mutator.hears(message)]
        if (peer := self.cell.servers.get(address)) is None:
            self._receive_from_client(address, messages)
        elif not is_locked_out(self, peer):
            self._receive_from_peer(peer, messages)
        self.touch()

    def _receive_from_peer(self, peer: SimulatedServer, messages: list[Any]) -> None:
        """A link serves only for handovers until both proofs fit. A faulty peer does not insist on that."""
        is_proven, now_ms = self.accepts(peer) and (peer.accepts(self) or not peer.is_honest), self.world.now_ms
        if not is_proven and (missing := self.context.epochs.handovers[peer.membership.epoch :]):
            self.cell.send(self, peer.address, missing)
        for message in messages:
            if self.membership is not self.context.membership:
                is_proven = self.context.membership.server_keys.get(peer.id) == peer.key and is_proven
            if is_proven or isinstance(message, Handover):
                self.core.receive(peer.id if is_proven else -1, message, now_ms)

    def _receive_from_client(self, name: str, messages: list[Any]) -> None:
        for message in messages if name in self.context.membership.client_keys else ():
            if self.cell.reads.intercepts(self, name, message):
                continue
            objection = self.core.on_client(name, message, self.world.now_ms)
            if objection and name in CLIENTS:
                require(False, "no correct client is refused", f"{self.address}: {objection}")

    # -- outputs ---------------------------------------------------------------------------------------------------

    def touch(self) -> None:
        """Take the core's output, now or after further inputs."""
        if not self.cell.options.pass_ms:
            self._pass()
        elif not self._is_pass_due:
            self._is_pass_due = True
            self.later(int(self.world.random.random() * self.cell.options.pass_ms * 2000), self._pass)

    def _pass(self) -> None:
        self._is_pass_due = False
        cell, output = self.cell, self.core.take_output()
        if self.is_honest:
            cell.observe(self, output)
        if self.is_correct:
            self._import_mark.on_output(self.address, output)
        if output.token is not None:
            self._write(output)
            if self.is_honest and self.mutator is None and output.token % WRITES_PER_CHECK == 0:
                check_invariants(self.address, self.core, self.storage)
        if output.membership is not None:
            self._follow(output.membership)
        self._add_replies(output)
        if self.mutator is not None:
            self.mutator.mutate(self, output)
        if output.sends or output.replies:
            cell.post(self, output.sends, output.replies)
        self._perform(output)
        if output.frames or output.power or output.boots or output.discards:
            self.domains.perform(output)
        if output.token is not None and self.on_write is not None:
            self.world.after(0, self.on_write)
            self.on_write = None

    def _perform(self, output: Output) -> None:
        """Do the work that only some kinds of cell have."""

    def _add_replies(self, output: Output) -> None:
        """Add what the shell tells the clients."""
        if output.offer is not None:
            self.offer = output.offer
            output.replies[:0] = [(client, output.offer) for client in CLIENTS]

    def _write(self, output: Output) -> None:
        """The disk syncs one batch after the other."""
        self.storage.write(output.writes)
        token, now_us = output.token, self.world.now_us

        def synced() -> None:
            self.storage.sync(1)
            self._import_mark.on_persisted(token)
            self.core.on_persisted(token, self.world.now_ms)
            self.touch()

        due_us = now_us + int(self.world.random.random() * self.cell.options.sync_ms * 1000)
        self._synced_us = max(self._synced_us, due_us)
        self.later(self._synced_us - now_us, synced)
