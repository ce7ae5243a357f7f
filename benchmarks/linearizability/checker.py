"""The search for a sequential order of a history's operations that explains every reply.

A history is linearizable if each operation can be assigned one instant, between its request and its reply, at which it
takes effect atomically. The search combines three techniques:

- At each step it tries every operation that no remaining operation has to precede (Wing and Gong).
- It visits each position only once (Lowe). A position is the set of operations done so far and the resulting state.
- It checks each key separately, because a history is linearizable if and only if the history of every key is.

If a read matches the current state, the search takes it at once and tries no alternative. This loses no solution: a
read does not change the state, so any valid order stays valid when the read is moved forward to this step.

The cost is exponential in the number of concurrent operations on one key, so use at most ten clients per key. An
operation without a reply stays concurrent with all later ones. A few of those are harmless, but dozens on one key make
the search reach its limit.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

from benchmarks.harness.statistics import grouped
from benchmarks.linearizability.model import Model, Operation, Refusal, State

POSITIONS_MAX = 300_000
"""The default search limit per key. Reaching it takes about ten seconds and a few hundred megabytes."""
SHOWN_MAX = 12
"""How many operations an explanation lists from the end of the longest order, and how many of the stuck ones."""


@dataclass(frozen=True)
class Linearizable:
    """A sequential order explains every reply."""

    is_proven: ClassVar[bool] = True
    operation_count: int
    position_count: int
    """The number of positions searched, summed over all keys."""

    def explain(self) -> str:
        """Return a one-line summary."""
        return f"linearizable: {self.operation_count} operations, {self.position_count} positions searched"


@dataclass(frozen=True)
class NotLinearizable:
    """No sequential order explains the replies for `key`: the cell violated linearizability."""

    is_proven: ClassVar[bool] = False
    key: bytes
    operation_count: int
    """The number of operations on the key."""
    longest: tuple[Operation, ...]
    """The partial order that explains the most replies."""
    state: object
    """The state of the key after `longest`."""
    stuck: tuple[Operation, ...]
    """The answered operations that could come next in time. None of them can, so their replies show the
    contradiction.
    """
    descriptions: tuple[str, ...]
    """Lines of text that describe the end of `longest`, `state` and `stuck`."""

    def explain(self) -> str:
        """Return a description of the contradiction, in several lines."""
        return "\n  ".join([f"not linearizable: key {self.key!r}", *self.descriptions])


@dataclass(frozen=True)
class Unknown:
    """The search reached its limit for `key`. Callers must treat this as a failure."""

    is_proven: ClassVar[bool] = False
    key: bytes
    operation_count: int
    """The number of operations on the key."""
    positions_max: int

    def explain(self) -> str:
        """Return a one-line summary with the next step."""
        return (
            f"unknown: the search for key {self.key!r} with {self.operation_count} operations stopped at its "
            f"limit of {self.positions_max} positions; record with fewer clients per key, or raise --positions-max"
        )


Verdict = Linearizable | NotLinearizable | Unknown


def check(operations: Iterable[Operation], model: Model[State], positions_max: int = POSITIONS_MAX) -> Verdict:
    """Check whether a history is linearizable.

    Args:
        operations: in any order. An operation precedes another only if its reply arrived before the other was sent.
        positions_max: the search limit per key.

    Returns:
        `NotLinearizable` if any key is not linearizable, otherwise `Unknown` if the search reached its limit for any
        key, otherwise `Linearizable`.

    Raises:
        ValueError: the model does not support one of the requests.
    """
    by_key = grouped(operations, lambda operation: model.key_of(operation.payload))
    unknown: Unknown | None = None
    position_count = 0
    for key, on_key in sorted(by_key.items()):
        verdict = check_key(key, on_key, model, positions_max)
        match verdict:
            case NotLinearizable():
                return verdict
            case Unknown():
                unknown = verdict
            case Linearizable():
                position_count += verdict.position_count
    return unknown or Linearizable(sum(map(len, by_key.values())), position_count)


def check_key(key: bytes, operations: Sequence[Operation], model: Model[State], positions_max: int) -> Verdict:
    """Check the operations on one key."""
    search = _Search(operations, model)
    while search.stack:
        if len(search.came_from) > positions_max:
            return Unknown(key, len(operations), positions_max)
        if search.advance():
            return Linearizable(len(operations), len(search.came_from))
    return search.contradiction(key)


class _Position[State](NamedTuple):
    """A node of the search: the operations that have been ordered so far, and the state after them."""

    first: int
    """The index of the first answered operation that is not ordered yet."""
    beyond: int
    """A bit mask of the ordered answered operations, counted from `first`. Bit 0 is therefore always clear."""
    pending: int
    """A bit mask of the ordered pending operations."""
    state: State


_Step = tuple[_Position[State], Operation]


class _Search[State]:
    """An iterative depth-first search that visits each position once."""

    def __init__(self, operations: Sequence[Operation], model: Model[State]) -> None:
        by_invocation = sorted(operations, key=lambda operation: operation.invoked_ns)
        self._model = model
        self._answered = [operation for operation in by_invocation if not operation.is_pending]
        # A pending read has no reply to explain and changes nothing.
        self._pending = [call for call in by_invocation if call.is_pending and not model.is_read(call)]
        start = _Position(0, 0, 0, model.initial)
        self.stack = [start]
        self.came_from: dict[_Position[State], _Step[State] | None] = {start: None}
        self._farthest, self._farthest_count = start, -1

    def advance(self) -> bool:
        """Expand one position. Return whether it explains every answered operation."""
        position = self.stack.pop()
        if position.first == len(self._answered):
            return True
        self._note(position)
        for successor, operation in self._successors(position):
            if successor not in self.came_from:
                self.came_from[successor] = (position, operation)
                self.stack.append(successor)
        return False

    def _note(self, position: _Position[State]) -> None:
        count = position.first + position.beyond.bit_count()
        if count > self._farthest_count:
            self._farthest, self._farthest_count = position, count

    def _next(self, position: _Position[State]) -> tuple[list[int], int]:
        """Return the indexes of the answered operations that may come next, and the earliest reply not yet explained.

        An operation may come next only if it was sent no later than that reply arrived.
        """
        answered = self._answered
        candidates: list[int] = []
        earliest_ns: int | None = None
        for index in range(position.first, len(answered)):
            operation = answered[index]
            if earliest_ns is not None and operation.invoked_ns > earliest_ns:
                break
            if not position.beyond >> (index - position.first) & 1:
                candidates.append(index)
                replied_ns = operation.replied_ns
                assert replied_ns is not None, "the list of answered operations contains a pending one"
                earliest_ns = replied_ns if earliest_ns is None else min(earliest_ns, replied_ns)
        assert earliest_ns is not None, "a finished position has no successors"
        return [index for index in candidates if answered[index].invoked_ns <= earliest_ns], earliest_ns

    def _successors(self, position: _Position[State]) -> list[_Step[State]]:
        """Return the positions that are one operation further, with the most promising one last."""
        candidates, earliest_ns = self._next(position)
        found: list[_Step[State]] = []
        for index in candidates:
            operation = self._answered[index]
            state = self._model.step(position.state, operation)
            if isinstance(state, Refusal):
                continue
            step = (self._with_answered(position, index, state), operation)
            if self._model.is_read(operation):
                return [step]
            found.append(step)
        # The operation that was answered first probably took effect first. A pending one may never have taken effect,
        # so pending operations are tried last.
        found.sort(key=lambda step: -(step[1].replied_ns or 0))
        return [*self._with_pending(position, earliest_ns), *found]

    def _with_pending(self, position: _Position[State], earliest_ns: int) -> Iterator[_Step[State]]:
        for index, operation in enumerate(self._pending):
            if operation.invoked_ns > earliest_ns:
                return
            bit = 1 << index
            if not position.pending & bit:
                state = self._model.step(position.state, operation)
                assert not isinstance(state, Refusal), "a pending operation has no reply to contradict"
                yield position._replace(pending=position.pending | bit, state=state), operation

    def _with_answered(self, position: _Position[State], index: int, state: State) -> _Position[State]:
        done = position.beyond | 1 << (index - position.first)
        # Shift the trailing ones of `done` into `first`. This keeps the mask small and the position cheap to store.
        finished = (~done & (done + 1)).bit_length() - 1
        return _Position(position.first + finished, done >> finished, position.pending, state)

    # -- evidence ----------------------------------------------------------------------------------------------

    def contradiction(self, key: bytes) -> NotLinearizable:
        """Return the longest partial order that was found, and the operations that could not follow it."""
        position = self._farthest
        longest = tuple(self._path(position))
        stuck = tuple(self._answered[index] for index in self._next(position)[0])
        count = len(self._answered) + len(self._pending)
        lines = [
            f"the best order explains {self._farthest_count} of {len(self._answered)} replies; it ends with",
            *(f"  {self._line(operation)}" for operation in longest[-SHOWN_MAX:]),
            f"and leaves {_shortened(position.state)}, which cannot be followed by any of",
            *(f"  {self._line(operation)}" for operation in stuck[:SHOWN_MAX]),
        ]
        return NotLinearizable(key, count, longest, position.state, stuck, tuple(lines))

    def _path(self, position: _Position[State]) -> list[Operation]:
        path: list[Operation] = []
        step = self.came_from[position]
        while step is not None:
            path.append(step[1])
            step = self.came_from[step[0]]
        return path[::-1]

    def _line(self, operation: Operation) -> str:
        end = "…" if operation.replied_ns is None else operation.replied_ns
        return f"{operation.client} {operation.invoked_ns}-{end} ns: {self._model.describe(operation)}"


def _shortened(state: object) -> str:
    text = repr(state)
    return text if len(text) <= 80 else f"{text[:60]}…"
