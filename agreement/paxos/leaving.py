"""Keeps a server in its configuration until another server has learned of its departure.

A removed server exits or sets its log aside. If it did so as soon as it had counted the votes, the cell could stall:

1. The witness is down. s0 and s1 vote for `ServerLeft(s0)`, and s0 counts both votes.
2. The vote of s0 is lost on its way to s1, and s0 exits.
3. s1 would be a quorum of the next configuration by itself. It cannot learn that, because it is no quorum of this one.

The departing server therefore does not deliver its own `ServerLeft` on the strength of votes. It goes on as an acceptor
and repeats the decision, which a server in a later configuration answers with `Superseded`. This cannot harm safety:
to the others, it is a server that has yet to hear of a decision.

Source: docs/protocol.md, S9: handing over a departure.
"""

from collections.abc import Callable

from agreement.changes import Batch, ServerLeft
from agreement.identifiers import Ballot, MemberId
from agreement.paxos.context import Context
from agreement.paxos.messages import Decision


class Leaving:
    """Holds back the decided slot that removes this server."""

    def __init__(self, context: Context, has_stopped: Callable[[MemberId], bool]) -> None:
        """`has_stopped(server)` returns whether the incarnation in the configuration is known never to run again."""
        self._context = context
        self._has_stopped = has_stopped
        self._decision: Decision | None = None
        self._held: tuple[int, bytes, Batch] | None = None
        self._since_ms = self._sent_ms = 0

    def maybe_hold(self, ballot: Ballot, slot: int, raw: bytes, batch: Batch) -> bool:
        """Hold back a slot that is decided in `ballot`, if it removes this server. Return whether it is held."""
        context, change = self._context, batch.change
        if not isinstance(change, ServerLeft) or change.server != context.own.number:
            return False
        if self._decision is None:
            self._decision = Decision(context.number, context.identity.incarnation, ballot, slot)
            self._held, self._since_ms = (slot, raw, batch), context.now_ms
            self._send()
        return True

    def release(self) -> tuple[int, bytes, Batch] | None:
        """Stop waiting. Return the held slot with its encoded and decoded batch, if there is one."""
        held, self._held, self._decision = self._held, None, None
        return held

    @property
    def is_in_vain(self) -> bool:
        """Whether a slot is held, but no server is left that could learn of it."""
        return self._held is not None and all(map(self._has_stopped, self._context.peers))

    def has_waited(self, for_ms: int) -> bool:
        """Return whether a slot has been held for at least `for_ms`."""
        return self._held is not None and self._context.now_ms - self._since_ms >= for_ms

    @property
    def next_timer_ms(self) -> int | None:
        """When `on_timer` is next due, or None."""
        return None if self._decision is None else self._sent_ms + self._context.settings.heartbeat_ms

    def on_timer(self) -> None:
        """Repeat the decision, if that is due."""
        due_ms = self.next_timer_ms
        if due_ms is not None and self._context.now_ms >= due_ms:
            self._send()

    def _send(self) -> None:
        assert self._decision is not None, "a slot is held"
        self._sent_ms = self._context.now_ms
        self._context.send_to_peers(self._decision)
