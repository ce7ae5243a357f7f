"""Turns operator commands into proposals. A command takes effect only when its entry is delivered."""

from replica_manager.core.cell.entries import (
    Promote,
    RecoveryPoint,
    Resolve,
    Retire,
    Stopped,
)
from replica_manager.core.cell.state import is_reviving
from replica_manager.core.cell.state_points import CHECKPOINT
from replica_manager.core.components import Components
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.reasons import DISK_DELETED


class CommandHandler:
    """The commands that no single component handles. `ManagerCore` documents each of them."""

    def __init__(self, core: Components) -> None:
        self._core = core

    def resolve(self, sequence: int, action: str, token: int) -> None:
        self._core.propose(Resolve(sequence, action, token))

    def activate(self, domain: DomainId) -> None:
        self._core.propose(Promote(domain, self._core.cell.sequence))

    def retire(self, domain: DomainId, reason: str) -> None:
        """Propose `Retire`, which always leaves `T` domains, in a cell that supports it; otherwise `Stopped`."""
        cell = self._core.cell
        kind = Retire if is_reviving(cell) else Stopped
        self._core.propose(kind(domain, reason, cell.sequence))

    def checkpoint(self, token: int) -> None:
        self._core.propose(RecoveryPoint(CHECKPOINT, self._core.cell.sequence, token))

    def on_disk_deleted(self, domain: DomainId) -> None:
        """Tell the cell if the domain was still revivable, so that the servers stop keeping the log for it."""
        core = self._core
        core.deletion.on_deleted(domain)
        if domain in core.cell.revival.ended:
            core.propose(Stopped(domain, DISK_DELETED, core.cell.sequence))
