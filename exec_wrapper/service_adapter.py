"""The interface between the generic wrapper and one service. Implement it to replicate a service.

Test every adapter with `exec_wrapper.adapter_contract`.

The *cursor* is the first sequence number that has not been passed to the service. A new service has cursor 1. Sequence
numbers with no effect on the service (commands of the cell; on a passive replica also read-only requests) cause no call
of their own: the cursor skips them with the next call that names a later number.

The cursor is committed together with the state. After a crash the two must match; both may have lost whatever was not
made durable with `sync()`.

Source: SPARE Fig. 4.2; docs/serve/adapter.md.
"""

import os
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple, Protocol, runtime_checkable

from exec_wrapper.errors import UsageError

Snapshot = Literal["concurrent", "blocking"]
LANES_VARIABLE = "SPARE_LANES"
LANES_MAX = 64
UPDATER_VARIABLE = "SPARE_UPDATER"


class RequestContext(NamedTuple):
    """The only inputs, besides the request and its own state, that the service may depend on."""

    sequence: int
    """Position of the request in the agreed log, starting at 1."""
    timestamp_us: int
    """Agreed time in microseconds since 1970-01-01 UTC; the only clock the service may use.

    It grows with `sequence`, unless an operator sets it back after wrong clocks (`spare clock accept`).
    """
    seed: bytes
    """32 bytes; the only randomness the service may use."""
    wants_update: bool = True
    """Whether any replica will apply the update.

    If false, the wrapper sends no update, so the adapter may skip computing it. The reply and the state must not depend
    on this flag.
    """


class Outcome(NamedTuple):
    """The result of executing a request."""

    reply: bytes
    """The reply to the client; identical on every correct replica."""
    update: bytes
    """The state change, encoded identically on every replica; empty if the request changed nothing."""


class SequencedUpdate(NamedTuple):
    """The state change of request `sequence`, which other replicas executed and voted on."""

    sequence: int
    update: bytes


class ServiceAdapter(Protocol):
    """The operations that the wrapper needs from a service.

    The wrapper makes one call at a time, in its main thread; only the iterator of a concurrent `take_state` runs in
    parallel. An exception from any method is fatal for the domain: the wrapper sends `Failed` and exits. To refuse a
    request, return an error reply instead of raising.

    An adapter may also have the method `keep_warm() -> None`, which does typical work without changing the state or the
    cursor. A passive replica keeps the memory that this touches, and the host may move the rest to swap space. An
    exception from this method is only logged.

    It may also have the generator `check_disk()`, which looks for damage in its files; see `scrub.steps`. That may be
    advanced in any thread, and also during reads and snapshots, but never during another call.

    It may have the method `close_disk() -> None`, which leaves its files so that the next start is quick, also on a
    copy of them. The call follows a sync, and then the domain is stopped. Only `close` may be called after it.

    It may have the method `limit_results` of `Rewindable` without the other two.
    """

    @property
    def service(self) -> str:
        """Name of the service."""

    @property
    def version(self) -> str:
        """Version of the service and its adapter, for display only."""

    @property
    def state_format(self) -> int:
        """Number of the state format that this adapter writes. It may also support older formats."""

    @property
    def snapshot(self) -> Snapshot:
        """`"concurrent"` if `execute` may run while another thread iterates over `take_state`, else `"blocking"`."""

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        """Execute one request and commit; afterwards `cursor() == context.sequence + 1`."""

    def apply_updates(self, updates: Sequence[SequencedUpdate], up_to: int) -> None:
        """Apply a batch of updates in one commit; afterwards `cursor() == up_to + 1`.

        Args:
            updates: non-empty updates in ascending order, with sequence numbers from `cursor()` to `up_to`. There may
                be none. The adapter may merge them if the resulting state is the same.
            up_to: the last sequence number that the batch covers.
        """

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        """Return a canonical snapshot of the state at position `point`, which equals `cursor()`.

        The snapshot includes every sequence number below `point`, and its content is fixed when this method returns.
        With `snapshot == "concurrent"` the iterator runs in another thread, in parallel with `execute`. If the iterator
        has a `close()` method, that thread calls it, even when the transfer is aborted.

        Returns:
            Parts of at most `part_bytes_max` bytes. Equal states must produce identical parts.
        """

    def set_state(self, point: int, state_format: int, parts: Iterator[bytes]) -> None:
        """Replace the whole state with a snapshot and commit; afterwards `cursor() == point`.

        Args:
            point: the snapshot position, which becomes the cursor.
            state_format: the format number of the snapshot.
            parts: must be consumed to the end. The iterator raises if the connection breaks; the wrapper then exits.
        """

    def cursor(self) -> int:
        """Return the cursor. Must be cheap: it is called for every batch."""

    def sync(self) -> int:
        """Make state and cursor durable; return the durable cursor."""


@runtime_checkable
class Rewindable(Protocol):
    """Additional methods that a `ServiceAdapter` needs in a cell with `determinism = "best-effort"`.

    In such a cell an executed request is tentative until the replicas have agreed on its update. The replica manager
    calls `sync_before` instead of `sync`, and calls `apply_updates` and `take_state` only when no request is tentative.
    After any restart, the state and `cursor()` must be those of the last `sync_before` or `set_state`, so that they
    never include a tentative request.
    """

    def limit_results(self, bytes_max: int) -> None:
        """Set the limit on the combined size of a request's reply and update.

        Called before the first request, in strict cells too. If a request's update exceeds the limit, the adapter must
        undo the request and return an error reply.
        """

    def sync_before(self, cursor: int) -> int:
        """Make the state before `cursor` durable, and nothing later; return the durable cursor.

        Args:
            cursor: at most `cursor()`. The manager never rewinds below it afterwards.
        """

    def rewind(self, cursor: int) -> None:
        """Undo every request from `cursor` on; afterwards `cursor() == cursor`.

        Args:
            cursor: between the durable cursor and `cursor()`, both included.
        """


@runtime_checkable
class ConcurrentReader(Protocol):
    """Optional methods with which a `ServiceAdapter` executes read-only requests in parallel *lanes*.

    The wrapper calls `begin_reads`, then `read` any number of times, then `end_reads`, and nothing else in between. The
    state is therefore constant during a run of reads. A cell answers such requests without writing its log.

    A run stays open while the wrapper is idle, and a concurrent snapshot may stream during it. The two properties are
    read once, when the wrapper starts.

    `read` must not wait for other reads, because the cell would count that time against its execution limit. An adapter
    whose lanes are not always ready also has the method `ready_lanes(wanted: int) -> int`. It returns at once how many
    lanes can take reads, and may start more if `wanted` is higher. The wrapper calls it in any thread during a run, and
    keeps further reads in their order meanwhile.

    An adapter that can keep a snapshot for a slow read may have the attribute `detached_reads_max: int` and the method
    `use_detaching(detach: Callable[[int], bool]) -> None`, which the wrapper calls once. Inside `read`, and in its
    thread, the adapter calls `detach(lane)` when no later change can affect the reply. If that returns True, the lane
    is free already, and all other methods may run beside the read. Otherwise the adapter may ask again later.
    """

    @property
    def read_prefixes(self) -> Sequence[bytes]:
        """Requests that start with one of these are tried with `read` first. Empty: the methods are never called."""

    @property
    def lanes(self) -> int:
        """How many calls of `read` may run at the same time; normally `configured_lanes()`."""

    def begin_reads(self) -> None:
        """Prepare the lanes for the current state."""

    def read(self, lane: int, request: bytes, context: RequestContext) -> bytes | None:
        """Return the reply that `execute` would give, or None if the request tries to write or cannot complete.

        Writes must be prevented, not detected afterwards, because other lanes would see them. After None, the wrapper
        passes the request to `execute`. Each `lane`, from 0 to `lanes` - 1, has one call at a time, in any thread.
        An exception is logged and counts as None.
        """

    def end_reads(self, up_to: int) -> None:
        """End the run; afterwards `cursor() == up_to + 1`. No request from `cursor()` to `up_to` changed anything."""


class Selective(Protocol):
    """Additional methods that a `ServiceAdapter` needs for selective execution. The record store has them.

    They keep an *overlay* of uncommitted updates, which only `try_request` sees. An update leaves it when the cursor
    passes its sequence number, and `set_state` empties it. A full overlay raises `ProtocolError`.

    Tentative execution calls the same methods if the adapter has a true attribute `can_try_in_order`. It tries all
    requests from the cursor on, in order, and so needs no labels.
    """

    @property
    def can_try(self) -> bool:
        """Whether the methods may be called. Each request must then be confined to the buckets of its label."""

    def try_request(self, request: bytes, context: RequestContext) -> Outcome:
        """Execute on the committed state and the overlay's updates with lower numbers, and stage the update."""

    def stage(self, sequence: int, update: bytes) -> None:
        """Put an update into the overlay, in place of any with this number, which is at least `cursor()`."""

    def drop_overlay(self) -> None:
        """Empty the overlay."""


def is_updater() -> bool:
    """Return whether this domain only maintains a clean disk. It then gets no request, and needs no application."""
    return bool(os.environ.get(UPDATER_VARIABLE))


def configured_lanes() -> int:
    """Return the number of lanes that the cell's configuration gives this domain.

    Raises:
        UsageError: the variable `SPARE_LANES` has an invalid value.
    """
    text = os.environ.get(LANES_VARIABLE) or "1"
    if not text.isdecimal() or int(text) > LANES_MAX:
        raise UsageError(f"{LANES_VARIABLE} is {text!r}; set it to a number from 1 to {LANES_MAX}")
    return max(1, int(text))
