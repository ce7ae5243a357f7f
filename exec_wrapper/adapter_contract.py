"""Checks that every service adapter must pass. Run them against your own adapter.

`check_adapter(make_adapter, requests)` runs all checks; each can also be called separately. They need no cell and no
virtual machine. A running cell detects most of the same bugs, but later, and reports them as a faulty domain.

See docs/serve/adapter.md for an example.
"""

import hashlib
import random
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple, cast

from exec_wrapper.protocol.buckets import ALL_BUCKETS, decode_label
from exec_wrapper.protocol.wire import OPERATOR_PREFIX
from exec_wrapper.service_adapter import (
    ConcurrentReader,
    Outcome,
    RequestContext,
    Selective,
    SequencedUpdate,
    ServiceAdapter,
)

MakeAdapter = Callable[[], ServiceAdapter]
"""Returns a new adapter with an empty state and cursor 1. It must share no state with earlier adapters."""
Reopen = Callable[[ServiceAdapter], ServiceAdapter]
"""Stops the service as a crash would, restarts it on the same storage, and returns the new adapter."""

PART_BYTES_MAX = 4096
"""Deliberately small, so that even a state with few entries is split into several parts."""
_FIRST_TIMESTAMP_US = 1_700_000_000_000_000
_HOSTILE_REQUESTS = 200
_TRIED_AHEAD = 24


class ContractViolation(AssertionError):
    """Raised when an adapter violates its contract. The message names the rule, the request and the values."""


class _Executed(NamedTuple):
    """One executed request."""

    context: RequestContext
    outcome: Outcome


def check_adapter(make_adapter: MakeAdapter, requests: Sequence[bytes], reopen: Reopen | None = None) -> None:
    """Run all checks against an adapter.

    Args:
        make_adapter: called several times. An adapter that has a `close` method is closed after use.
        requests: sample client requests. Include reads and writes, and requests that the service refuses.
        reopen: for services that keep their state on disk; enables the durability check.

    Raises:
        ContractViolation: a check failed.
    """
    _require(len(requests) > 0, "there are no requests to check with; pass at least one")
    check_determinism(make_adapter, requests)
    check_updates(make_adapter, requests)
    check_state(make_adapter, requests)
    check_empty_updates(make_adapter, requests)
    check_omitted_updates(make_adapter, requests)
    check_snapshot(make_adapter, requests)
    check_cursor(make_adapter, requests)
    check_hostile_requests(make_adapter, requests)
    check_reads(make_adapter, requests)
    check_trying(make_adapter, requests)
    if reopen is not None:
        check_durability(make_adapter, requests, reopen)


def check_determinism(make_adapter: MakeAdapter, requests: Sequence[bytes]) -> None:
    """Check that two instances executing the same requests produce byte-identical replies, updates and states."""
    first, second = make_adapter(), make_adapter()
    for request, (context, outcome) in zip(requests, execute_all(first, requests), strict=True):
        other = second.execute(request, context)
        _require(outcome.reply == other.reply, "replies to %r differ: %r, %r", request, outcome.reply, other.reply)
        _require(outcome.update == other.update, "updates of %r differ: %r, %r", request, outcome.update, other.update)
    _require_equal_states(first, second, "two instances that executed the same requests")
    _close(first, second)


def check_updates(make_adapter: MakeAdapter, requests: Sequence[bytes]) -> None:
    """Check that applying updates, singly or in batches, produces the same state as executing the requests."""
    for batch_size in (1, 3, len(requests)):
        executing, applying = make_adapter(), make_adapter()
        executed = execute_all(executing, requests)
        for begin in range(0, len(executed), batch_size):
            batch = executed[begin : begin + batch_size]
            updates = [SequencedUpdate(e.context.sequence, e.outcome.update) for e in batch if e.outcome.update]
            up_to = batch[-1].context.sequence
            applying.apply_updates(updates, up_to)
            _require_cursor(applying, up_to + 1, "apply_updates")
        _require_equal_states(
            executing, applying, f"executing requests versus applying their updates in batches of {batch_size}"
        )
        _close(executing, applying)


def check_state(make_adapter: MakeAdapter, requests: Sequence[bytes]) -> None:
    """Check that a snapshot's parts respect the size limit, and that a copy loaded from them behaves identically."""
    donor, recipient = make_adapter(), make_adapter()
    middle = (len(requests) + 1) // 2
    execute_all(recipient, requests[middle:])  # Existing content, which `set_state` must discard.
    execute_all(donor, requests[:middle])
    parts = state_parts(donor)
    for index, part in enumerate(parts):
        _require(
            len(part) <= PART_BYTES_MAX, "state part %d has %d bytes; the limit is %d", index, len(part), PART_BYTES_MAX
        )
    recipient.set_state(donor.cursor(), donor.state_format, iter(parts))
    _require_cursor(recipient, donor.cursor(), "set_state")
    _require(state_parts(recipient) == parts, "take_state returned a different state than set_state loaded")
    for request in requests[middle:]:
        context = make_context(donor.cursor())
        expected, actual = donor.execute(request, context), recipient.execute(request, context)
        _require(expected == actual, "after set_state, request %r returned %r instead of %r", request, actual, expected)
    _require_equal_states(donor, recipient, "an instance and its copy, after further requests")
    _close(donor, recipient)


def check_empty_updates(make_adapter: MakeAdapter, requests: Sequence[bytes]) -> None:
    """Check that a request with an empty update does not change the state."""
    adapter = make_adapter()
    before = state_parts(adapter)
    for request in requests:
        outcome = adapter.execute(request, make_context(adapter.cursor()))
        after = state_parts(adapter)
        _require(bool(outcome.update) or before == after, "%r changed the state, but its update is empty", request)
        before = after
    _close(adapter)


def check_omitted_updates(make_adapter: MakeAdapter, requests: Sequence[bytes]) -> None:
    """Check that replies and state do not depend on `RequestContext.wants_update`."""
    with_updates, without = make_adapter(), make_adapter()
    for request, (context, outcome) in zip(requests, execute_all(with_updates, requests), strict=True):
        reply, _ = without.execute(request, context._replace(wants_update=False))
        _require(
            reply == outcome.reply,
            "with wants_update=False the reply to %r is %r, not %r",
            request,
            reply,
            outcome.reply,
        )
        _require_cursor(without, context.sequence + 1, "execute without an update")
    _require_equal_states(with_updates, without, "executing with and without updates")
    _close(with_updates, without)


def check_snapshot(make_adapter: MakeAdapter, requests: Sequence[bytes]) -> None:
    """Check that a concurrent snapshot ignores later requests, and that aborting a snapshot is harmless."""
    adapter = make_adapter()
    middle = (len(requests) + 1) // 2
    execute_all(adapter, requests[:middle])
    expected = state_parts(adapter)
    aborted = adapter.take_state(adapter.cursor(), adapter.state_format, PART_BYTES_MAX)
    next(aborted, None)
    _close(aborted)
    if adapter.snapshot == "concurrent":
        snapshot = adapter.take_state(adapter.cursor(), adapter.state_format, PART_BYTES_MAX)
        execute_all(adapter, requests[middle:])
        _require(
            list(snapshot) == expected,
            "a snapshot includes the effects of requests that were executed after it was taken",
        )
    _close(adapter)


def check_cursor(make_adapter: MakeAdapter, requests: Sequence[bytes]) -> None:
    """Check that the cursor starts at 1, advances with each call, and skips sequence numbers that have no effect."""
    adapter = make_adapter()
    _require_cursor(adapter, 1, "startup")
    adapter.apply_updates([], 2)
    _require_cursor(adapter, 3, "an empty batch")
    for sequence in (3, 7):  # Sequence numbers 4 to 6 have no effect on the service.
        adapter.execute(requests[0], make_context(sequence))
        _require_cursor(adapter, sequence + 1, "execute")
    adapter.apply_updates([], 11)
    _require_cursor(adapter, 12, "an empty batch")
    durable_cursor = adapter.sync()
    _require(durable_cursor == 12, "sync returned %d instead of 12", durable_cursor)
    _close(adapter)


def check_hostile_requests(make_adapter: MakeAdapter, requests: Sequence[bytes], seed: int = 1) -> None:
    """Check that malformed requests raise no exception and have the same outcome on every instance."""
    source = random.Random(seed)
    first, second = make_adapter(), make_adapter()
    for _ in range(_HOSTILE_REQUESTS):
        request = _damaged(source.choice(requests), source)
        context = make_context(first.cursor())
        outcomes = [adapter.execute(request, context) for adapter in (first, second)]
        _require(outcomes[0] == outcomes[1], "outcomes of %r differ: %r", request, outcomes)
    _require_equal_states(first, second, "two instances that received the same malformed requests")
    _close(first, second)


def check_reads(make_adapter: MakeAdapter, requests: Sequence[bytes]) -> None:
    """Check a `ConcurrentReader`: `read` replies as `execute` does, declines every write, and changes nothing.

    Each request with a read prefix runs in all lanes at once, each with its own context. Give the adapter several
    lanes, and include requests that have a read prefix but write. Any other adapter passes.
    """
    adapter = make_adapter()
    prefixes = tuple(getattr(adapter, "read_prefixes", ()))
    if prefixes:
        executing = make_adapter()
        for request in requests:
            if not request.startswith(prefixes) or not _is_answered_in_lanes(adapter, executing, request):
                actual, expected = execute_all(adapter, [request]), execute_all(executing, [request])
                _require(actual == expected, "after reads, %r returned %r instead of %r", request, actual, expected)
        _require_equal_states(adapter, executing, "an instance that used read, and one that used only execute")
        _close(executing)
    _close(adapter)


def _is_answered_in_lanes(adapter: ServiceAdapter, executing: ServiceAdapter, request: bytes) -> bool:
    """Read `request` in every lane and compare with `executing`. Return False if a lane declined it."""
    reader = cast(ConcurrentReader, adapter)
    cursor, lanes = adapter.cursor(), range(reader.lanes)
    reader.begin_reads()
    with ThreadPoolExecutor(len(lanes)) as pool:
        replies = list(pool.map(lambda lane: reader.read(lane, request, make_context(cursor + lane)), lanes))
    up_to = cursor - 1 if None in replies else cursor + lanes[-1]
    reader.end_reads(up_to)
    _require_cursor(adapter, up_to + 1, "end_reads")
    if None in replies:
        _require_equal_states(adapter, executing, f"before and after read declined {request!r}")
        return False
    for reply in replies:
        expected, update = executing.execute(request, make_context(executing.cursor()))
        _require(not update, "read answered %r, but execute returns an update for it", request)
        _require(reply == expected, "read replied %r to %r, but execute replies %r", reply, request, expected)
    return True


def check_trying(make_adapter: MakeAdapter, requests: Sequence[bytes], seed: int = 1) -> None:
    """Check a `Selective` adapter: `try_request` gives what `execute` gives, and changes no state.

    Requests are tried in random order, while updates of other buckets are missing and later ones are present. Give
    them narrow labels. The first write needs all buckets, because it divides the quota. Any other adapter passes.
    """
    adapter = make_adapter()
    if not getattr(adapter, "can_try", False):
        _close(adapter)
        return
    source, executing, applying = random.Random(seed), make_adapter(), make_adapter()
    executed = execute_all(executing, requests)
    present: set[int] = set()  # The indexes of the requests whose updates are in the overlay.
    while adapter.cursor() <= len(requests):
        first = adapter.cursor() - 1
        window = range(first, min(first + _TRIED_AHEAD, len(requests)))
        batch = window[: source.randint(1, len(window))]
        chosen = [*batch, *source.choices(window, k=3)]
        for index in source.sample(chosen, len(chosen)):
            if source.random() < 0.05:
                cast(Selective, adapter).drop_overlay()
                present.clear()
            _require_same_try(cast(Selective, adapter), requests, executed, range(first, index), present)
        _require_cursor(adapter, first + 1, "try_request")
        _require_equal_states(adapter, applying, "an instance that has tried requests, and one that has not")
        updates = [SequencedUpdate(n + 1, executed[n].outcome.update) for n in batch if executed[n].outcome.update]
        applying.apply_updates(updates, batch.stop)
        if source.random() < 0.7:
            adapter.apply_updates(updates, batch.stop)
        else:
            actual = execute_all(adapter, requests[first : batch.stop])
            _require(actual == executed[first : batch.stop], "the overlay has changed a result of execute")
    _require_equal_states(adapter, executing, "an instance that has tried requests, and one that has executed them")
    _close(adapter, executing, applying)


def _require_same_try(
    adapter: Selective, requests: Sequence[bytes], executed: list[_Executed], earlier: range, present: set[int]
) -> None:
    """Stage the updates of the `earlier` requests that share a bucket with the next request, then try that one."""
    request, (context, expected) = requests[earlier.stop], executed[earlier.stop]
    for index in reversed(earlier):
        if index not in present and _buckets(requests[index]) & _buckets(request):
            adapter.stage(index + 1, executed[index].outcome.update)
            present.add(index)
    actual = adapter.try_request(request, context)
    present.add(earlier.stop)
    rule = "%r depends on state outside its label: try_request returned %r, but execute %r"
    _require(actual == expected, rule, request, actual, expected)


def _buckets(request: bytes) -> int:
    label = None if request.startswith(OPERATOR_PREFIX) else decode_label(request)
    return ALL_BUCKETS if label is None else label[1]


def check_durability(make_adapter: MakeAdapter, requests: Sequence[bytes], reopen: Reopen) -> None:
    """Check that after a crash the state matches the cursor, and that nothing synced is lost."""
    adapter = make_adapter()
    middle = (len(requests) + 1) // 2
    execute_all(adapter, requests[:middle])
    durable_cursor = adapter.sync()
    _require(durable_cursor == middle + 1, "sync returned %d instead of %d", durable_cursor, middle + 1)
    execute_all(adapter, requests[middle:])
    adapter = reopen(adapter)
    cursor = adapter.cursor()
    _require(
        cursor >= durable_cursor,
        "after a restart the cursor fell from the synced value %d to %d",
        durable_cursor,
        cursor,
    )
    expected = make_adapter()
    execute_all(expected, requests[: cursor - 1])
    _require_equal_states(
        adapter, expected, "an instance after a crash, and one that executed the requests up to the same cursor"
    )
    _close(adapter, expected)


def check_upgrade(make_former: MakeAdapter, make_adapter: MakeAdapter, requests: Sequence[bytes]) -> None:
    """Check that a new version of a service can replace the previous one in a running cell.

    Both versions must produce the same replies, the same updates, and the same state in the previous format. The new
    version must be able to apply the previous version's updates and to continue from its snapshot. Pass only `requests`
    that the previous version supports: new features may be used only after the rollout.

    Raises:
        ContractViolation: a check failed.
    """
    former, adapter, loaded, fed = make_former(), make_adapter(), make_adapter(), make_adapter()
    state_format, newest = former.state_format, adapter.state_format
    rule = "state format %d cannot replace format %d: format numbers must not decrease"
    _require(newest >= state_format, rule, newest, state_format)
    middle = (len(requests) + 1) // 2
    for number, request in enumerate(requests):
        if number == middle:
            parts = _parts_in(former, state_format)
            _require(
                _parts_in(adapter, state_format) == parts,
                "the two versions return different states in the previous format %d",
                state_format,
            )
            loaded.set_state(former.cursor(), state_format, iter(parts))
            _require(
                _parts_in(loaded, state_format) == parts,
                "a state in the previous format changed when it was loaded and read back",
            )
        context = make_context(former.cursor())
        was, now = former.execute(request, context), adapter.execute(request, context)
        _require(was.reply == now.reply, "replies to %r differ: %r, %r", request, was.reply, now.reply)
        _require(was.update == now.update, "updates of %r differ: %r, %r", request, was.update, now.update)
        updates = [SequencedUpdate(context.sequence, was.update)] if was.update else []
        fed.apply_updates(updates, context.sequence)
        if number >= middle:
            loaded.execute(request, context)
    _require_equal_states(
        adapter, loaded, "the new version, and an instance of it that loaded a snapshot of the previous version"
    )
    _require_equal_states(
        adapter, fed, "the new version, and an instance of it that applied updates of the previous version"
    )
    _close(former, adapter, loaded, fed)


def _parts_in(adapter: ServiceAdapter, state_format: int) -> list[bytes]:
    return list(adapter.take_state(adapter.cursor(), state_format, PART_BYTES_MAX))


def execute_all(adapter: ServiceAdapter, requests: Sequence[bytes]) -> list[_Executed]:
    """Execute the requests, starting at the adapter's cursor; return their contexts and outcomes."""
    executed = []
    for request in requests:
        context = make_context(adapter.cursor())
        outcome = Outcome(*adapter.execute(request, context))
        for name, value in outcome._asdict().items():
            _require(isinstance(value, bytes), "the %s must be bytes, not %s", name, type(value).__name__)
        executed.append(_Executed(context, outcome))
        _require_cursor(adapter, context.sequence + 1, "execute")
    return executed


def state_parts(adapter: ServiceAdapter) -> list[bytes]:
    """Return the parts of a snapshot of the current state."""
    return _parts_in(adapter, adapter.state_format)


def make_context(sequence: int) -> RequestContext:
    """Return the context that these checks use for `sequence`."""
    seed = hashlib.sha256(b"%d" % sequence).digest()
    return RequestContext(sequence, _FIRST_TIMESTAMP_US + 1000 * sequence, seed)


def _damaged(request: bytes, source: random.Random) -> bytes:
    damage = source.randrange(4)
    position = source.randrange(len(request) + 1)
    if damage == 0:
        return request[:position]
    if damage == 1:
        return request[:position] + bytes((source.randrange(256),)) + request[position + 1 :]
    if damage == 2:
        return request + bytes(source.randrange(256) for _ in range(source.randrange(1, 9)))
    return bytes(source.randrange(256) for _ in range(source.randrange(65)))


def _require(condition: bool, rule: str, *values: object) -> None:
    if not condition:
        raise ContractViolation(rule % values if values else rule)


def _require_cursor(adapter: ServiceAdapter, expected: int, after: str) -> None:
    cursor = adapter.cursor()
    _require(cursor == expected, "after %s the cursor is %d instead of %d", after, cursor, expected)


def _require_equal_states(first: ServiceAdapter, second: ServiceAdapter, subject: str) -> None:
    ours, theirs = state_parts(first), state_parts(second)
    _require(len(ours) == len(theirs), "%s: the states have %d and %d parts", subject, len(ours), len(theirs))
    for index, (our_part, their_part) in enumerate(zip(ours, theirs, strict=True)):
        _require(our_part == their_part, "%s: part %d of the states differs", subject, index)


def _close(*resources: object) -> None:
    for resource in resources:
        close = getattr(resource, "close", None)
        if close is not None:
            close()
