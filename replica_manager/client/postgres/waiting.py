"""What the sessions of a front wait for: the turn to run a transaction, and advisory locks.

The turn only spares transactions their conflicts. They are serializable without it, because a domain checks all
results of a transaction against the state on which it commits.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable
from typing import Protocol

CHECK_S = 0.1


class Holder(Protocol):
    """A session."""

    def gives_way(self) -> bool:
        """Called every `CHECK_S` while another session waits. Return True to give up the turn."""
        ...


class Turn:
    """Is given to one session at a time, in the order of arrival."""

    def __init__(self) -> None:
        self.holder: Holder | None = None
        self.locked: set[bytes] = set()
        """A query with one of these words waits too. Otherwise the domains would roll the holder back to answer it."""
        self._waiting: dict[Holder, asyncio.Future[None]] = {}
        self._loop = asyncio.get_running_loop()
        self._is_checking = False

    async def take(self, session: Holder) -> None:
        """Wait for the turn. `release` must follow, even after a cancellation."""
        if self.holder is None or self.holder is session:
            self.holder = session
            return
        given = self._waiting[session] = self._loop.create_future()
        if not self._is_checking:
            self._is_checking = True
            self._loop.call_later(CHECK_S, self._check)
        await given

    def release(self, session: Holder) -> None:
        """Pass the turn on, if the session has it."""
        if self.holder is session:
            self.holder, self.locked = None, set()
        while self.holder is None and self._waiting:
            following = next(iter(self._waiting))
            if not (given := self._waiting.pop(following)).done():
                self.holder = following
                given.set_result(None)

    def _check(self) -> None:
        self._waiting = {session: given for session, given in self._waiting.items() if not given.done()}
        if self._waiting and self.holder is not None and self.holder.gives_way():
            self.release(self.holder)
        self._is_checking = bool(self._waiting)
        if self._is_checking:
            self._loop.call_later(CHECK_S, self._check)


class AdvisoryLocks:
    """The locks of all sessions. The functions in `install.sql` decide from `view`, and report their calls."""

    def __init__(self) -> None:
        self.version = 0
        self._held: dict[tuple[int, bool], Counter[str]] = {}
        """By process id, and by whether the locks end with the transaction."""
        self._changed = asyncio.Event()

    def view(self, process_id: int) -> dict[str, list[str]]:
        """Return the part of a step's context."""
        others = [lock for (holder, _), locks in self._held.items() if holder != process_id for lock in locks]
        return {"own": list(self._held.get((process_id, False), ())), "others": others} if self._held else {}

    def record(self, process_id: int, calls: Iterable[str]) -> None:
        """Carry out the calls of a step."""
        for function, _, lock in (call.partition(" ") for call in calls):
            locks = self._held.setdefault((process_id, "xact" in function), Counter())
            locks[lock] += -1 if "unlock" in function else 1
            if locks[lock] <= 0:
                del locks[lock]
            if function == "unlock_all" or not locks:
                del self._held[process_id, "xact" in function]
            self._notify()

    def release(self, process_id: int, *, of_transaction: bool) -> None:
        """Release the locks of a transaction, or the other locks of its session."""
        if self._held.pop((process_id, of_transaction), None):
            self._notify()

    async def change_after(self, version: int) -> None:
        """Wait until the locks are no longer those of `version`."""
        if version == self.version:
            await self._changed.wait()

    def _notify(self) -> None:
        self.version += 1
        self._changed.set()
        self._changed.clear()
