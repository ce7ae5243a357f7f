"""Runs generated requests on a database alone, on an active store and on a passive store, and compares them.

Between requests, it undoes and reapplies updates, loads snapshots, restarts from the journal, and exchanges the roles
of the two stores. The content is read with plain queries, so the comparison does not rely on the store's snapshots.
"""

import importlib
import random
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, Protocol

import psycopg2
import pymysql
from psycopg2.errorcodes import EXCLUSION_VIOLATION, UNIQUE_VIOLATION
from pymysql.constants import ER

from exec_wrapper.service_adapter import SequencedUpdate
from exec_wrapper.stores.fields import pack_fields
from exec_wrapper.stores.service_state import ServiceState
from exec_wrapper.stores.store import CannotResume, MigratingStore, StoreError, UnsupportedChange
from tests.exec_wrapper.database_servers import database_server
from tests.exec_wrapper.stores.sql_subjects import SUBJECTS, SqlSubject
from tests.scratch import scratch_directory

REQUESTS_PER_SEED = 150
_PART_BYTES = 1 << 20


class Request(NamedTuple):
    """Statements that run on one connection. They may fail, but must do so regardless of the order of rows."""

    statements: Sequence[str]
    refusals: Collection[str] = ()
    """Parts of the messages with which the store may refuse the request. Any other refusal is a difference."""


class Workload(Protocol):
    """Generates the requests of one seed. A request leaves no state in its session, which may be replaced."""

    SETTINGS: ClassVar[Mapping[str, str]]
    """The settings of all three servers."""

    def __init__(self, source: random.Random) -> None: ...

    def requests(self) -> Iterator[Request]:
        """Yield requests without end. The first ones create the schema in an empty database."""
        ...

    def clear(self, subject: SqlSubject) -> None:
        """Empty the database that has no store."""
        ...

    def observe(self, subject: SqlSubject) -> Mapping[str, Any]:
        """Read the rows, counters and definitions by name, without the store and without changing anything."""
        ...


class Difference(AssertionError):
    """Raised when a store fails or differs from the database alone. The store or the workload is at fault."""


def workload_of(kind: str) -> type[Workload]:
    """Return the generator for a kind of database."""
    workload: type[Workload] = importlib.import_module(f"{__package__}.{kind}").WORKLOAD
    return workload


class _Watched:
    """A store whose failures to apply are differences. `ServiceState` would hide a failed undo by a rebuild."""

    def __init__(self, store: Any) -> None:
        self._store = store
        if isinstance(store, MigratingStore):  # From Python 3.12 on, `isinstance` does not call `__getattr__`.
            self.use_journal, self.is_migration = store.use_journal, store.is_migration

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def apply(self, update: bytes) -> None:
        try:
            self._store.apply(update)
        except StoreError as error:
            raise Difference(f"an update or its undo does not apply: {error}") from error


class _Replica:
    """A store with its journal, which starts with the state `empty`."""

    def __init__(self, subject: SqlSubject, directory: Path, empty: list[bytes]) -> None:
        self.subject, self._directory, self._empty = subject, directory, empty
        self.state = self._start()

    def restart(self) -> None:
        self.state.sync()
        self.close()
        self.state = self._start()

    def close(self) -> None:
        self.subject.disconnect()
        self.state.close()

    def snapshot(self) -> list[bytes]:
        return list(self.state.take_state(_PART_BYTES))

    def _start(self) -> ServiceState:
        store: Any = _Watched(self.subject.store)
        store.open()
        store.take_state(iter(self._empty))
        state = ServiceState(self._directory, [store], nullcontext)
        state.open()
        return state


class Comparison:
    """Three servers, which are used for one seed after the other."""

    def __init__(self, workload: type[Workload], subjects: Sequence[SqlSubject]) -> None:
        self.counts: Counter[str] = Counter()
        self.history: list[Request] = []
        """The requests of the current seed."""
        self._workload_type = workload
        self._alone, *self.replicated = subjects
        store = self.replicated[0].store
        store.open()
        self._empty = list(store.snapshot_records())
        store.close()

    def run(self, seed: int, request_count: int = REQUESTS_PER_SEED) -> None:
        """Run one seed from an empty database, and raise `Difference` at the first difference."""
        self._workload = self._workload_type(random.Random(seed))
        self._source = random.Random(f"steps {seed}")
        self.history = []
        self._alone.disconnect()
        self._workload.clear(self._alone)
        with ExitStack() as stack:
            directory = stack.enter_context(scratch_directory())
            replicas = []
            for number, subject in enumerate(self.replicated):
                replicas.append(_Replica(subject, directory / str(number), self._empty))
                stack.callback(replicas[-1].close)
            self._active, self._passive = replicas
            try:
                for _, request in zip(range(request_count), self._workload.requests(), strict=False):
                    self.history.append(request)
                    self._step(request)
                self._restart()
                self._load_snapshot()
            except (Difference, StoreError, psycopg2.Error, pymysql.MySQLError) as error:
                last = "\n".join(statement[:500] for statement in self.history[-1].statements)
                raise Difference(f"seed {seed}, request {len(self.history)}: {error}\n{last}") from error
        self.counts["seeds"] += 1

    def _step(self, request: Request) -> None:
        self._execute(request, is_undone=self._source.random() < 0.12)
        steps: list[tuple[float, Callable[[], None]]] = [
            (0.15, self._compare_replicas),
            (0.1, self._exchange_roles),
            (0.005, self._load_snapshot),
            (0.003, self._restart),
        ]
        for probability, step in steps:
            if self._source.random() < probability:
                step()

    def _execute(self, request: Request, is_undone: bool) -> None:
        """The database alone executes last, so that it shows the content to which a refusal or an undo returns."""
        state, subject = self._active.state, self._active.subject
        sequence = state.cursor()
        subject.store.begin_request(bytes(32))
        state.check_unchanged()
        mark = subject.store.mark() if is_undone else None
        outcomes = [_outcome(subject, statement) for statement in request.statements]
        self.counts.update(requests=1, statements=len(outcomes))
        try:
            update = state.capture(sequence)
        except UnsupportedChange as error:
            refusal = next((part for part in request.refusals if part in str(error)), None)
            if refusal is None:
                raise Difference(f"the request was refused: {error}") from error
            self.counts["refused: " + refusal] += 1
            subject.disconnect()
            state.discard()
            self._compare("after a refusal", subject)
            return
        updates = [SequencedUpdate(sequence, update)] if update else []
        if updates:
            subject.store.flush()  # A domain does so before it votes. MariaDB closes tables for it.
        if mark and updates:
            self._resume(subject, mark)
        if is_undone:
            state.rewind(sequence)
            self._compare("after an undo", subject)
            state.apply_updates(updates, sequence)
            self.counts["undos"] += 1
        for statement, outcome in zip(request.statements, outcomes, strict=True):
            expected = _outcome(self._alone, statement)
            if outcome != expected:
                raise Difference(f"{statement[:500]} gives {outcome!r:.500}, but alone {expected!r:.500}")
            self.counts["statements that the database rejects"] += isinstance(outcome, str)
        self._passive.state.apply_updates(updates, sequence)
        if updates:
            self._passive.subject.store.flush()
        self.counts["updates"] += len(updates)
        self.counts["derived tables"] += update.count(pack_fields([b"derive"]))

    def _resume(self, subject: SqlSubject, mark: str) -> None:
        """Return to the mark as a start does, and from there to the latest content as a rescue does."""
        latest: list[str] = []
        try:
            subject.store.resume(mark, latest.append)
        except CannotResume:
            subject.store.open()
            return
        self._compare("after a return to a mark", subject)
        subject.store.resume(latest[0], None)
        self.counts["returns to a mark"] += 1

    def _exchange_roles(self) -> None:
        self._active, self._passive = self._passive, self._active

    def _compare_replicas(self) -> None:
        self._compare("on the active and the passive store", self._active.subject, self._passive.subject)

    def _load_snapshot(self) -> None:
        self._compare_replicas()
        snapshot = self._active.snapshot()
        if self._passive.snapshot() != snapshot:
            raise Difference("the snapshots of the active and the passive store differ")
        self._passive.state.set_state(self._active.state.cursor(), iter(snapshot))
        self._compare("after loading a snapshot", self._passive.subject)
        if self._passive.snapshot() != snapshot:
            raise Difference("a loaded snapshot gives another snapshot")
        self.counts["snapshots"] += 1

    def _restart(self) -> None:
        self._compare_replicas()
        self._passive.restart()
        self._compare("after a restart", self._passive.subject)
        self.counts["restarts"] += 1

    def _compare(self, when: str, *subjects: SqlSubject) -> None:
        expected = self._workload.observe(self._alone)
        for subject in subjects:
            found = self._workload.observe(subject)
            for name in sorted(expected.keys() | found.keys()):
                if found.get(name) != expected.get(name):
                    raise Difference(f"{name} differs {when}: {_contrast(found.get(name), expected.get(name))}")
            self.counts["comparisons"] += 1


@contextmanager
def comparison(kind: str, workload: type[Workload] | None = None) -> Iterator[Comparison]:
    """Start three servers of a kind. The workload defaults to that of `workload_of`."""
    workload = workload or workload_of(kind)
    with ExitStack() as stack:
        servers = [stack.enter_context(database_server(kind, settings=workload.SETTINGS)) for _ in range(3)]
        subjects = [SUBJECTS[kind](spec) for spec in servers]
        stack.callback(subjects[0].disconnect)
        yield Comparison(workload, subjects)


def _outcome(subject: SqlSubject, statement: str) -> str | list[str]:
    """Return the code of the error, or the sorted rows."""
    try:
        return sorted(map(repr, subject.run(statement)))
    except psycopg2.Error as error:
        # Which of two violated indexes is reported depends on their OIDs, which change when a schema is loaded.
        return f"error {UNIQUE_VIOLATION if error.pgcode == EXCLUSION_VIOLATION else error.pgcode}"
    except pymysql.MySQLError as error:
        # If two rows fail for different reasons, the error depends on which of them is stored first.
        if " MODIFY " in statement and error.args[0] == ER.CONSTRAINT_FAILED:
            return f"error {ER.DATA_TOO_LONG}"
        # A partitioned table reports a duplicate key with either code, depending on the statements before.
        return f"error {ER.DUP_ENTRY if error.args[0] == ER.DUP_KEY else error.args[0]}"


def _contrast(found: Any, expected: Any) -> str:
    if isinstance(found, list) and isinstance(expected, list):
        ours, theirs = Counter(map(repr, found)), Counter(map(repr, expected))
        found, expected = list((ours - theirs).elements()), list((theirs - ours).elements())
    return f"{found!r:.600}, but alone {expected!r:.600}"
