"""A cell state that a test takes through the steps of a roll-out."""

from replica_manager.core.cell.entries import (
    DomainReady,
    NextBooted,
    RecoveryBegun,
    RecoveryPoint,
    RollOutBegun,
    SettleImage,
    Switch,
)
from replica_manager.core.cell.recoveries import RESILIENT, Recovery
from replica_manager.core.cell.rollouts import RollOut, RollPlan, RollStep
from replica_manager.core.cell.state_points import RECOVERY
from replica_manager.core.cell.transitions.rollout import plan_of
from replica_manager.protocol.identifiers import DomainId
from tests.replica_manager.core.cell.ordered_cell import OrderedCell

FRESH = DomainId("s0.g3")
OLD, NEW = "image-1", "image-2"


class Cell(OrderedCell):
    """The steps of a roll-out. All servers start on one image."""

    def __init__(self, f: int = 1, *, is_settled: bool = True) -> None:
        super().__init__(f)
        if is_settled:
            for server in range(f + 1):
                self.order(SettleImage(server, OLD, 1))

    def roll(self, *servers: int, token: int = 5) -> RollOut:
        self.order(RollOutBegun(token, [(server, NEW) for server in servers]))
        current = self.state.roll_outs.current
        assert current is not None
        return current

    def prove(self, domain: DomainId) -> RollOut:
        """Server 0's active domain is on the new image, and has to prove it."""
        current = self.roll(0, 1)
        self.state.table.records[domain] = self.state.domains[domain]._replace(image=NEW)
        current.proving = domain
        return current

    def finish_roll_out(self, image: str) -> None:
        """The state after a roll-out that has brought every domain to `image`."""
        self.state.roll_outs.settled = dict.fromkeys(self.state.members, image)
        for record in list(self.state.domains.values()):
            self.state.table.note_image(record, image, 1)

    def plan(self) -> RollPlan:
        """What the roll-out needs next."""
        current = self.state.roll_outs.current
        assert current is not None
        return plan_of(self.state, current)

    def step(self) -> Recovery:
        """Its next step begins."""
        step = self.plan()
        assert isinstance(step, RollStep)
        number = self.state.recoveries.begun_count + 1
        self.order(RecoveryBegun(RESILIENT, number, 0, step.server, step.place.value, step.image))
        current = self.state.recoveries.current
        assert current is not None
        return current

    def replace(self, fresh: DomainId) -> None:
        """A step as far as its fresh domain has taken its place."""
        step = self.step()
        self.order(NextBooted(fresh, step.number, step.image, 1))
        self.order(RecoveryPoint(RECOVERY, self.state.sequence, step.number))
        self.order(DomainReady(fresh, self.state.open_point, self.state.sequence))
        self.order(Switch(fresh, self.state.sequence))
