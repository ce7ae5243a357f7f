"""The phases of a transaction, and every change of what the proxy knows about it. No I/O.

See docs/internals/rules/postgresql-concurrency.md. Only the methods of `Known` write its fields.

The *turn* is the right to write, and a *pin* names the state that a reader sees. Concurrent writers are *members* of
the *rounds*. A transaction *gives way* by releasing these, and is later *replayed* from its transcript.
"""

from dataclasses import dataclass
from enum import Enum, IntEnum, auto

from exec_wrapper.protocol.sql.requests import ABORTED, IN_BLOCK, Reply, Timeouts
from replica_manager.proxy.postgresql.steps import Step


class Phase(Enum):
    """Where the replicas keep a transaction open. A reader may also have the turn, but depends on it for nothing."""

    UNPLACED = auto()
    """It is new, reads the latest state, or has given way."""
    ON_PIN = auto()
    IN_ROUND = auto()
    """It is a member of the rounds, or may become one in the running round."""
    LEAVING_ROUNDS = auto()
    """It was their last member, and gets the turn before anyone else."""
    WITH_TURN = auto()
    EXCLUSIVE = auto()
    LOST = auto()
    """It has lost locks or sequence values, so it can only fail."""


class Need(IntEnum):
    """The least that a transaction needs in order to write."""

    ROUND = auto()
    TURN = auto()
    ALL = auto()
    """It must run exclusively: with the turn, and without readers on pins."""


_FOLLOWING = {
    Phase.UNPLACED: (Phase.ON_PIN, Phase.IN_ROUND, Phase.WITH_TURN, Phase.EXCLUSIVE),
    Phase.ON_PIN: (Phase.UNPLACED,),
    Phase.IN_ROUND: (Phase.UNPLACED, Phase.LEAVING_ROUNDS),
    Phase.LEAVING_ROUNDS: (Phase.UNPLACED, Phase.WITH_TURN),
    Phase.WITH_TURN: (Phase.UNPLACED, Phase.EXCLUSIVE),
    Phase.EXCLUSIVE: (Phase.UNPLACED,),
    Phase.LOST: (),
}
"""A transaction can also end or be lost in any phase."""
_WRITING = (Phase.IN_ROUND, Phase.LEAVING_ROUNDS, Phase.WITH_TURN, Phase.EXCLUSIVE)


@dataclass(slots=True)
class Known:
    """What the proxy knows about a transaction besides its transcript."""

    phase: Phase = Phase.UNPLACED
    need: Need = Need.ROUND
    timeouts: Timeouts | None = None
    is_in_block: bool = False
    has_savepoints: bool = False
    has_locks: bool = False
    """It has explicit locks in the replicas."""
    has_table_locks: bool = False
    """The proxy holds a lock of LOCK TABLE for it (C11)."""
    has_checked_query: bool = False
    """It has read in the step of such a lock, or from a table locked against writers. Every replay checks that."""
    has_outdated_reads: bool = False
    """It has continued although its results have changed, so a write would not be serializable."""
    has_cursors: bool = False
    has_read: bool = False
    has_plain_query: bool = False
    """A replay may lack a query that has taken a snapshot."""
    has_changed_session: bool = False
    has_prepared: bool = False
    """It has run PREPARE or DEALLOCATE, which outlast a rollback, and the cell has not yet reported their result."""
    is_strict: bool = False
    """It is above READ COMMITTED."""
    has_snapshot: bool = False
    """It has run a query above READ COMMITTED."""
    is_read_only: bool = False
    may_hold_cursor: bool = False
    """Its COMMIT may read the rows of a cursor WITH HOLD."""
    cursors_at: int | None = None
    """The number of commits before it opened a cursor."""
    unchecked_writes_at: int | None = None
    """The number of commits before it wrote rows that a replay does not check."""

    # ── phases ──

    def _move(self, phase: Phase) -> None:
        assert phase is self.phase or phase in _FOLLOWING[self.phase], f"C6: {phase} cannot follow {self.phase}"
        self.phase = phase

    def enter_pin(self, *, has_written: bool) -> None:
        """Its queries see one state from now on."""
        assert not has_written, "C8: only a reader has a pin"
        self._move(Phase.ON_PIN)

    def leave_pin(self) -> None:
        """A reader's locks in the replicas end with its pin. A replay takes them again."""
        if self.phase is Phase.ON_PIN:
            self._move(Phase.UNPLACED)
        self.has_locks = False

    def join_round(self) -> None:
        """A round carries one of its steps."""
        assert self.need is Need.ROUND, "C6: what cannot be rebuilt needs the turn"
        assert not self.is_strict, "C6: a write above READ COMMITTED needs the turn"
        self._move(Phase.IN_ROUND)

    def end_membership(self) -> None:
        """A round has ended the transaction, or has refused its first step."""
        if self.phase is Phase.IN_ROUND:
            self._move(Phase.UNPLACED)

    def leave_rounds(self) -> None:
        """The rounds roll it back, but nobody can take its locks before it is replayed."""
        assert self.need > Need.ROUND, "C6: a member leaves only for the turn"
        self._move(Phase.LEAVING_ROUNDS)

    def use_turn(self, *, has_turn: bool, is_exclusive: bool) -> None:
        """Its steps run as those of the only writer."""
        assert has_turn, "T2: only the transaction with the turn writes"
        self._move(Phase.EXCLUSIVE if is_exclusive else Phase.WITH_TURN)

    def displace(self) -> None:
        """Others may write from now on. They could take its explicit locks, so it is lost if it has any (T4)."""
        if self.phase is Phase.IN_ROUND:
            self.require(Need.TURN)  # Only there is a replay checked.
        if self.phase in _WRITING and self.has_locks:
            self.lose()
        elif self.phase in _WRITING:
            self._move(Phase.UNPLACED)

    def lose(self) -> None:
        """Its next statement fails."""
        self.phase = Phase.LOST

    def drop_queries(self, *, was_exclusive: bool) -> None:
        """It begins again as a reader, with only the steps that have had an effect."""
        assert self.phase is not Phase.IN_ROUND, "C2: the records of a member never change"
        assert not self.has_snapshot, "T3: above READ COMMITTED, every result stays checked"
        self.displace()
        if was_exclusive:
            self.need = min(self.need, Need.TURN)

    # ── needs ──

    def require(self, need: Need) -> None:
        """A statement or a replica has shown that less does not suffice."""
        self.need = max(self.need, need)

    def withdraw_need(self, former: Need, *, has_written: bool, was_exclusive: bool) -> None:
        """After a step has failed, fall back towards the `former` need: no step after ROLLBACK TO inherits it."""
        if not (was_exclusive and self.need is Need.ALL):
            self.need = min(former if self.phase is Phase.IN_ROUND or not has_written else self.need, Need.TURN)

    # ── facts ──

    def begin_step(self, step: Step) -> None:
        """Take the modes that a step declares."""
        for statement in step.executed:
            # READ ONLY ends with its savepoint.
            if statement.is_read_only and not (self.has_savepoints or step.savepoints):
                self.is_read_only = True
            if statement.is_strict:
                self.is_strict = True

    def record(self, step: Step, reply: Reply, *, has_written: bool) -> None:
        """Take the reply to a step that leaves the transaction open."""
        facts, statements = reply.facts, step.executed
        self.is_in_block |= reply.status in (IN_BLOCK, ABORTED) or any(statement.begins for statement in statements)
        if "is_stateful" in facts:
            self.has_changed_session = True
            # Revision 1 lacks the fact `has_prepared`, so also look at the commands.
            names_it = any(statement.head[0] in (b"prepare", b"deallocate") for statement in statements)
            self.has_prepared |= names_it or "has_prepared" in facts
        if "timeouts" in facts:
            self.timeouts = Timeouts(*facts["timeouts"])
            self.has_locks = facts["has_locks"]
        self.is_strict = facts.get("is_strict", False)
        self.has_cursors = facts.get("has_cursors", False) and "has_closed" not in facts
        self.has_read |= facts.get("has_read", False)
        if "tables" in facts and (self.has_locks or any(statement.lock_mode for statement in statements)):
            self.has_table_locks = True
            self.has_checked_query |= facts.get("has_read", False)
        self.has_snapshot |= self.is_strict and (self.has_read or step.has_query)
        self.has_plain_query = self.has_plain_query or (not has_written and step.has_query)

    def note_unchecked(self, step: Step, commit_count: int, *, has_portal: bool, has_unchecked_writes: bool) -> None:
        """Note the `commit_count` on which unread rows or unchecked writes depend, since no digest covers them (T3)."""
        if not (self.has_cursors or (has_portal and step.needs_unnamed_portal)):
            self.cursors_at = None
        if self.has_cursors or has_portal:
            self.may_hold_cursor |= b"hold" in step.data.lower()
            self.cursors_at = commit_count if self.cursors_at is None else self.cursors_at
        if has_unchecked_writes and self.unchecked_writes_at is None:
            self.unchecked_writes_at = commit_count

    def can_replay(self, step: Step, commit_count: int, *, only_ends: bool) -> bool:
        """Return whether a replay after this many commits would notice every difference that matters."""
        uses_cursors = (self.has_cursors or step.needs_unnamed_portal) and (self.may_hold_cursor or not only_ends)
        return self.unchecked_writes_at in (None, commit_count) and (
            not uses_cursors or self.cursors_at in (None, commit_count)
        )

    def note_block(self) -> None:
        """The proxy has answered a BEGIN, or has aborted the transaction."""
        self.is_in_block = True

    def note_savepoint(self) -> None:
        """An error no longer ends the transaction."""
        self.has_savepoints = True

    def note_strict(self) -> None:
        """A replica has found it above READ COMMITTED."""
        self.is_strict = True

    def note_outdated_reads(self) -> None:
        """It has dropped queries after a conflict."""
        self.has_outdated_reads = True

    def note_checked_query(self) -> None:
        """It has read a table that only a command or another proxy can change (C11)."""
        self.has_checked_query = True

    def note_kept_query(self) -> None:
        """Every replay now has a query that takes a snapshot."""
        self.has_plain_query = False

    def note_saved(self, reply: Reply) -> None:
        """Take a reply that ends the transaction. It lacks the session if the replicas have lost the transaction."""
        self.has_prepared &= "setup" not in reply.facts

    def release_locks(self) -> None:
        """The transaction has ended, or only a rollback can follow."""
        self.has_locks = self.has_table_locks = False

    def forget_session(self) -> None:
        """The client has left, so no change of its session needs saving."""
        self.has_changed_session = self.has_prepared = False
