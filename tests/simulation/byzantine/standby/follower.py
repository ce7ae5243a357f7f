"""The updates that the primary's servers keep, and the follower that takes them to the standby."""

from collections import deque
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from agreement.pbft.following import UPDATE_OVERHEAD_BYTES, CopiedUpdate, pieces_of
from agreement.pbft.membership import FOLLOWER
from agreement.pbft.messages import Follow
from replica_manager.protocol.following import Offer
from replica_manager.protocol.requests import Outcome
from replica_manager.records.archive.chain import Link
from replica_manager.records.archive.offers import Collector, offer_of
from replica_manager.records.archive.segment import Kind, Record, Segment
from replica_manager.state.standby.voting import commands_for
from tests.simulation.byzantine.clients import Call, SimulatedClient
from tests.simulation.byzantine.mutator import WRONG, WRONG_PART
from tests.simulation.cell.rules import require
from tests.simulation.cell.world import World

if TYPE_CHECKING:
    from tests.simulation.byzantine.standby.cells import PairedCell, PairedServer, StandbyCell

FLUSH_US, POLL_US = 200_000, 20_000
MISTAKES = ("repeated range", "range behind a gap", "range of another cell", "range of another chain")


class Archive:
    """An `UpdateSink` whose newest part is lost with the power."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._entries: list[tuple[int, list[Record] | None]] = []
        """For each sequence number, when it came, and its record if it has one. None if that is unknown."""

    def add_update(self, sequence: int, time_us: int, update: bytes, label: str = "") -> None:
        self.advance(sequence - 1)
        self._fill(sequence, [Record(Kind.UPDATE, sequence, time_us, label, update)])

    def advance(self, sequence: int) -> None:
        self._fill(sequence, [])

    def skip_to(self, sequence: int) -> None:
        self._fill(sequence, None)

    def _fill(self, sequence: int, records: list[Record] | None) -> None:
        self._entries += [(self._world.now_us, records)] * (sequence - len(self._entries))

    def crash(self) -> None:
        flushed_us = self._world.now_us - self._world.random.randrange(FLUSH_US)
        self._entries = [one for one in self._entries if one[0] < flushed_us]

    def lacks(self, sequence: int) -> bool:
        """Return whether it has passed a sequence number without learning its update."""
        return sequence <= len(self._entries) and self._entries[sequence - 1][1] is None

    def following(self, after: int) -> Segment:
        """Return what it has from there up to the next gap."""
        through, found = after, []
        while through < len(self._entries) and (records := self._entries[through][1]) is not None:
            through, found = through + 1, found + records
        return Segment(after, through, found)


class Follower(SimulatedClient):
    """The commands of its former processes stay in flight. A mistake is what a second follower might order."""

    def __init__(self, primary: PairedCell, standby: StandbyCell) -> None:
        super().__init__(standby, FOLLOWER)
        standby.clients[FOLLOWER] = self
        self._primary, self._draw = primary, standby.world.random
        self.is_cut_off = False
        self._link = Link(standby.order.start, bytes(32).hex())
        """What `f + 1` servers of the standby have last confirmed."""
        self.restart()
        self._tick()

    def restart(self) -> None:
        """Forget all offers, and continue from the standby's position."""
        self._membership = self._primary.order.memberships[-1]
        self._collector = Collector(self.position(), self._membership.f + 1)
        self._pieces, self._call = deque[tuple[Follow, bytes]](), None

    def position(self) -> Link:
        """Return the highest link that `f + 1` servers of the standby have stated."""
        claims = [one.core.status().copied for one in self._cell.correct if one.is_up]
        vouched = [one for one in claims if one and claims.count(one) > self._cell.order.memberships[-1].f]
        self._link = max([self._link, *(Link(one.position, one.chain.hex()) for one in vouched)])
        return self._link

    @property
    def has_gap(self) -> bool:
        """Whether too few correct servers can ever supply the standby's next update."""
        servers = [one for one in self._primary.correct if one.id in self._membership.weights]
        return sum(not one.archive.lacks(self._cell.order.copied + 1) for one in servers) <= self._membership.f

    def _tick(self) -> None:
        if not self.core.is_member:
            return
        self._world.after(POLL_US, self._tick)
        is_overtaken = self._cell.order.copied > self._collector.end.through < self.position().through
        if is_overtaken or self._membership is not self._primary.order.memberships[-1]:
            self.restart()
        for server in () if self.is_cut_off else self._primary.servers.values():
            is_member = server.is_up and self._membership.server_keys.get(server.id) == server.key
            if is_member and not self._collector.has_offer(server.id):
                self._poll(server)
        self._copy()

    def _poll(self, server: PairedServer) -> None:
        segment = server.archive.following(after := self._collector.end.through)
        if segment.through == after:
            return
        if server.mutator is not None:
            self._primary.note("forged offer")
            forged = [one._replace(data=WRONG_PART) for one in segment.records]
            segment = segment._replace(records=(forged, segment.records[1:], segment.records)[after % 3])
        server.context.outbox.when_durable(partial(self._offer, server, self._collector, offer_of(segment, 0)))

    def _offer(self, server: PairedServer, collector: Collector, offer: Offer) -> None:
        if server.is_correct:
            logged = self._primary.order.results_through(server.context.history.logged_slot)
            require(offer.through <= logged, "Y1: an offered update is in the log", f"{server.address}: {offer}")
        self._world.after(self._draw.randrange(POLL_US), partial(collector.add, server.id, offer))

    def _copy(self) -> None:
        if self._call is not None and self._call.outcome is None:
            return
        if self._call is not None and (self._call.outcome, self._call.reply) != (Outcome.ANSWERED, b""):
            self.restart()
        if not self._pieces:
            self._pieces += self._commands(self._collector.start, self._collector.take())
        self._call = self._order(*self._pieces.popleft()) if self._pieces else None

    def _commands(self, start: Link, segment: Segment) -> list[tuple[Follow, bytes]]:
        """The updates are small, so some segments are cut for a lower limit than the standby has."""
        membership = self.core.membership
        if segment.records and membership.rules.checkpoint_slots >= 4 and self._draw.random() < 0.3:
            limit = (max(len(one.data) for one in segment.records) + UPDATE_OVERHEAD_BYTES) // 2
            membership = replace(membership, rules=replace(membership.rules, request_bytes_max=limit))
        commands = [piece for pieces, _ in commands_for(membership, segment, start) for piece in pieces]
        if any(follow.offset for follow, _ in commands):
            self._primary.note("range in pieces")
        return commands

    def _order(self, follow: Follow, attachment: bytes) -> Call:
        self.calls.append(call := Call(FOLLOWER, b"", self._world.now_us))
        self.core.submit_command(len(self.calls) - 1, follow, (attachment,), self._world.now_ms)
        self._pass()
        return call

    def make_mistake(self) -> None:
        """Order a wrong update, in a command that fits the standby in all respects but one."""
        link, mistake = self.position(), self._draw.choice(MISTAKES)
        follow = Follow(self._primary.first.cell_id, link.through, link.through + 1, bytes.fromhex(link.digest), WRONG)
        changes = ({"after": 0}, {"after": 1000, "through": 1001}, {"history": WRONG}, {"chain_after": WRONG})
        follow = replace(follow, **changes[MISTAKES.index(mistake)])
        self._primary.note(mistake)
        self._order(*pieces_of(self.core.membership, follow, [CopiedUpdate(follow.through, 1, WRONG_PART)])[0])
