"""A cell state to which a test applies entries, one after the other."""

from agreement.changes import Change, Entry
from replica_manager.core.cell.effects import Effect
from replica_manager.core.cell.entries import CellEntry, OpenClient, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role


class OrderedCell:
    """A new cell of `f + 1` servers. Test modules add the entries of their topic in a subclass."""

    def __init__(self, f: int = 1) -> None:
        self.state = CellState(f, 10)

    def order(self, entry: CellEntry | Change, server: int = 0) -> tuple[Effect, ...]:
        """Apply a membership change, or an entry that `server` has proposed. Return the effects."""
        sequence = self.state.sequence + 1
        agreed = entry if isinstance(entry, Change) else Entry(server, 1, sequence, encode_entry(entry))
        return apply(self.state, sequence, agreed)

    def advance(self, count: int) -> None:
        """Apply `count` entries that change no role."""
        for _ in range(count):
            self.order(OpenClient(bytes(16), 0))

    def role_of(self, domain: DomainId) -> Role:
        return self.state.domains[domain].role
