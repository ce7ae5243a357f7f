"""Rules that are removed one at a time, to show that random seeds and the checkers notice."""

import re
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from agreement.pbft.catching_up import CatchingUp
from agreement.pbft.epochs import Epochs
from agreement.pbft.forgotten_votes import ForgottenVotes
from agreement.pbft.pacing import Pacing
from agreement.pbft.pending import Pending
from agreement.pbft.replica import Replica
from replica_manager.admin.byzantine import membership_plan, verdict
from replica_manager.admin.byzantine.snapshots import Sources
from replica_manager.byzantine import domains, halting, link_proof
from replica_manager.byzantine.clocks import Clocks
from replica_manager.byzantine.donor import Donor
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.passive import Passive
from replica_manager.byzantine.reads import Reading
from replica_manager.byzantine.recovery import Recovery, Transfer
from replica_manager.byzantine.skipping import Skipping
from replica_manager.client.voting_core import VotingCore
from replica_manager.client.voting_reads import VotingReads
from replica_manager.core.transfer.filling import Filling
from tests.agreement.pbft import removed_rules
from tests.agreement.pbft.removed_rules import Removal, edit, together
from tests.simulation.byzantine.reads import ReadWatch
from tests.simulation.byzantine.rounds import Rounds
from tests.simulation.byzantine.situations import CALM_AND_BUSY, RARE
from tests.simulation.cell.rules import RuleBroken

SEEDS = range(200)
"""Each search ends at its first hit, which takes about ten seeds."""
_NO_FLOOR = edit(Replica.floor_slot, "if slot.prepared is not None", "if False")
REMOVALS: dict[str, Removal] = {
    **removed_rules.REMOVALS,
    "unchecked_update": edit(Passive._adopt, " and self._is_verified(update)", ""),
    "unchecked_part": edit(
        Filling.take,
        "part_digest(self.point, index, is_last, data) == self._digests[index]",
        "is_last == (index == len(self._digests) - 1)",
    ),
    "no_state_at_limit": edit(Donor.on_heartbeat, "self._serve_at_limit()", "pass"),
    "halted_floor_ignored": edit(halting.vouchers, " and floor <= slot", ""),
    "halted_servers_do_not_fetch": edit(Replica.on_halted, "= True", "= False"),
    "skip_by_quorum": edit(Skipping._may_skip, "sequence == self._forced and ", ""),
    "promise_after_restart": edit(Skipping._is_unanswered, ", self._restart_floor)", ", 0)"),
    "promise_not_kept": together(
        edit(Feed.pump, "if self._journal.barred:", "if False:"),
        edit(Feed._execute, "assert sequence not in barred", "assert True"),
    ),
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
    "named_donors_kept": edit(Transfer._request_snapshot, "if donors and", "if False and"),
    "old_domain_counts_for_new": edit(Recovery._reached_slot, "return min(", "return max("),
    "outvoted_domain_kept": edit(Recovery._maybe_begin, "if serving.is_outvoted and", "if False and"),
    "no_turns_of_dissenters": edit(Recovery._maybe_begin, " and self._is_dissent_turn()", ""),
    "unsigned_handover": edit(Epochs.is_next, "isinstance(handover, SignedHandover) and", ""),
    "order_of_another_handover": edit(Epochs.restore, "not self._is_ordered(handover)", "False"),
    "operator_believes_one_server": edit(verdict.believed, "if count < needed and", "if False and"),
    "no_renewal": edit(membership_plan.plan_change, "len(others) < len(current.weights)", "False"),
    "turn_renews_one_key": edit(membership_plan.plan_change, "len(others) < len(current.weights)", "False"),
    "erased_before_lockout": edit(
        Rounds._lock_out, "self._operator.submit(", "self._machines[server].retire(); self._operator.submit("
    ),
    "votes_not_recalled": edit(ForgottenVotes.__init__, "if is_restart else", "if False else"),
    "known_vote_counts_as_forgotten": edit(ForgottenVotes._is_forgotten, "record.view < vote", "record.view <= vote"),
    "one_server_judges_clocks": edit(Clocks._findings, "len(spans) >= membership.weak_count", "spans := spans * 16"),
    "file_f_ignored": edit(verdict.needed_count, "file_f + 1", "0"),
    "trusted_epoch_ignored": edit(verdict.judge, "if trusted is None else", "if True else"),
    "first_source_kept": edit(Sources.choose, "key=self._rates.__getitem__", "key=lambda _: 0"),
    "claim_blocks_change": edit(membership_plan.plan_change, "return False", "raise"),
    "certificate_locks_out": edit(
        link_proof.admission, "    if proof.signature", "    return Admission.CLOSE\n    if proof.signature"
    ),
    "import_mark_removed_early": edit(
        domains.ends_import, "not msgspec.msgpack.decode(record, type=Disks).is_clean", "record"
    ),
    "read_before_decision": _NO_FLOOR,
    "stale_read": together(_NO_FLOOR, edit(ReadWatch._check, "require(is_recent,", "require(True,")),
    "read_before_execution": edit(Reading._is_due, "feed.confirmed >= floor and ", ""),
    "read_without_quorum": edit(VotingReads._choose_quorum, "is_quorum", "is_weak_certificate"),
    "tentative_read": edit(Reading._is_due, " or not feed.is_final", ""),
    "read_before_log": edit(Reading._answer, " and batch.slot <= logged_slot", ""),
    "read_in_ended_epoch": edit(Replica.can_vouch, "is_current and ", ""),
    "suspended_while_reading": edit(Feed.pump, " or self.detached_count > 0", ""),
    "write_taken_for_lie": edit(VotingReads._judge, "is_comparable and ", ""),
}


class Canary(NamedTuple):
    """How a removal is found."""

    rule: str
    """A regular expression for the checker's message."""
    steered: dict[str, Any]
    """Options that make the situation frequent, so that a few dozen seeds suffice. The schedule stays random."""


def find(canary: Canary, removal: Removal, run_seed: Callable[..., object]) -> None:
    """Fail unless some seed breaks the canary's rule with the removal, and passes without it."""
    others = []
    steered = {"read_think_ms": 0} | canary.steered
    for seed in SEEDS:
        try:
            with pytest.MonkeyPatch.context() as patch:
                removal(patch)
                run_seed(seed, **steered)
        except RuleBroken as broken:
            if re.search(canary.rule, str(broken)):
                run_seed(seed, **steered)  # with the rule, the seed passes
                return
            others.append(str(broken))
    pytest.fail(f"no seed breaks '{canary.rule}' without the rule; other violations: {others}")


_FOUR = {"weights": (1, 1, 1, 1), "f": 1, "is_best_effort": False, "recovery_interval_ms": 0}
_LIAR = _FOUR | {"adversary": "mutator"}
_VIEW_STORM = {"faults": ("views",) * 4, "view_losses": ("Prepare", "Commit"), "faults_ms": 3000, "checkpoint_slots": 5}
_FRAGILE = {"faults": ("fragile operation",) * 2, "faults_ms": 2000}
_TIMED = {"has_small_buffers": False, "bytes_per_ms": 0}
_LONG = {"faults_ms": 4000, "think_ms": 50, "loss": 0}
_DISSENT = _FOUR | {"is_best_effort": True, "adversary": "", "faults": ()}
_READS = {"read_think_ms": 10, "faults": (), "faults_ms": 2000, "bytes_per_ms": 0, "think_ms": 50}
_STALE = _LIAR | _READS | {"attacks": ("late commits",), "latency_ms": 3, "is_rebft": False, "loss": 0, "spike": 0}
_STATE = "the state is the fold"

_SHORT = _FOUR | {"adversary": "", "faults": (), "faults_ms": 100}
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
    "named_donors_kept": Canary(
        "liveness",
        _LIAR
        | {"weights": (1,) * 5, "is_blocking": True, "attacks": (), "is_persistent": False}
        | {"faults": ("isolation",), "checkpoint_slots": 2, "history_slots": 1},
    ),
    "old_domain_counts_for_new": Canary(
        "the log is kept", _FOUR | _LONG | {"adversary": "", "faults": ("slow domain",), "history_slots": 2}
    ),
    "no_state_at_limit": Canary(
        "liveness",
        _LIAR | {"attacks": ("checkpoints",), "faults": ("isolation",), "checkpoint_slots": 2, "history_slots": 1},
    ),
    "outvoted_domain_kept": Canary("it keeps an outvoted domain", _DISSENT),
    "no_turns_of_dissenters": Canary("are replaced in turns", _DISSENT),
    "unsigned_handover": Canary("no handover is forged", RARE["stolen quorum"]),
    "order_of_another_handover": Canary("no handover is forged", RARE["stolen quorum"]),
    "operator_believes_one_server": Canary("no handover is forged", RARE["stolen quorum"]),
    "no_renewal": Canary("stolen keys do not add up", RARE["repaired intrusion"]),
    "turn_renews_one_key": Canary("stolen keys do not add up", RARE["intrusion after a round"]),
    "erased_before_lockout": Canary("liveness", RARE["intrusion after a round"]),
    "votes_not_recalled": Canary("no conflicting votes", _FOUR | RARE["noticed restored log"]),
    "known_vote_counts_as_forgotten": Canary("no correct server is blamed", _FOUR | {"faults": ("restart",) * 3}),
    "one_server_judges_clocks": Canary(
        "no right clock is blamed", _FOUR | {"adversary": "", "faults": ("clock",), "faults_ms": 8000, "think_ms": 2000}
    ),
    "file_f_ignored": Canary("a backup is the state of a correct server", RARE["hidden rise of f"]),
    "trusted_epoch_ignored": Canary("status confirms no lie", RARE["hidden rise of f"]),
    "halted_floor_ignored": Canary("as many servers lie as it says", _SHORT),
    "halted_servers_do_not_fetch": Canary("fetch from each other", _SHORT),
    "first_source_kept": Canary("a slow source costs one turn", _FOUR | {"faults": ()}),
    "claim_blocks_change": Canary("no claim blocks a reconfiguration", _FOUR | {"faults": ()}),
    "certificate_locks_out": Canary("liveness", _FOUR | {"adversary": "silence", "faults": ("stolen certificate",)}),
    "import_mark_removed_early": Canary(
        "an imported state is never replaced", _FOUR | {"faults": ("power cut",) * 3, "faults_ms": 200, "sync_ms": 30}
    ),
    "read_before_decision": Canary("a read follows", _FOUR | _READS),
    "stale_read": Canary("linearizability", _STALE),
    "read_before_execution": Canary("a read follows", _FOUR | _READS | {"faults": ("snapshot", "domain death") * 3}),
    "read_without_quorum": Canary("linearizability", _STALE | {"attacks": ("omission",), "loss": 0.02}),
    "tentative_read": Canary("no read sees a tentative state", _DISSENT | _READS),
    "read_before_log": Canary("a read shows only what is in the log", _FOUR | _READS | {"sync_ms": 30}),
    "read_in_ended_epoch": Canary("no read in an epoch", _FOUR | _READS | {"faults": ("reconfiguration",) * 3}),
    "suspended_while_reading": Canary(
        "a domain runs until", _FOUR | _READS | {"is_rebft": True, "detached_share": 1, "loss": 0.1, "calm_slots": 1}
    ),
    "write_taken_for_lie": Canary("no correct server is blamed", _FOUR | _READS | {"latency_ms": 30}),
}
