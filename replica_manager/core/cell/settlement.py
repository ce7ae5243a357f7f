"""The replicated part of best-effort determinism: which requests are settled, and when a dissenter was last replaced.

A request changes the service's state only through a `Settle` entry. A decision on a request also closes every earlier
sequence number: an earlier request without a `Settle` of its own has changed nothing, and never will. A single number
is therefore enough to make the first decision win.

Source: docs/internals/rules.md, L14, rules 1 and 3.
"""

from dataclasses import dataclass

from replica_manager.core.cell.domain_table import DomainTable
from replica_manager.core.cell.effects import Effect, RequestDecided
from replica_manager.core.cell.entries import Dissented, Settle, Void
from replica_manager.protocol.reasons import DISSENT


@dataclass(slots=True)
class Settlement:
    """What the agreed log has decided so far."""

    closed_through: int = 0
    """No later entry can assign an update to this sequence number or an earlier one."""
    replaced_at: int = 0
    """Position at which the last dissenter was suspected."""

    def apply_decision(self, position: int, entry: Settle | Void) -> tuple[Effect, ...]:
        """Decide a request, unless its sequence number is closed."""
        if not self.closed_through < entry.sequence < position:
            return ()
        self.closed_through = entry.sequence
        return (RequestDecided(entry),)

    def apply_dissent(self, position: int, entry: Dissented, table: DomainTable) -> tuple[Effect, ...]:
        """Suspect a dissenter, unless another one has been suspected since the proposal was made."""
        record = table.present(entry.domain)
        if record is None or record.suspicion or self.replaced_at > entry.seen:
            return ()
        self.replaced_at = position
        return (table.suspect(record, DISSENT),)
