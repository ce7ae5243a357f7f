"""Rules of roll-outs taken out, one at a time."""

from replica_manager.core.cell.rollouts import RollOut, RollOuts
from replica_manager.core.recovery.fresh_domain import FreshNeed
from tests.simulation.cell.canary import Canary, in_part
from tests.simulation.cell.images import FIRST_IMAGE
from tests.simulation.cell.options import Options
from tests.simulation.cell.planted_faults import in_cell


class TrustsEveryImage(RollOut):
    """An image needs no votes."""

    __slots__ = ()

    def needs_proof(self, server: int) -> bool:
        """Go on with the next domain at once."""
        return False


class RollsOutAtOnce(RollOuts):
    """Has such roll-outs."""

    def begin(self, token: int, targets: dict[int, str], position: int) -> RollOut:
        """Begin one."""
        begun = super().begin(token, targets, position)
        begun.__class__ = TrustsEveryImage
        return begun


class BootsWhatIsNewest(FreshNeed):
    """Boots the image that was ordered last, whatever has come of it."""

    @property
    def image(self) -> str:
        """Return what was wanted last."""
        roll_outs = self._cell.roll_outs
        newest = roll_outs.current or next(reversed(roll_outs.ended), None)
        return (newest and newest.targets.get(self._server)) or super().image


class BootsWhatWasFirst(FreshNeed):
    """Forgets, when a roll-out has ended, which image it has brought in."""

    @property
    def image(self) -> str:
        """Return the first image, but for a roll-out."""
        return FIRST_IMAGE if self._cell.roll_outs.current is None else super().image


def _rolls_and_replaces(options: Options) -> bool:
    return options.roll_outs > 0 and options.domain_kills + options.domain_faults + options.recoveries > 0


def _rolls_badly(options: Options) -> bool:
    return options.bad_roll_outs > 0


ROLL_OUT_CANARIES = {
    "trusts-every-image": Canary(in_cell("roll_outs", RollsOutAtOnce), "^an unproven image", _rolls_badly),
    "boots-what-is-newest": Canary(in_part("need", BootsWhatIsNewest), "^an unproven image", _rolls_badly),
    "boots-what-was-first": Canary(in_part("need", BootsWhatWasFirst), "^images", _rolls_and_replaces),
}
