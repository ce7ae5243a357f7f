"""Tracks the fault commands of one domain and decides when each is due. No I/O."""

from .orders import FaultKind, FaultOrder, find_orders


class _Armed:
    """A fault command, with the number of occasions seen and of faults injected."""

    def __init__(self, order: FaultOrder) -> None:
        self.order = order
        self._occasions = 0
        self._actions = 0

    @property
    def is_spent(self) -> bool:
        """Whether the command has acted as often as it may."""
        return 0 < self.order.times <= self._actions

    def is_due(self) -> bool:
        """Count an occasion, and return whether to act on it."""
        self._occasions += 1
        since_first = self._occasions - self.order.first
        is_due = since_first >= 0 and since_first % self.order.every == 0
        if not is_due or self.is_spent:
            return False
        self._actions += 1
        return True


class FaultInjector:
    """The fault commands of one domain.

    The snapshot thread may call it in parallel with the main thread. That needs no lock, because each kind is queried
    by only one thread.
    """

    def __init__(self, domain: str) -> None:
        """`domain` is this domain's id in the cell, such as `s0.g1`."""
        self._domain = domain
        self._armed: tuple[_Armed, ...] = ()
        self._numbers: set[int] = set()
        self._staged: dict[int, list[FaultOrder]] = {}

    def rename(self, domain: str) -> None:
        """Take the id of the domain that a saved machine has become."""
        self._domain = domain

    def take_orders(self, data: bytes) -> list[FaultOrder]:
        """Arm and return the commands in `data` that target this domain and have not been seen before."""
        taken = [order for order in find_orders(data) if self._is_mine(order)]
        for order in taken:
            self._numbers.add(order.number)
            is_end = order.kind is FaultKind.BEHAVE
            self._armed = () if is_end else (*self._armed, _Armed(order))
        return taken

    def is_armed(self, *kinds: FaultKind) -> bool:
        """Return whether a command of one of `kinds` is armed."""
        return any(armed.order.kind in kinds for armed in self._armed)

    def will_act(self, *kinds: FaultKind) -> bool:
        """Return whether a command of one of `kinds` is armed and has not acted for the last time."""
        return any(armed.order.kind in kinds and not armed.is_spent for armed in self._armed)

    def due(self, kind: FaultKind) -> FaultOrder | None:
        """Count an occasion for `kind`. Return the command that is due now, if any."""
        due = [armed.order for armed in self._armed if armed.order.kind is kind and armed.is_due()]
        return due[0] if due else None

    def stage(self, sequence: int, *kinds: FaultKind) -> None:
        """Count an occasion for each of `kinds`, and keep the due commands until the response to `sequence` is sent."""
        due = [order for order in map(self.due, kinds) if order is not None]
        if due:
            self._staged.setdefault(sequence, []).extend(due)

    @property
    def has_staged(self) -> bool:
        """Whether any command is waiting for a response to be sent."""
        return bool(self._staged)

    def take_staged(self, sequence: int) -> list[FaultOrder]:
        """Remove and return the commands that were staged for the response to `sequence`."""
        return self._staged.pop(sequence, [])

    def _is_mine(self, order: FaultOrder) -> bool:
        return order.target in (self._domain, self._domain.partition(".")[0]) and order.number not in self._numbers
