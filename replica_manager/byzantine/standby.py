"""What the server of a standby cell tells its clients, and the first membership of such a cell.

Rules: `docs/internals/rules.md`, Y3 and Y5.
"""

from functools import partial

from agreement.pbft.membership import Copied, Membership, Pairing, Role, Source
from replica_manager.byzantine.client_messages import AskRole, Confirmed, NotPromoted
from replica_manager.byzantine.context import Context
from replica_manager.byzantine.settings import Application


def as_standby(first: Membership, history: bytes, start: Copied, follower: bytes) -> Membership:
    """Turn the first membership of a new cell into that of a standby. This changes its cell id.

    Args:
        history: the primary's cell id.
        start: the last position in the backup that the cell imports, the service's time, and the chain's digest there.
        follower: the follower's public key.
    """
    assert first.epoch == 0, "Y2: only a new cell can become a standby"
    source = Source(history, start, follower, has_own_clock=Application.of(first).clock_start_us > 0)
    return first.with_pairing(Pairing(Role.STANDBY, source))


class Confirming:
    """States the copied position once it is in the log, and denies a promotion while this server can."""

    def __init__(self, context: Context) -> None:
        self._context, self._source = context, context.agreement.epochs.first.pairing.source
        self._seen: Copied | None = None
        self.confirmed: Confirmed | None = None
        """The last statement. None unless the cell is or was a standby."""

    def pump(self) -> None:
        """Confirm a new position as soon as all writes so far are durable."""
        agreement = self._context.agreement
        if self._source is not None and (copied := agreement.history.ledger.copied) not in (None, self._seen):
            assert copied is not None
            self._seen = copied
            agreement.outbox.when_durable(partial(self._confirm, Confirmed(self._source.history, copied)))

    def _confirm(self, confirmed: Confirmed) -> None:
        self.confirmed = self._context.output.confirmed = confirmed

    def repeat(self) -> None:
        """Send the last statement again, because links are lossy. After the promotion, its handover has the cut."""
        if self._context.agreement.membership.pairing.role is Role.STANDBY:
            self._context.output.confirmed = self.confirmed

    def on_ask(self, client: str, ask: AskRole) -> None:
        """Answer if the cell is a standby in the client's epoch, and this server has not delivered that epoch's end.

        Unlike a read, this need not wait for the floor (F1). A promoted cell executes nothing before its handover, for
        which a quorum has logged the end of the epoch. One correct server of any other quorum then stays silent.
        """
        context = self._context
        if context.agreement.membership.pairing.role is Role.STANDBY and context.replica.can_vouch(ask.epoch):
            context.output.replies.append((client, NotPromoted(ask.random, ask.epoch)))
