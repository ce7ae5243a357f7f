"""The order under best-effort determinism, where a later command in the log gives each operation its result.

The product's `Backlog` reads these commands. Whether a result is permissible is judged here, apart from it.
"""

from hashlib import sha256

from agreement.pbft.certificates import Signatures
from agreement.pbft.membership import Membership
from agreement.pbft.messages import AgreementState, Batch
from agreement.pbft.state import Ledger
from replica_manager.byzantine.settlement import Backlog, Decision, Snapshot
from replica_manager.protocol.requests import Outcome
from tests.agreement.pbft.fake_signer import FakeSigner
from tests.simulation.byzantine.order import LETHAL, Effect, Order, Ordered, Rows, execute
from tests.simulation.cell.nondeterminism import choices_of, resolve
from tests.simulation.cell.rules import RuleBroken, require


class SettledOrder(Order):
    """Each operation is void, or has a result that a correct domain can compute on the settled state before it."""

    def __init__(self, first: Membership) -> None:
        super().__init__(first)
        self.abstentions: set[int] = set()
        """The operations on which a correct server has abstained."""
        self._ledger = Ledger(AgreementState(first))
        self._backlog = Backlog(Snapshot(), Signatures(FakeSigner()), lambda _client, _payload: True)

    def _settle(self, batch: Batch) -> None:
        for settled, decision, update in self._backlog.deliver(self._ledger.deliver(batch.head, batch, None)).decided:
            require(settled.sequence == len(self.states), "operations are settled in order", settled)
            operation = self.operations[settled.sequence - 1]
            is_certain = choices_of(operation.payload) == 1 and not operation.payload.startswith(LETHAL)
            if is_certain and settled.sequence not in self.abstentions:
                require(decision.outcome is Outcome.ANSWERED, "a deterministic operation is answered", operation)
            self._record(operation, *self._explain(operation, decision, update))

    def _explain(self, operation: Ordered, decision: Decision, update: bytes) -> tuple[Effect, Rows]:
        if decision.outcome is Outcome.VOID and not update:
            return Effect(Outcome.VOID), {}
        for choice in range(0 if operation.payload.startswith(LETHAL) else choices_of(operation.payload)):
            payload, suffix = resolve(operation.payload, choice)
            reply, written = execute(self.states[-1], payload, operation.time_us)
            if update != b"".join(key + b" " + value for key, value in written.items()):
                continue
            if decision.outcome is Outcome.DISPUTED:
                return Effect(Outcome.DISPUTED, b"", payload), written
            if decision.reply == sha256(reply + suffix).digest():
                return Effect(Outcome.ANSWERED, reply + suffix, payload, suffix), written
        raise RuleBroken(f"a settled result is one of a correct domain: {operation} has {decision} and {update!r}")
