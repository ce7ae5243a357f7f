"""The shells of both cells, the order that the standby must have, and the rules about its servers."""

from collections.abc import Sequence
from itertools import product
from typing import Any

from agreement.pbft.membership import FOLLOWER, Copied, Role
from agreement.pbft.messages import Batch, Follow, Request
from replica_manager.byzantine import client_messages
from replica_manager.byzantine.client_messages import AskRole, NotPromoted, Reply
from replica_manager.byzantine.output import Output
from replica_manager.byzantine.standby import as_standby
from replica_manager.protocol.identifiers import DomainId, generation_of
from tests.agreement.pbft.fake_signer import key_of
from tests.simulation.byzantine.cell import Cell
from tests.simulation.byzantine.domains import Domains
from tests.simulation.byzantine.options import CLIENTS, Options
from tests.simulation.byzantine.order import Order, Ordered
from tests.simulation.byzantine.server import SimulatedServer
from tests.simulation.byzantine.settled_order import SettledOrder
from tests.simulation.byzantine.standby.follower import Archive
from tests.simulation.cell.rules import require
from tests.simulation.fake_domain import FakeDisk


class PairedServer(SimulatedServer):
    """Also keeps an archive, and tells clients about positions."""

    archive: Archive

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.archive = Archive(self.world)

    def stop(self) -> None:
        """See `SimulatedServer.stop`."""
        if self.is_up:
            self.archive.crash()
        super().stop()

    def _receive_from_client(self, name: str, messages: list[Any]) -> None:
        for ask in messages if self.mutator is not None else ():
            if isinstance(ask, AskRole):
                self.cell.send(self, name, [NotPromoted(ask.random, ask.epoch)])
        super()._receive_from_client(name, messages)

    def _add_replies(self, output: Output) -> None:
        super()._add_replies(output)
        replies: list[tuple[str, Any]] = [(one, output.confirmed) for one in (*CLIENTS, FOLLOWER) if output.confirmed]
        for client, reply in output.replies:
            if isinstance(reply, Reply) and reply.results and (sequence := self.core.sequence_of(reply.request)):
                replies.append((client, client_messages.Ordered(reply.request, sequence)))
            replies.append((client, reply))
        output.replies = replies


class PairedCell(Cell):
    """The primary, and what the standby has in common with it."""

    server_type = PairedServer
    deceived: Sequence[str] = ()

    def cut_off(self, left: list[str], right: list[str]) -> None:
        """Cut all links between two groups, until the faults end. The liars keep handovers from the first group."""
        self.log(f"{left} are cut off from {right}")
        for link in (*product(left, right), *product(right, left)):
            self.network.cut(*link)
        self.deceived = left
        self.on_links_changed()

    def shows_handovers(self, server: SimulatedServer, address: str) -> bool:
        """See `Cell.shows_handovers`."""
        return server.mutator is None or address not in self.deceived

    def send(self, sender: Any, address: str, messages: list[Any]) -> None:
        """On a correct server's link, a handover precedes the replies of its epoch."""
        if sender.address in self.servers and address in self.servers and not self.shows_handovers(sender, address):
            return
        if address in self.clients and sender.is_honest:
            messages = [*sender.context.epochs.handovers[self.clients[address].core.membership.epoch :], *messages]
        elif address in self.clients and sender.mutator is not None:
            messages = list(map(sender.mutator.misplace, messages))
        super().send(sender, address, messages)


def time_at(order: Order, position: int) -> int:
    """Return the time of the last update up to a position."""
    changes = (one for one in range(position, 0, -1) if order.states[one] != order.states[one - 1])
    return next((order.operations[one - 1].time_us for one in changes), 0)


class StandbyOrder(Order):
    """Takes its states from the primary's order, and not from the updates, so every domain is compared with those."""

    def follow(self, primary: Order, start: Copied) -> None:
        """Begin with the primary's state at `start`."""
        self._primary, self.start, self.copied = primary, start.position, start.position
        self.states, self._start_us, self._chain = [primary.states[start.position]], start.time_us, start.chain
        self._next_piece = (b"", 0)
        self._epoch_slot = 0

    @property
    def is_promoted(self) -> bool:
        """Whether the promotion is ordered. `copied` is then the cut."""
        return self.memberships[-1].pairing.role is not Role.STANDBY

    def _append(self, batch: Batch) -> None:
        membership = self.memberships[-1]
        is_passive = self.is_promoted or all(one.command is not None for one in batch.requests)
        require(is_passive, "Y2: a standby orders no operation", batch)
        super()._append(batch)
        if self.memberships[-1] is not membership:
            self._epoch_slot = len(self.batches)
        if (len(self.batches) - self._epoch_slot) % membership.rules.checkpoint_slots == 0:
            self._next_piece = (b"", 0)

    def _command(self, request: Request) -> None:
        follow, primary = request.command, self._primary
        if not isinstance(follow, Follow):
            return
        require(request.client == FOLLOWER, "Y2: only the follower copies", request)
        place = (primary.memberships[0].cell_id, self.copied, self._chain)
        if self.is_promoted or (follow.history, follow.after, follow.chain_after) != place:
            return
        if follow.offset and (follow.digest, follow.offset) != self._next_piece:
            return
        self._next_piece = (follow.digest, follow.offset + len(request.operations[0]))
        if self._next_piece[1] == follow.size_bytes:
            require(follow.through < len(primary.states), "Y1: only results of the primary are copied", follow)
            self.states += primary.states[self.copied + 1 : follow.through + 1]
            self.operations += [Ordered(time_at(primary, follow.through), b"", b"")] * (follow.through - self.copied)
            self.copied, self._chain = follow.through, follow.chain


class SettledStandbyOrder(StandbyOrder, SettledOrder):
    """The same under best-effort determinism."""


class ImportingDomains(Domains):
    """A founder's first domain has the backup."""

    def _new_disk(self, name: DomainId) -> FakeDisk:
        disk = FakeDisk()
        if self._server._is_founder and generation_of(name) == 1:
            disk.restore((1, dict(self._cell.order.states[0])))
        return disk


class StandbyCell(PairedCell):
    """A cell that begins with the present state of `primary`."""

    order_type, settled_order_type, domains_type = StandbyOrder, SettledStandbyOrder, ImportingDomains
    order: StandbyOrder

    def __init__(self, options: Options, primary: Cell) -> None:
        position = len(primary.order.states) - 1
        start = Copied(position, time_at(primary.order, position), bytes(32))
        first = as_standby(options.membership(), primary.first.cell_id, start, key_of(FOLLOWER))
        super().__init__(0, options, primary.world, first)
        self.order.follow(primary.order, start)
        self.serving_us = float("inf")
        """When the first server had the promotion's handover."""

    def observe(self, server: SimulatedServer, output: Output) -> None:
        """Also check what the server says about its position and its role."""
        super().observe(server, output)
        order, history = self.order, server.context.history
        if server.context.membership.is_serving:
            self.serving_us = min(self.serving_us, self.world.now_us)
        if output.confirmed is not None:
            position, where = output.confirmed.copied.position, f"{server.address}: {output.confirmed}"
            require(position <= order.copied, "Y3: a confirmed position was copied", where)
            logged = order.start + order.results_through(history.logged_slot)
            require(position <= logged, "Y3: a confirmed position is in the log", where)
        if any(isinstance(one, NotPromoted) for _, one in output.replies) and not self.options.pass_ms:
            is_true = history.ledger.membership.pairing.role is Role.STANDBY
            require(is_true, "Y5: no server denies a promotion that it has delivered", server.address)
