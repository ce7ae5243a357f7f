"""A standby with `pbft` or `rebft`, which orders the primary's updates as `Follow` commands."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

from msgspec.structs import replace

from agreement.pbft import following
from agreement.pbft.following import CopiedUpdate
from agreement.pbft.membership import FOLLOWER, Membership, Role
from agreement.pbft.messages import AgreementState, Follow, Reconfigure
from replica_manager.admin.byzantine.orders import ask_servers, current_membership, give_command, needed_count, polls
from replica_manager.admin.members import start_thread
from replica_manager.client.voting_client import (
    Credentials,
    VotingClient,
    client_ports,
    settings_of,
)
from replica_manager.client.voting_client import NewSocket as NewSocket
from replica_manager.config import signing_files
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlUnavailable
from replica_manager.protocol.control_methods import Control
from replica_manager.protocol.control_results import CopiedPoint
from replica_manager.protocol.requests import Outcome
from replica_manager.records.archive.chain import Link
from replica_manager.records.archive.segment import Segment
from replica_manager.records.standby_pair import Pair, StandbyError
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.state.standby.target import Promoted, Refused

EPOCH_S = 60.0


class VotingTarget:
    """A `Target`. A reply to `Follow` leaves a server only once its slot is in the log, so each position is durable."""

    def __init__(
        self, config: Config, pair: Pair, start: Callable[[ImportedState], object], new_socket: NewSocket | None = None
    ) -> None:
        """`start` replaces the standby's cell by a new one that imports a state."""
        self._config, self._pair, self._start, self._new_socket = config, pair, start, new_socket
        self._session: _Session | None = None
        self._link = pair.base

    def create(self, state: ImportedState) -> None:
        """See `Target`. The first membership follows from the record of the pair."""
        self._start(state)

    def position(self) -> Link:
        client = self._session.client if self._session else None
        if client is None or client.membership.is_serving or len(client.core.connected) < client.membership.weak_count:
            self._link = self.look()
            self._session = self._session or _Session(self._new_client())
        return self._link

    def _new_client(self) -> VotingClient:
        credentials = Credentials.read(key_directory(config := self._config), FOLLOWER)
        return VotingClient(credentials, client_ports(config), settings_of(config), new_socket=self._new_socket)

    def look(self) -> Link:
        """See `Target`. It does not use the follower's key, for which a server keeps only one link."""
        membership, name = self._standby_membership(), self._config.cell.name
        stated = self._statements(membership)
        counts = Counter(Link(answer.position, answer.chain.hex()) for answer in stated.values())
        if not (links := [value for value, count in counts.items() if count >= needed_count(self._config, membership)]):
            raise ControlUnavailable(f"too few servers of {name} state the same position", "see its `spare status`")
        return max(links)

    def _statements(self, membership: Membership) -> dict[int, CopiedPoint]:
        members = [server.id for server in self._config.server if server.id in membership.weights]
        answers = ask_servers(self._config, Control.copied(), members)
        return {server: point for server, point in answers.items() if point is not None}

    def _standby_membership(self) -> Membership:
        if (membership := self._membership()).pairing.role is not Role.STANDBY:
            raise Promoted(f"cell {self._config.cell.name} has been promoted")
        return membership

    def _membership(self) -> Membership:
        membership = current_membership(self._config)
        if (source := membership.pairing.source) is None or source.start.chain.hex() != self._pair.history:
            raise Refused("history", f"cell {self._config.cell.name} was not created as this standby")
        return membership

    def apply(self, segment: Segment, start: Link) -> None:
        assert self._session is not None, "`position` comes first"
        for pieces, end in commands_for(self._session.client.membership, segment, start):
            if (refusal := self._session.order(pieces)) == following.PIECE_MISSING:
                refusal = self._session.order(pieces)  # The next checkpoint is now far enough.
            if refusal:
                message = f"the standby does not take the updates after {self._link.through}: {refusal}"
                raise Refused("history", message) if refusal == following.OTHER_HISTORY else StandbyError(message)
            self._link = end

    def rehearse(self, *, needs_majority: bool = True) -> int:
        """See `Target`. A new epoch needs all that a promotion does: the operator's key, a quorum, and its domains."""
        config, membership = self._config, self._standby_membership()
        self._require_quorum(membership)
        copied = change_pairing(config, epoch_min=membership.epoch + 1).copied
        assert copied is not None
        return copied.position

    def _require_quorum(self, membership: Membership) -> None:
        if not membership.is_quorum(stated := self._statements(membership)):
            message = f"cell {self._config.cell.name} could not serve: only {len(stated)} of its servers answer"
            raise StandbyError(message, "see its `spare status`, and then repeat the command")

    def promote(self) -> int:
        if (membership := self._membership()).is_serving:
            self._require_quorum(membership)
        copied = change_pairing(self._config, role=Role.SERVING).copied
        assert copied is not None
        return copied.position

    def close(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            session.close()


def commands_for(
    standby: Membership, segment: Segment, start: Link
) -> Iterator[tuple[list[tuple[Follow, bytes]], Link]]:
    """Cut a segment into ranges that fit a request, or have one update. Yield the commands and the end of each."""
    assert standby.pairing.source is not None
    records, first = segment.records, 0
    while start.through < segment.through:
        last, size = first, 0
        while last < len(records):
            size += len(records[last].data) + following.UPDATE_OVERHEAD_BYTES
            if last > first and size > standby.rules.request_bytes_max:
                break
            last += 1
        end = start.extended(
            records[first:last], records[last].sequence - 1 if last < len(records) else segment.through
        )
        chains = bytes.fromhex(start.digest), bytes.fromhex(end.digest)
        follow = Follow(standby.pairing.source.history, start.through, end.through, *chains)
        updates = [CopiedUpdate(record.sequence, record.time_us, record.data) for record in records[first:last]]
        try:
            yield following.pieces_of(standby, follow, updates), end
        except ValueError as error:
            raise StandbyError(str(error)) from error
        start, first = end, last


def change_pairing(config: Config, *, epoch_min: int = 0, **changes: Any) -> AgreementState:
    """Change a cell's pairing, unless it is so already. Return the state with which its newest epoch has begun.

    A cell below `epoch_min` begins a new epoch even without a change.

    Raises:
        ControlError: the operator's key is missing, or the cell does not order the change.
    """
    signed_epoch, directory = -1, key_directory(config)
    for _ in polls(EPOCH_S, lambda: f"cell {config.cell.name} has not begun a new epoch", "repeat the command"):
        now = current_membership(config)
        if (wanted := replace(now.pairing, **changes)) == now.pairing and now.epoch >= epoch_min:
            break
        if objection := now.pairing.objection_to(wanted):
            raise StandbyError(f"cell {config.cell.name}: {objection}")
        if signed_epoch < now.epoch:
            give_command(config, now, Reconfigure(now.successor(pairing=wanted)))
            signed_epoch = now.epoch
    handovers = signing_files.read_trust(directory, signing_files.read_membership(directory))
    if len(handovers) < now.epoch:
        raise StandbyError(f"the handover cannot be stored in {directory}", "make it writable, and repeat the command")
    return handovers[-1].state if handovers else AgreementState(now)


class _Session:
    """Runs a client in a thread, so that its links stay open between two commands."""

    def __init__(self, client: VotingClient) -> None:
        self.client, self._is_closed, started = client, asyncio.Event(), Future[asyncio.AbstractEventLoop]()

        async def run() -> None:
            async with client:
                started.set_result(asyncio.get_running_loop())
                await self._is_closed.wait()

        self._thread = start_thread(lambda: asyncio.run(run()))
        self._loop = started.result()

    def order(self, pieces: list[tuple[Follow, bytes]]) -> str:
        """Return why a piece had no effect, or an empty string."""
        for command, attachment in pieces:
            decision = asyncio.run_coroutine_threadsafe(self.client.command(command, (attachment,)), self._loop)
            while not decision.done():
                with contextlib.suppress(TimeoutError):
                    decision.result(1.0)
                if not decision.done() and not self.client.core.is_member:
                    return "the follower's key has been retired"
            outcome, reply = decision.result()
            if reply or outcome is not Outcome.ANSWERED:
                return reply.decode(errors="replace") or f"the outcome is {outcome.name.lower()}"
        return ""

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._is_closed.set)
        self._thread.result()
