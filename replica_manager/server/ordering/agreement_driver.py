"""The agreement driver of a server: `MemberDriver` plus the operations that a witness does not have."""

from collections.abc import Callable

from agreement.changes import Change
from agreement.identifiers import MemberId
from agreement.interface import AgreementNode
from agreement.storage import Write
from replica_manager.server.ordering.member_driver import MemberDriver


class AgreementDriver(MemberDriver[AgreementNode]):
    """Runs one `AgreementNode`."""

    def propose(self, payload: bytes) -> int:
        """Submit an entry for ordering and return its entry number.

        Raises:
            ProposalError: the entry was refused and will not be ordered; the subclass gives the reason.
        """
        number = self.core.propose(payload, self._clock_ms())
        self._touch()
        return number

    def propose_change(self, change: Change) -> None:
        """Submit a membership change. A refusal is reported later by the event `ChangeRefused`."""
        self.core.propose_change(change, self._clock_ms())
        self._touch()

    def compact(self, sequence: int) -> None:
        """Let the node delete its log up to `sequence`, which a durable checkpoint must cover."""
        self.core.compact(sequence)
        self._touch()

    def write_application(self, writes: tuple[Write, ...], on_written: Callable[[], None]) -> None:
        """Write application data after all log writes submitted so far. The keys must be outside agreement's range."""
        self._worker.submit_application(writes, on_written)

    def provide_snapshot(self, member: MemberId, sequence: int, application: bytes) -> None:
        """Answer the event `SnapshotWanted` with the application's state after `sequence`."""
        self.core.provide_snapshot(member, sequence, application, self._clock_ms())
        self._touch()
