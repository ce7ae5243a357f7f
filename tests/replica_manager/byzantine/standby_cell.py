"""A lockstep cell that is a standby, with the test as its follower."""

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from agreement.pbft.certificates import Signatures
from agreement.pbft.following import CopiedUpdate, pieces_of
from agreement.pbft.membership import FOLLOWER, Copied, Role
from agreement.pbft.messages import Follow
from replica_manager.byzantine.client_messages import Confirmed
from replica_manager.byzantine.core import ByzantineCore
from replica_manager.byzantine.output import Output
from replica_manager.byzantine.standby import as_standby
from tests.agreement.pbft.fake_signer import FakeSigner, key_of
from tests.replica_manager.byzantine.lockstep import START_US, Cell, Server

HISTORY, START = b"h" * 32, Copied(100, START_US - 5000)


class Archive:
    """An `UpdateSink` in memory."""

    def __init__(self) -> None:
        self.updates: list[CopiedUpdate] = []
        self.position = self.lost_through = 0

    def add_update(self, sequence: int, time_us: int, update: bytes, label: str = "") -> None:
        if sequence > self.position:
            self.updates.append(CopiedUpdate(sequence, time_us, update))
        self.advance(sequence)

    def advance(self, sequence: int) -> None:
        self.position = max(self.position, sequence)

    def skip_to(self, sequence: int) -> None:
        if sequence > self.position:
            self.position = self.lost_through = sequence


class WatchedCore(ByzantineCore):
    """Keeps what it has archived and confirmed."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        self.archived, self.confirmations = Archive(), list[Confirmed]()
        super().__init__(*arguments, **options, archive=self.archived)

    def take_output(self) -> Output:
        output = super().take_output()
        self.confirmations += filter(None, [output.confirmed])
        return output


class StandbyCell(Cell):
    def __init__(self, *, history: bytes = HISTORY, start: Copied = START, **options: Any) -> None:
        super().__init__(core_type=WatchedCore, **options)
        self.first, self.history = as_standby(self.first, history, start, key_of(FOLLOWER)), history
        self._clients = Signatures(FakeSigner(*self.first.client_keys.values(), key_of(FOLLOWER, 1)))
        self.servers = [Server(self, one.id, self.settings) for one in self.servers]
        self.position, self.rows = start.position, dict[bytes, bytes]()
        """What `copy` has sent."""
        self.run(100)

    def order(self, follow: Follow, piece: bytes) -> str:
        """Return the refusal."""
        request = self.submit(piece, client=FOLLOWER, command=follow)
        self.run_until(lambda: self.is_answered(request))
        (reply,) = {one.reply for one in self.results(request).values()}
        return reply.decode()

    def follow(self, after: int, through: int, updates: Sequence[CopiedUpdate] = (), **fields: Any) -> str:
        """Order the pieces of a range up to the first refusal, and return that."""
        pieces = pieces_of(self[0].core.membership, replace(Follow(self.history, after, through), **fields), updates)
        return next(filter(None, (self.order(*piece) for piece in pieces)), "")

    def copy(self, count: int, time_us: int = START_US) -> None:
        """Order this many ranges, each of a write between two operations that have changed nothing."""
        for _ in range(count):
            after, key = self.position, b"k%d" % self.position
            assert self.follow(after, after + 3, [CopiedUpdate(after + 2, time_us, key + b" v")]) == ""
            self.position, self.rows[key] = after + 3, b"v"

    def confirmed(self) -> list[int]:
        """Return the position that each server has last sent to its clients."""
        return [one.core.confirmations[-1].copied.position for one in self.servers]

    def change(self, **changes: Any) -> None:
        self.reconfigure(pairing=replace(self[0].core.membership.pairing, **changes))

    def promote(self) -> None:
        self.change(role=Role.SERVING)
