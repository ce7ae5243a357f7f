"""Chooses the cheapest way to execute a step. No I/O: `route` carries the choice out.

The statement's text gives the first choice. A replica refuses a step that needs more (T2, C6), and the choice is made
again. docs/internals/rules/postgresql-concurrency.md explains the ways, and the terms *pin*, *round* and *turn*.
"""

import re
from enum import Enum, auto
from typing import NamedTuple

from exec_wrapper.protocol.sql import requests, rounds
from exec_wrapper.protocol.sql.kinds import ToServer
from exec_wrapper.protocol.sql.requests import ABORTED, IDLE, IN_BLOCK, Reply
from exec_wrapper.protocol.sql.statements import WORD
from exec_wrapper.protocol.sql.tables import ACCESS_EXCLUSIVE, ACCESS_SHARE, CHECK, HOLD, REPORT, ROW_SHARE, SHARE
from replica_manager.proxy.postgresql.limits import Limits
from replica_manager.proxy.postgresql.phases import Known, Need, Phase
from replica_manager.proxy.postgresql.steps import Step

_MAY_TAKE_ADVISORY_LOCK = re.compile(rb"_advisory_(?:xact_)?lock\w*\(")
"""Only a hint, which saves time."""
_WITHOUT_SNAPSHOT = frozenset(b"begin start commit end rollback abort savepoint release set reset show".split())


class Way(Enum):
    """What to do with a step, from the cheapest."""

    FAIL = auto()
    ALONE = auto()
    """As a single read, outside a transaction block."""
    LATEST = auto()
    """As a read of the latest state, within a transaction."""
    BRIEF_PIN = auto()
    """On a pin that ends with the step, so that the next one sees later commits."""
    PIN = auto()
    STOP_READING = auto()
    """Give up what the transaction has as a reader, and choose again."""
    ROUND = auto()
    LEAVE_ROUNDS = auto()
    """Get the turn as the last member, and choose again."""
    TURN = auto()
    EXCLUSIVE = auto()


class Situation(NamedTuple):
    """What a choice depends on besides the step and `Known`."""

    reports_tables: bool
    is_concurrent: bool
    status: bytes
    has_turn: bool
    is_turn_free: bool
    was_exclusive: bool
    """Its transcript has run exclusively."""
    skips_queries: bool
    """A replay on the latest state would check no result that depends on it."""
    is_staged: bool
    transcript_bytes: int
    reservation_count: int


class Demand:
    """What a step needs, as far as its text and the refusals of the replicas have shown."""

    def __init__(
        self, step: Step, known: Known, locked: set[bytes], *, reports_tables: bool, has_written: bool, only_ends: bool
    ) -> None:
        """`locked` is `Turn.locked`."""
        statements = step.executed
        self.step = step
        self.only_ends = only_ends
        """The step is nothing but a COMMIT or a ROLLBACK."""
        self.has_block = known.is_in_block or any(statement.begins for statement in statements)
        self.may_end = step.last_kind != ToServer.FLUSH and (
            not self.has_block or bool(statements and statements[-1].ends)
        )
        self.writes = has_written or any(statement.may_write for statement in statements)
        self.lock_mode = self._mode_for_proxy(known) if reports_tables and not has_written else 0
        """The highest mode of LOCK TABLE, if the proxy can hold the locks. The step is then a read (C11)."""
        self.writes &= not self.lock_mode
        self.takes_locks = bool(_MAY_TAKE_ADVISORY_LOCK.search(step.data))
        self.needs_pin = self.needs_turn = False
        self.has_stopped_reading = has_written and not any(statement.is_exclusive for statement in statements)
        self.reorders = False
        """The replicas have differed on it, so they must first give the rows of its tables the same order."""
        if locked and not (self.writes or self.sees_sessions):
            self.needs_turn = not locked.isdisjoint(WORD.findall(bytes(step.data).lower()))

    def _mode_for_proxy(self, known: Known) -> int:
        """Return the highest mode of the step's LOCK TABLE commands if the proxy can hold their locks, or else 0.

        A dump (ACCESS SHARE above READ COMMITTED) keeps its locks in the replicas, because they also keep its pin.
        """
        statements = self.step.executed
        mode = max((statement.lock_mode for statement in statements), default=0)
        if not mode or (mode == ACCESS_SHARE and known.is_strict) or self.may_end or self.step.savepoints:
            return 0
        only_locks = all(statement.lock_mode or not statement.may_write for statement in statements)
        return mode if self.has_block and only_locks else 0

    @property
    def excludes_writers(self) -> bool:
        """Whether it takes a lock that an open writer may have, unknown to the proxy. It then needs the turn."""
        return self.takes_locks or self.lock_mode >= SHARE

    @property
    def sees_sessions(self) -> bool:
        """Whether all its queries are about sessions. It then passes the transaction that it may be meant to end."""
        queries = [statement for statement in self.step.executed if statement.head[0] not in _WITHOUT_SNAPSHOT]
        return {query.sees_sessions for query in queries} == {True}

    @property
    def takes_no_snapshot(self) -> bool:
        """Whether it has only commands such as SET."""
        statements = self.step.executed
        return bool(statements) and all(statement.head[0] in _WITHOUT_SNAPSHOT for statement in statements)


def choose_way(demand: Demand, known: Known, situation: Situation, limits: Limits) -> Way:
    """Return what to do next with a step."""
    if known.phase is Phase.LOST or (known.has_outdated_reads and demand.writes):
        return Way.FAIL
    if not (demand.writes or demand.reorders):
        return _way_to_read(demand, known, situation)
    if not demand.has_stopped_reading:
        return Way.STOP_READING
    if _fits_round(demand, known, situation, limits):
        return Way.ROUND
    if known.phase is Phase.IN_ROUND:
        return Way.LEAVE_ROUNDS
    return Way.TURN if known.need < Need.ALL else Way.EXCLUSIVE


def _way_to_read(demand: Demand, known: Known, situation: Situation) -> Way:
    needs_place = demand.needs_pin or demand.needs_turn or demand.lock_mode or known.has_checked_query
    if situation.status == IDLE and demand.may_end and not (needs_place or demand.takes_locks):
        return Way.ALONE
    if situation.was_exclusive:
        return Way.EXCLUSIVE
    if not situation.is_concurrent or known.is_strict:
        return Way.PIN
    if demand.step.last_kind == ToServer.FLUSH or situation.status == requests.UNSYNCED:
        return Way.PIN  # The parts of a pipeline are one query.
    if demand.takes_locks and (known.has_table_locks or demand.lock_mode) and not known.has_cursors:
        return Way.BRIEF_PIN  # As a writer, it would have to take its table locks in the replicas.
    can_stay_reader = situation.reports_tables and known.phase is Phase.UNPLACED and not demand.may_end
    if demand.takes_locks and situation.is_turn_free and can_stay_reader and not known.has_cursors:
        return Way.BRIEF_PIN  # As a writer, it would delay a migration, and then conflict with it.
    if demand.takes_locks or (known.phase is Phase.ON_PIN and (known.has_locks or known.has_cursors)):
        return Way.STOP_READING
    return Way.BRIEF_PIN if needs_place or not situation.skips_queries else Way.LATEST


def _fits_round(demand: Demand, known: Known, situation: Situation, limits: Limits) -> bool:
    """Return whether a write can run in a round.

    Without concurrent writers, only whole transactions share a round, and only if they would have to wait.
    """
    step = demand.step
    if not situation.is_concurrent and (demand.has_block or situation.is_turn_free):
        return False
    if known.need > Need.ROUND or known.is_strict or situation.has_turn or situation.is_staged:
        return False
    is_small = situation.transcript_bytes <= limits.member_bytes_max and (
        situation.reservation_count < limits.reservations_max
    )
    return (
        situation.status in rounds.EXECUTED
        and step.last_kind != ToServer.FLUSH
        and (demand.only_ends or (is_small and len(step.data) <= limits.round_bytes_max))
        and not any(statement.awaits_data for statement in step.executed)
    )


def table_duty(way: Way, demand: Demand, *, reports_tables: bool) -> tuple[str, int]:
    """Return what a step must do about table locks, and the lowest mode of those that it may conflict with."""
    duty = REPORT if reports_tables and not (demand.may_end or demand.writes) else CHECK
    if way is Way.EXCLUSIVE:
        return duty, ACCESS_SHARE
    if way in (Way.ROUND, Way.TURN):
        return CHECK, SHARE
    if demand.lock_mode:
        return HOLD, ACCESS_SHARE if demand.lock_mode == ACCESS_EXCLUSIVE else ROW_SHARE
    return duty, ACCESS_EXCLUSIVE


def record_refusal(demand: Demand, known: Known, way: Way, status: bytes) -> None:
    """Learn from a reply without effect, so that the next choice differs."""
    demand.writes |= status == requests.WRITES
    demand.has_stopped_reading = False
    if status == requests.NEEDS_ALL:
        known.require(Need.ALL)
    elif status == requests.NEEDS_PIN:
        known.note_strict()
    elif status == requests.NEEDS_TURN and way is Way.ROUND:
        known.require(Need.TURN)
    elif status == requests.NEEDS_TURN:
        demand.needs_pin = True


def depends_on_state(demand: Demand, known: Known, reply: Reply) -> bool:
    """Return whether a read of the latest state must be sent again as a write.

    That is so if it leaves locks, cursors or a result that a replay would check. Only rounds can repeat a step on the
    state that it has seen.
    """
    step, facts = demand.step, reply.facts
    if reply.status not in (IN_BLOCK, ABORTED) or facts["is_strict"]:
        return False
    if reply.status == ABORTED and not (known.has_savepoints or step.savepoints):
        return False
    is_dropped = step.is_plain(reply) or step.sole_beginning(reply)
    return bool(
        facts["has_locks"] or facts["has_cursors"] or (facts["has_read"] and not (is_dropped or demand.lock_mode))
    )
