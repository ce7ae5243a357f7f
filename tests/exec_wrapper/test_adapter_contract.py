"""The contract finds what it is for: one adapter with one planted mistake per rule."""

import itertools
from collections.abc import Callable, Iterator, Sequence

import pytest

from exec_wrapper.adapter_contract import ContractViolation, check_adapter, check_reads
from exec_wrapper.examples import key_value_commands as commands
from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.service_adapter import Outcome, RequestContext, SequencedUpdate
from tests.exec_wrapper.reading_service import ReadingService

REQUESTS = [commands.encode_set(b"key %d" % number, b"v" * 999) for number in range(9)]
REQUESTS += [commands.encode_get(b"key 3"), commands.encode_append(b"key 4", b"more"), commands.encode_delete(b"key 5")]
_counter = itertools.count()


class Nondeterministic(KeyValueAdapter):
    """Replies with something of its own."""

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        outcome = super().execute(request, context)
        return outcome._replace(reply=outcome.reply + b"%d" % next(_counter))


class NondeterministicUpdate(KeyValueAdapter):
    """Stores something of its own."""

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        outcome = super().execute(request, context)
        own = commands.encode_field(b"%d" % next(_counter))
        return outcome._replace(update=b"P" + commands.encode_field(b"k") + own if outcome.update else b"")


class HidesAWrite(KeyValueAdapter):
    """Changes its state without an update."""

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        outcome = super().execute(request, context)
        self._values[b"hidden"] = b"%d" % context.sequence
        return outcome


class WritesOnlyForAnUpdate(KeyValueAdapter):
    """Takes the wish for no update for the wish to change nothing."""

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        outcome = super().execute(request, context)
        if not context.wants_update:
            self._values.clear()
        return outcome


class ForgetsAnUpdate(KeyValueAdapter):
    """Applies only the last update of a batch."""

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        super().apply_updates(updates[-1:], up_to)


class LongParts(KeyValueAdapter):
    """Gives its state in one piece."""

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        return super().take_state(point, state_format, 1 << 30)


class KeepsOldState(KeyValueAdapter):
    """Adds a state to its own."""

    def set_state(self, point: int, state_format: int, parts: Iterator[bytes]) -> None:
        old = dict(self._values)
        super().set_state(point, state_format, parts)
        self._values.update(old)


class CursorStaysBehind(KeyValueAdapter):
    """Does not count what changes nothing."""

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        before = self._cursor
        outcome = super().execute(request, context)
        if not outcome.update:
            self._cursor = before
        return outcome


class EmptyBatchIgnored(KeyValueAdapter):
    """Does not pass numbers without effect."""

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        if updates:
            super().apply_updates(updates, up_to)


class CountsForItself(KeyValueAdapter):
    """Ignores the sequence number."""

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        return super().execute(request, context._replace(sequence=self._cursor))


class MovingSnapshot(KeyValueAdapter):
    """Claims to be concurrent and reads late."""

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        yield from super().take_state(point, state_format, part_bytes_max)


class BreaksOnGarbage(KeyValueAdapter):
    """Answers damaged requests with what it happens to remember."""

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        outcome = super().execute(request, context)
        if outcome.reply[:1] == commands.BAD_REQUEST:
            return outcome._replace(reply=b"%d" % id(self))
        return outcome


class SyncsNothing(KeyValueAdapter):
    """Claims a cursor that it does not have."""

    def sync(self) -> int:
        return 1


@pytest.mark.parametrize(
    ("adapter", "complaint"),
    [
        (Nondeterministic, "replies to .* differ"),
        (NondeterministicUpdate, "updates of .* differ"),
        (HidesAWrite, "applying their updates in batches of 1: part 0 of the states differs"),
        (WritesOnlyForAnUpdate, "with wants_update=False the reply to"),
        (ForgetsAnUpdate, "applying their updates in batches of 3"),
        (LongParts, r"part 0 has \d+ bytes; the limit is 4096"),
        (KeepsOldState, "take_state returned a different state than set_state loaded"),
        (CursorStaysBehind, "after execute the cursor is 10 instead of 11"),
        (EmptyBatchIgnored, "cursor is .* instead of"),
        (CountsForItself, "after execute the cursor is 5 instead of 8"),
        (MovingSnapshot, "a snapshot includes the effects of requests that were executed after it"),
        (BreaksOnGarbage, "outcomes of .* differ"),
        (SyncsNothing, "sync returned 1 instead of 12"),
    ],
)
def test_a_planted_mistake_is_named(adapter: Callable[[], KeyValueAdapter], complaint: str) -> None:
    """The message says which rule was broken, and by what."""
    with pytest.raises(ContractViolation, match=complaint):
        check_adapter(adapter, REQUESTS)


def test_a_state_that_crashes_lose_is_named() -> None:
    """What was synced must be there after a crash."""
    with pytest.raises(ContractViolation, match="the cursor fell from the synced value 7 to 1"):
        check_adapter(KeyValueAdapter, REQUESTS, reopen=lambda adapter: KeyValueAdapter())


def test_nothing_to_check_with_is_refused() -> None:
    """A check without requests would pass for every adapter."""
    with pytest.raises(ContractViolation, match="there are no requests"):
        check_adapter(KeyValueAdapter, [])


READS = [commands.encode_get(key) for key in (b"key 3", b"lazy", b"lazy", b"hit")] + REQUESTS


class ReadsWithOneContext(ReadingService):
    """Gives every lane the time of the first."""

    def read(self, lane: int, request: bytes, context: RequestContext) -> bytes | None:
        return super().read(lane, request, context._replace(timestamp_us=context.timestamp_us - 1000 * lane))


class SwallowsAWrite(ReadingService):
    """Prevents the write, but answers all the same."""

    def read(self, lane: int, request: bytes, context: RequestContext) -> bytes | None:
        return super().read(lane, request, context) or b"fine"


class DeclinesTooLate(ReadingService):
    """Detects a write instead of preventing it."""

    def read(self, lane: int, request: bytes, context: RequestContext) -> bytes | None:
        reply = super().read(lane, request, context)
        if reply is None:
            self._values[request[5:]] = b"half done"
        return reply


class ReadsLeaveTheCursor(ReadingService):
    """Does not count requests that ran in lanes."""

    def end_reads(self, up_to: int) -> None:
        super().end_reads(self.cursor() - 1)


def test_a_correct_reader_passes_with_reads_that_write() -> None:
    service = ReadingService(3)
    check_reads(iter([service, ReadingService(3)]).__next__, READS)
    assert service.reads.count(READS[1]) == 2 * 3


@pytest.mark.parametrize(
    ("adapter", "complaint"),
    [
        (ReadsWithOneContext, "read replied .* but execute replies"),
        (SwallowsAWrite, "read answered .*lazy.* but execute returns an update"),
        (DeclinesTooLate, "before and after read declined .*lazy"),
        (ReadsLeaveTheCursor, "after end_reads the cursor is 1 instead of 4"),
    ],
)
def test_a_planted_mistake_in_reads_is_named(adapter: Callable[[int], KeyValueAdapter], complaint: str) -> None:
    with pytest.raises(ContractViolation, match=complaint):
        check_reads(lambda: adapter(3), READS)


def test_check_adapter_includes_the_check_of_reads() -> None:
    lying = type("Lying", (KeyValueAdapter,), {"read": lambda *_: b"wrong"})
    with pytest.raises(ContractViolation, match="read replied b'wrong'"):
        check_adapter(lying, REQUESTS)


def test_a_reply_that_is_text_is_found():
    class RepliesWithText(KeyValueAdapter):
        def execute(self, request, context):
            return super().execute(request, context)._replace(reply="ok")

    with pytest.raises(ContractViolation, match="the reply must be bytes, not str"):
        check_adapter(RepliesWithText, REQUESTS)
