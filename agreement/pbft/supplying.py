"""Answers the requests of servers that catch up. Each peer has a budget, so that none can keep this server busy."""

from agreement.pbft.context import Context
from agreement.pbft.messages import FETCHED_SLOTS_MAX, Decided, Fetch, Fetched
from agreement.pbft.slots import Slots

ANSWER_BYTES = 1024 * 1024
"""An answer is at most this large, unless it is a single slot."""
BUDGET_BYTES = 4 * 1024 * 1024
"""What a peer may be sent per heartbeat. An overdraft is paid off first."""
ANSWER_COST_MIN = BUDGET_BYTES // 16


class Supplying:
    """Serves `Fetch` from the log and from the open slots."""

    def __init__(self, context: Context, slots: Slots) -> None:
        self._context, self._slots = context, slots
        self._spent: dict[int, int] = {}
        self._postponed: dict[int, Fetch] = {}

    def on_fetch(self, sender: int, fetch: Fetch) -> None:
        """Answer now, or at a later heartbeat. A newer request replaces a postponed one."""
        spent = self._spent.get(sender, 0)
        if spent >= BUDGET_BYTES:
            self._postponed[sender] = fetch
            return
        answer = self._answer(fetch)
        size = self._size(fetch.slot, len(answer.decisions)) + (answer.batch.size if answer.batch else 0)
        self._spent[sender] = spent + max(size, ANSWER_COST_MIN)
        self._context.outbox.send([sender], answer)

    def on_heartbeat(self) -> None:
        """Renew the budgets."""
        self._spent = {server: spent - BUDGET_BYTES for server, spent in self._spent.items() if spent > BUDGET_BYTES}
        postponed, self._postponed = self._postponed, {}
        for server, fetch in postponed.items():
            self.on_fetch(server, fetch)

    def _size(self, first: int, count: int) -> int:
        history = self._context.history
        return history.bytes_after(first - 1) - history.bytes_after(first - 1 + count)

    def _answer(self, fetch: Fetch) -> Fetched:
        history = self._context.history
        if fetch.wants_state:
            return Fetched(fetch.slot, state=history.states.get(fetch.slot))
        decisions: list[Decided] = []
        for number in range(fetch.slot, fetch.slot + FETCHED_SLOTS_MAX):
            decided = history.decided(number)
            if decided is None or (decisions and self._size(fetch.slot, len(decisions) + 1) > ANSWER_BYTES):
                break
            decisions.append(decided)
        slot = self._slots.known.get(fetch.slot)
        batch = None if decisions or slot is None else slot.batches.get(fetch.digest)
        return Fetched(fetch.slot, tuple(decisions), batch)
