"""The internal limits and timers of a replica. Checkers make them small, so that ordinary statements cross them."""

from dataclasses import dataclass

from exec_wrapper.protocol.sql.requests import PAGE_BYTES, PART_BYTES, SESSION_BYTES_MAX

_KIB, _MIB = 1 << 10, 1 << 20


@dataclass
class Limits:
    """All parts of a replica share one instance, and read a value when they need it."""

    # ── Replies and updates depend on these, so all replicas must have the same. ──

    page_bytes: int = PAGE_BYTES
    """A longer result is fetched in pages. The greeting of a login must fit into one."""
    part_bytes: int = PART_BYTES
    """A longer update is staged in parts. It must exceed the sum of the next two."""
    shared_bytes_max: int = _MIB
    """A transaction that changes more rows runs exclusively."""
    committed_bytes_max: int = 256 * _KIB
    """Once the commits of a round have changed this much, further ones are postponed."""
    window_bytes_max: int = 64 * _MIB
    """While the window is larger, new writers wait."""
    removed_bytes_max: int = 256 * _KIB
    """Unused parts leave the window in portions, because an update has the text of the rows that it removes."""
    session_bytes_max: int = SESSION_BYTES_MAX
    """A step that leaves more in its session fails."""
    notification_bytes_max: int = 64 * _MIB
    """A transaction that sends more fails."""
    staged_s_max: int = 24 * 3600
    """After this time without a new part, a transcript counts as abandoned by a proxy that has crashed."""
    reordered_bytes_max: int = 64 * _MIB
    """A larger table is not sorted when replicas differ."""

    # ── These only affect what a replica caches, and when it works. ──

    kept_readers_max: int = 32
    idle_connections_max: int = 24
    """At least 1."""
    signatures_max: int = 100_000
    """How many prepared statements a connection remembers as unchanged."""
    kept_plans_max: int = 128
    """How many plans a connection keeps (T16). From 1 to 255."""
    cancellations_max: int = 64
    plans_max: int = 1024
    plan_bytes_max: int = 8 * _MIB
    """The proxy asks for a plan right after its step, so the oldest ones are dropped."""
    sorted_bytes_max: int = 16 * _MIB
    """More rows are sorted in temporary files."""
    merged_bytes_max: int = 2 * _MIB
    """Consecutive updates are written together up to this size."""
    undo_scans_max: int = 32
    """If undoing a large commit would scan tables more often, the database is rebuilt instead."""
    vacuum_rows_min: int = 1000
    vacuum_all_rows: int = 200_000
    """A table is vacuumed after as many changes as autovacuum would wait for, and the whole database now and then."""
    poll_s: float = 0.01
    """How long a connection waits for a silent server before it checks the timers. Below 1."""
    detach_s: float = 0.01
    """A read that takes longer lets other requests pass."""
    check_s: float = 0.025
    """How often a running step is checked for a cancellation, and for a wait for a lock."""
    cancel_grace_s: float = 1.0
    """A step that starts after its cancellation runs this long, because another replica may have its result (T7)."""
    writing_wait_s: float = 1.0
    """A replica that lags may get a step while it executes the one before."""
    redo_wait_s: float = 1.0
    """How long a rebuild waits for the lock of a transaction that it has restored."""
    exit_s: float = 60.0
    """How long a process of the server may take to stop. It is then killed, which restarts the server."""
