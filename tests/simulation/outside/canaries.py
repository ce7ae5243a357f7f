"""Rules that are removed one at a time, to show that random seeds and the checker notice."""

from exec_wrapper.adapters.daemons import rules
from exec_wrapper.adapters.http.framings import rewrite_reply
from exec_wrapper.adapters.outside.execution import Execution
from exec_wrapper.adapters.outside.ledger import Ledger, _Parked, _Turn
from exec_wrapper.adapters.outside.outbox import Outbox
from exec_wrapper.protocol import outside_messages as messages
from replica_manager.proxy.gateway import core
from replica_manager.proxy.gateway.core import GatewayCore
from tests.agreement.pbft.removed_rules import Removal, edit

REMOVALS: dict[str, tuple[Removal, str]] = {
    "G1-no-lease": (
        edit(Outbox.claim, " or entry.attempts != message.step or not self._is_due(key)", ""),
        "delivered 2 times",
    ),
    "G1-no-renewal": (edit(GatewayCore._renew, "while claim.nonce in", "while None in"), "delivered 2 times"),
    "G12-lacking-are-forgotten": (
        edit(
            GatewayCore._deliver,
            "if isinstance(result, Failure):",
            "if isinstance(result, Failure) and not result.recipients:",
        ),
        "delivered 0 times",
    ),
    "G1-failure-deletes": (edit(GatewayCore._deliver, "kind=m.FAILED", "kind=m.DONE"), "delivered 0 times"),
    "G2-no-prefix": (edit(Ledger.park, "(changes, execution.deferred)", '(b"", [])'), "has no order"),
    "G2-prefix-without-mail": (edit(Ledger.park, "(changes, execution.deferred)", "(changes, [])"), "delivered 0"),
    "G3-no-hold": (edit(Ledger.begin, "= self.is_held,", "= False,"), "passed a hold"),
    "G3-writing-get": (edit(Ledger.finish, "if execution.is_tentative and", "if False and"), "passed a hold"),
    "G3-reads-wait": (edit(Ledger.begin, " and not payload.startswith(_READS)", ""), "a read was not answered"),
    "G3-undecided-is-repeated": (
        edit(GatewayCore._order, "must_wait = decided.status", "must_wait = decided.outcome == 8 or decided.status"),
        "executed twice",
    ),
    "G3-lost-busy-counts-as-executed": (
        edit(GatewayCore._serve, "outcome == Outcome.REPLY_LOST", "False"),
        "was not executed",
    ),
    "G3-disputed-busy-counts-as-executed": (
        edit(GatewayCore._serve, "outcome == Outcome.DISPUTED", "False"),
        "was not executed",
    ),
    "G4-every-claim-wins": (edit(_Parked.is_open, "self.kind == m.LOOKUP", "True"), "made twice"),
    "G5-any-step": (
        edit(Ledger._receive, " and (parked.step, parked.nonce) == (message.step, message.nonce)", ""),
        "false answer",
    ),
    "G5-gateway-guesses": (edit(core._outcome_of, "Outcome.UNDECIDED", "Outcome.UNAVAILABLE"), "told that it was not"),
    "G6-frozen-clock": (edit(Execution.call, "timestamp_us=self._time_us, ", ""), "not yet valid"),
    "G7-ends-without-effect": (edit(Ledger.finish, "if execution.has_missed_effect", "if False"), "has no order"),
    "G7-another-effect": (edit(Ledger.park, "if execution.has_missed_effect", "if False"), "made twice"),
    "G8-prefix-not-applied": (edit(_Turn.abandon, "= history.prefix or", "="), "has no order"),
    "G8-no-deadline": (edit(_Turn.busy, "if holder.has_expired(self.now_us)", "if False"), "outlasted its deadline"),
    "G8-calls-keep-parking": (edit(Execution.call, "if self.resume is None and", "if False and"), "a second time"),
    "G8-silent-side-is-called": (edit(GatewayCore._send_in_hold, "if origin in", "if None in"), "stops writes again"),
    "G8-no-probe": (edit(GatewayCore._shun, "while is_silent", "while False"), "stops writes again"),
    "G9-no-signature": (edit(messages.decode_message, "content and is_signed", "content or is_signed"), "false answer"),
    "G10-workers-are-kept": (edit(Execution.call, "self.has_called = True", "pass"), "replicas differ"),
    "G11-forged-status": (edit(rewrite_reply, "not _OWN_HEADER.search(line)", "True"), "executed twice|does not end"),
    "Z2-any-history": (edit(rules.choose_step, "own_history == life.history", "own_history"), "daemon remembers"),
    "Z5-no-stop": (edit(GatewayCore._work, " or m.work_message(worker, following).continues", ""), "gracefully"),
    "Z6-changes-are-undone": (edit(Ledger.end_run, "keeps_changes=True", "keeps_changes=False"), "daemon remembers"),
    "Z7-any-life": (edit(rules.choose_step, "number != str(life.number) or ", ""), "ended another life"),
    "Z8-plain-resume": (edit(GatewayCore._make_call, ", continues=claimed.continues", ""), "no continuation"),
}
"""Each removal, and a pattern for the violation that it must cause."""
