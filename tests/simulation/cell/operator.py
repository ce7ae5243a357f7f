"""The operator, who decides about requests that the cell holds."""

from replica_manager.core.cell.state import is_reviving
from replica_manager.core.execution.request_log import RequestRecord
from tests.simulation.cell.budget import Budget
from tests.simulation.cell.domain_checkers import present_voters
from tests.simulation.cell.history import History
from tests.simulation.cell.server import SimulatedServer
from tests.simulation.cell.world import World

LOOK_US = 100_000
REACTION_US = 500_000
"""From the alarm to the decision, at least."""
ANSWER_US = 3_000_000
"""A decision without an answer for so long is given again."""


def open_records(server: SimulatedServer) -> list[RequestRecord]:
    """Return the requests that are not stable on a server."""
    records = server.core.parts.requests.records(server.core.parts.buffer.prefix + 1)
    return [record for record in records if record.stable_digest is None]


class Operator:
    """Skips or retries held requests."""

    def __init__(self, world: World, budget: Budget, history: History) -> None:
        """Nothing is held."""
        self._world = world
        self._budget = budget
        self._history = history
        self._token = 0
        self._ordered_us = 0
        self._sequence = 0
        self.has_lost = False
        """Whether so many domains died of a request that too few are left to vote: an operator would import a state."""

    def watch(self) -> None:
        """Look now and then until the poisonous request was dealt with."""
        if self._budget.remaining[0].options.resolves_held:
            self._watch_one()
            return
        self._look()
        if not self._is_over():
            self._world.after(LOOK_US, self.watch)

    def _watch_one(self) -> None:
        """The cell decides by itself."""
        self._help()
        if self._history.held and not self._may_hold_more() and self._budget.is_whole():
            self._budget.end_poison()
        else:
            self._world.after(LOOK_US, self._watch_one)

    def _may_hold_more(self) -> bool:
        return any(record.deadly_at for server in self._budget.remaining for record in open_records(server))

    def watch_all(self) -> None:
        """Look until the run ends, in a cell that decides by itself."""
        self._help()
        self._world.after(LOOK_US, self.watch_all)

    def _help(self) -> None:
        """Remove the cause of a request that the cell may not skip; it has to find out by itself that it is gone."""
        for server in (one for one in self._budget.remaining if one.is_serving):
            resolving = server.core.parts.resolver
            for record in filter(None, (resolving.held_by_restart(), *open_records(server)[:1])):
                if record.is_held and record.payload in self._history.lethal and resolving.may_be_answered(record):
                    self._history.lethal.discard(record.payload)
                    self._history.event(server.number, "operator needed")

    def _undecided(self) -> list[int]:
        """Return the numbers that wait for a decision, in their order."""
        decided = {one.sequence for one in self._history.resolutions.values() if not one.objection}
        return sorted(self._history.held.keys() - decided)

    def _is_over(self) -> bool:
        if self.has_lost:
            return True  # the cell is beyond its bound, so no further fault is injected
        if self._history.held and not self._undecided() and not self._may_hold_more() and self._budget.is_whole():
            self._budget.end_poison()
            return True
        return False

    def _look(self) -> None:
        servers = self._budget.remaining
        for server in servers:
            cell = server.core.cell
            if not is_reviving(cell) and len(present_voters(server)) < cell.threshold:
                self.has_lost = True
        resolution = self._history.resolutions.get(self._token)
        is_answered = resolution is not None or self._world.now_us >= self._ordered_us + ANSWER_US
        for sequence in self._undecided()[:1]:
            is_time = self._world.now_us >= self._history.held[sequence] + REACTION_US
            if is_time and (not self._token or is_answered):
                # A number that could not be skipped is tried once more.
                is_refused = resolution is not None and bool(resolution.objection)
                self._decide(sequence, "retry" if is_refused else None)

    def _decide(self, sequence: int, action: str | None) -> None:
        draw = self._world.random
        # Most cells of the newest version skip by themselves.
        favoured = "retry" if is_reviving(self._budget.remaining[0].core.cell) else "skip"
        chosen = action or draw.choice(("skip", favoured, "retry"))
        if chosen == "retry":
            self._history.lethal.clear()  # the cause was removed
        self._token += 1
        self._ordered_us = self._world.now_us
        server = draw.choice(self._budget.remaining)
        if is_reviving(server.core.cell) and not server.is_serving:
            return  # it is given again
        server.core.order_resolution(sequence, chosen, self._token)
        server.touch()
