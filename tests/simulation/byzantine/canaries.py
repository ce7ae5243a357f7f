"""Rules that are removed one at a time, to show that random seeds and the checkers notice."""

from typing import Any, NamedTuple

from agreement.pbft.catching_up import CatchingUp
from agreement.pbft.pacing import Pacing
from agreement.pbft.pending import Pending
from agreement.pbft.replica import Replica
from replica_manager.byzantine.donor import Donor
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.passive import Passive
from replica_manager.byzantine.recovery import Recovery
from replica_manager.byzantine.skipping import Skipping
from replica_manager.byzantine.transfer import Transfer
from replica_manager.client.voting_core import VotingCore
from replica_manager.core.transfer.filling import Filling
from tests.agreement.pbft import removed_rules
from tests.agreement.pbft.removed_rules import Removal, edit, together
from tests.simulation.byzantine.situations import CALM_AND_BUSY, RARE

REMOVALS: dict[str, Removal] = {
    **removed_rules.REMOVALS,
    "unchecked_update": edit(Passive._adopt, " and self._is_verified(update)", ""),
    "unchecked_part": edit(
        Filling.take,
        "part_digest(self.point, index, is_last, data) == self._digests[index]",
        "is_last == (index == len(self._digests) - 1)",
    ),
    "no_state_at_limit": edit(Donor.on_heartbeat, "self._serve_at_limit()", "pass"),
    "skip_by_quorum": edit(Skipping._may_skip, "sequence == self._allowed and ", ""),
    "promise_after_restart": edit(Skipping._is_unanswered, ", context.restart_slot)", ", 0)"),
    "promise_not_kept": edit(Feed.pump, "if self._journal.barred:", "if False:"),
    "delivered_counts_as_executed": edit(VotingCore._expire, " and flight.summary.command is not None", ""),
    "needless_attachments": edit(Replica._on_forward, "if has_attachments and", "if False and"),
    "no_pacing": edit(Pacing.is_resting, "return ", "return False and "),
    "replacements_relayed": edit(Pending._replace, "self._allow_for(request)", "self._forward(waiting)"),
    "large_requests_repeated": together(
        edit(VotingCore._transfer_ms, "request is None or", "True or"),
        edit(VotingCore._repeat, "flight.holders |= receivers", "pass"),
    ),
    "replacement_restarts_timer": edit(Pending._replace, "self._allow_for(request)", "self._begin_wait(waiting)"),
    "every_slot_is_progress": edit(CatchingUp._note_progress, "slot >= self._context.stable_slot", "True"),
    "no_turns_of_sources": edit(Transfer.on_heartbeat, " or self._is_turn_over", ""),
    "old_domain_counts_for_new": edit(Recovery._reached_slot, "return min(", "return max("),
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
_FRAGILE = {"faults": ("fragile operation",) * 2, "faults_ms": 2000}
_TIMED = {"has_small_buffers": False, "bytes_per_ms": 0}
_LONG = {"faults_ms": 4000, "think_ms": 50, "loss": 0}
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
    "skip_by_quorum": Canary("no answer is taken back", _LIAR | _FRAGILE | {"attacks": ("results",)}),
    "promise_after_restart": Canary("no answer is taken back", _LIAR | _FRAGILE | {"attacks": ("results",)}),
    "promise_not_kept": Canary("no answer is taken back|" + _STATE, _LIAR | _FRAGILE | {"attacks": ("results",)}),
    "delivered_counts_as_executed": Canary(
        "clients see the results",
        _FOUR | {"adversary": "silence", "faults": ("lethal operation",), "is_operator_late": True},
    ),
    "needless_attachments": Canary("no needless attachment", _LIAR | {"attacks": ("commands",), "faults": ()}),
    "no_pacing": Canary("are paced", _LIAR | _LONG | {"attacks": ("commands",), "faults": ()}),
    "replacements_relayed": Canary("a flood is not relayed", _FOUR | {"faults": ("impatient client",)}),
    "large_requests_repeated": Canary("a large request once", _FOUR | CALM_AND_BUSY),
    "replacement_restarts_timer": Canary(
        "is suspected", _FOUR | _TIMED | {"faults": ("impatient client",), "think_ms": 10**6}
    ),
    "every_slot_is_progress": Canary(
        "keeps asking", _LIAR | _TIMED | _LONG | RARE["slow supply"] | {"history_slots": 1000, "is_persistent": True}
    ),
    "no_turns_of_sources": Canary(
        "take turns", _LIAR | _LONG | {"attacks": ("slow parts",), "faults": ("recovery",) * 2, "is_persistent": True}
    ),
    "old_domain_counts_for_new": Canary(
        "the log is kept", _FOUR | _LONG | {"adversary": "", "faults": ("slow domain",), "history_slots": 2}
    ),
    "no_state_at_limit": Canary(
        "liveness",
        _LIAR | {"attacks": ("checkpoints",), "faults": ("isolation",), "checkpoint_slots": 2, "history_slots": 1},
    ),
}
