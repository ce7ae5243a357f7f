"""Rules that are removed one at a time, to show that random seeds and the checkers notice."""

from typing import Any, NamedTuple

from replica_manager.byzantine.donor import Donor
from replica_manager.byzantine.passive import Passive
from replica_manager.core.transfer.filling import Filling
from tests.agreement.pbft import removed_rules
from tests.agreement.pbft.removed_rules import Removal, edit
from tests.simulation.byzantine.situations import RARE

REMOVALS: dict[str, Removal] = {
    **removed_rules.REMOVALS,
    "unchecked_update": edit(Passive._adopt, " and self._is_verified(update)", ""),
    "unchecked_part": edit(
        Filling.take,
        "part_digest(self.point, index, is_last, data) == self._digests[index]",
        "is_last == (index == len(self._digests) - 1)",
    ),
    "no_state_at_limit": edit(Donor.on_heartbeat, "self._serve_at_limit()", "pass"),
}


class Canary(NamedTuple):
    """How a removal is found."""

    rule: str
    """A regular expression for the checker's message."""
    steered: dict[str, Any]
    """Options that make the situation frequent, so that a few dozen seeds suffice. The schedule stays random."""


_FOUR = {"weights": (1, 1, 1, 1), "f": 1, "is_best_effort": False, "recovery_interval_ms": 0}
_LIAR = _FOUR | {"adversary": "mutator"}
_VIEW_STORM = {"faults": ("views",) * 4, "view_losses": ("Prepare", "Commit"), "faults_ms": 3000, "checkpoint_slots": 5}
_STATE = "the state is the fold"

CANARIES = {
    "quorum_less_one": Canary("one digest per slot", _FOUR | {"adversary": "twins"}),
    "weak_certificate_of_f": Canary(_STATE, _LIAR | {"is_rebft": True, "attacks": ("updates",)}),
    "vote_before_sync": Canary("no conflicting votes", _FOUR | {"faults": ("restart",) * 3, "sync_ms": 30}),
    "lowest_certificate": Canary("one digest per slot", _LIAR | _VIEW_STORM | {"attacks": ("view changes",)}),
    "empty_batch_for_prepared": Canary("one digest per slot", _FOUR | {"faults": ("views",)}),
    "unchecked_update": Canary(_STATE, _LIAR | {"is_rebft": True, "attacks": ("updates",)}),
    "unchecked_part": Canary(_STATE, _FOUR | RARE["rejected part"]),
    "no_decided": Canary("liveness", _LIAR | {"attacks": ("omission",), "faults": ("partition",)}),
    "no_state_at_limit": Canary(
        "liveness",
        _LIAR | {"attacks": ("checkpoints",), "faults": ("isolation",), "checkpoint_slots": 2, "history_slots": 1},
    ),
}
