"""The rules Y1 to Y9, removed one part at a time, to show that random seeds and the checkers notice."""

from agreement.pbft.certificates import Signatures
from agreement.pbft.epochs import Epochs
from agreement.pbft.following import Following
from agreement.pbft.state import Ledger
from replica_manager.byzantine.archiving import Archiving
from replica_manager.byzantine.core import ByzantineCore
from replica_manager.byzantine.standby import Confirming
from replica_manager.client.paired_core import PairedCore
from replica_manager.client.voting_core import VotingCore
from replica_manager.client.voting_reads import VotingReads
from replica_manager.records.archive.offers import Collector
from replica_manager.state.standby.roles import choose
from tests.agreement.pbft.removed_rules import Removal, edit, together
from tests.simulation.byzantine.canaries import Canary
from tests.simulation.byzantine.standby.follower import Follower
from tests.simulation.byzantine.standby.proxy import Proxy
from tests.simulation.byzantine.standby.run import CALM

_CELLS = CALM | {"weights": (1, 1, 1, 1), "f": 1, "is_best_effort": False, "faults_ms": 1200, "latency_ms": 10}
_CALM = _CELLS | {"waits": True, "ending": "promotion", "has_site_cut": False, "mistakes": 0, "think_ms": 60}
_CUT = _CALM | {"has_site_cut": True}
_LIARS = {"adversary": "mutator", "attacks": ()}
_READS = {"read_think_ms": 25}
_MISTAKES = _CALM | {"mistakes": 8, "ending": ""}
_SHORT_LOG = {"history_slots": 1, "checkpoint_slots": 2, "faults": ("views",), "latency_ms": 30}
_OTHER_ORDER = "has delivered another order|the state is the fold"

_TABLE: dict[str, tuple[Removal, Canary]] = {
    "Y1_one_offer_suffices": (
        edit(Collector.__init__, "= needed,", "= 1,"),
        Canary("the state is the fold", _CALM | _LIARS),
    ),
    "Y1_offer_before_log": (
        edit(Follower._poll, "server.context.outbox.when_durable(", "(lambda offer: offer())("),
        Canary("Y1: an offered update", _CALM | {"sync_ms": 30}),
    ),
    "Y1_time_is_cut_with_the_log": (
        edit(Archiving.on_slot, "entry.sequence < entry.delivery.sequence", "False"),
        Canary("an update is lost only", _CALM | {"is_best_effort": True, "ending": "", "primary": _SHORT_LOG}),
    ),
    "Y2_repetition_applied": (
        edit(Following.accept, "follow.after != copied", "follow.after > copied"),
        Canary(_OTHER_ORDER, _MISTAKES),
    ),
    "Y2_gap_skipped": (
        edit(Following.accept, "follow.after != copied", "follow.after < copied"),
        Canary(_OTHER_ORDER, _MISTAKES),
    ),
    "Y2_any_history": (
        edit(Following.accept, "follow.history != source.history", "False"),
        Canary(_OTHER_ORDER, _MISTAKES),
    ),
    "Y2_any_chain": (
        edit(Following.accept, "follow.chain_after != copied.chain", "False"),
        Canary(_OTHER_ORDER, _MISTAKES),
    ),
    "Y2_pieces_outlast_checkpoint": (
        edit(Following.end_slot, "if is_checkpoint:", "if False:"),
        Canary(_OTHER_ORDER, _CALM | {"checkpoint_slots": 4, "ending": ""}),
    ),
    "Y2_standby_serves": (
        together(
            edit(Signatures.objection_to, "not membership.is_serving", "False"),
            edit(ByzantineCore._on_request, "not self.membership.is_serving", "False"),
        ),
        Canary("Y2: a standby orders no", _CALM | {"standby": {"faults": ("faulty client",)}}),
    ),
    "Y3_confirmed_before_log": (
        edit(Confirming.pump, "agreement.outbox.when_durable(", "(lambda confirm: confirm())("),
        Canary("Y3: a confirmed position is in the log", _CALM),
    ),
    "Y3_own_operations_confirmed": (
        edit(
            Confirming.pump,
            "agreement.history.ledger.copied",
            "Copied(self._source.start.position + agreement.history.ledger.sequence)",
        ),
        Canary("Y3: a confirmed position was copied", _CALM | {"waits": False}),
    ),
    "Y4_no_hold": (edit(PairedCore._judge, "position <= self.confirmed", "True"), Canary("Y4: a reply waits", _CALM)),
    "Y4_one_confirmation": (
        edit(PairedCore._on_confirmed, "self._standby.membership.f :", ":"),
        Canary("Y4: a reply waits", _CALM | _LIARS),
    ),
    "Y4_one_server_states_position": (
        edit(
            VotingCore._agreed_sequence,
            "first if count > self.membership.f else None",
            "min(flight.sequences.values())",
        ),
        Canary("Y4: a reply waits", _CALM | _LIARS),
    ),
    "Y5_last_position_counts": (
        edit(VotingReads._on_results, "message.sequence > read.position", "True"),
        Canary("Y5: a read shows", _CUT | _LIARS | _READS),
    ),
    "Y5_no_role_check": (
        edit(PairedCore._judge_read, " and entry.number <= self._fresh_count", ""),
        Canary("Y5: the primary answers no", _CUT | _READS | {"think_ms": 1000, "standby": _LIARS}),
    ),
    "Y5_no_role_quorum": (
        edit(PairedCore._on_not_promoted, "is_quorum", "is_weak_certificate"),
        Canary("Y5: the primary answers no", _CUT | _READS | {"think_ms": 1000, "standby": _LIARS}),
    ),
    "Y5_denial_after_delivery": (
        edit(Confirming.on_ask, " and context.replica.can_vouch(ask.epoch)", ""),
        Canary("Y5: no server denies", _CALM | _READS | {"pass_ms": 0}),
    ),
    "Y5_read_never_ordered": (
        edit(PairedCore._judge_read, "now_ms < due_ms and self._reserve(len(payload) + len(reply), due_ms)", "True"),
        Canary("liveness", _CALM | _LIARS | _READS | {"ending": ""}),
    ),
    "Y6_claim_not_held": (
        together(
            edit(PairedCore._judge, "position <= self.confirmed", "position <= self.confirmed or b'claim' in reply"),
            edit(Proxy.act, "self._check_release(call)", "pass"),
        ),
        Canary("Y6", _CUT | {"think_ms": 20}),
    ),
    "Y7_no_fence": (
        edit(Following.accept, "membership.pairing.role is not Role.STANDBY or ", ""),
        Canary(_OTHER_ORDER, _CALM | {"think_ms": 20, "standby": {"pass_ms": 30}}),
    ),
    "Y7_cut_not_certified": (
        edit(Ledger.snapshot, "self.copied is None", "self.membership.is_serving"),
        Canary("Y7: the handover states", _CALM),
    ),
    "Y8_cut_ignored": (
        edit(PairedCore._judge, "position > self.cut", "False"),
        Canary("no acknowledged write is lost|Y6", _CUT),
    ),
    "Y8_refusal_at_the_cut": (
        edit(PairedCore._judge, "position > self.cut", "position >= self.cut"),
        Canary("Y8: a refused request", _CUT),
    ),
    "Y8_unknown_is_refused": (
        edit(PairedCore._judge, "position is not None and position > self.cut", "(position or NEVER) > self.cut"),
        Canary("Y8: a refused request", _CUT | {"faults_ms": 2600, "primary": {"latency_ms": 30, "loss": 0.1}}),
    ),
    "Y8_held_read_released": (
        edit(
            PairedCore._judge_read, "self._move(token, payload)", "self._end(Decided(token, Outcome.ANSWERED, reply))"
        ),
        Canary("Y5|linearizability", _CALM | _READS),
    ),
    "Y8_delivered_request_moved": (
        edit(VotingCore._recover_undelivered, "request.number > numbers.get(request.session, 0)", "True"),
        Canary("Y8: at most once", _CUT | {"ending": "planned switch", "primary": {"latency_ms": 30}}),
    ),
    "Y9_timeout_releases": (
        edit(
            PairedCore._judge, "position <= self.confirmed", "position <= self.confirmed or now_ms > submitted_ms + 200"
        ),
        Canary("Y4: a reply waits", _CUT | _READS | {"ending": ""}),
    ),
    "Y9_both_choices": (
        edit(choose, "if not pair.is_chosen:", "if True:"),
        Canary("no acknowledged write is lost|Y6", _CUT),
    ),
    "Y9_liar_ends_waiting": (
        together(
            edit(
                Epochs.is_next,
                "isinstance(handover, SignedHandover)",
                "(self.membership.pairing.awaits or isinstance(handover, SignedHandover))",
            ),
            edit(Epochs.restore, "if not self._signatures", "if False and not self._signatures"),
        ),
        Canary("Y4: a reply waits", _CALM | {"ending": "", "primary": _LIARS}),
    ),
}
REMOVALS = {name: removal for name, (removal, _) in _TABLE.items()}
CANARIES = {name: canary for name, (_, canary) in _TABLE.items()}
