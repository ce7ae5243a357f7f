"""The limits and timers that decide how the proxy executes a transaction. No value may make a result wrong."""

from dataclasses import dataclass

from exec_wrapper.protocol.sql.requests import PAGE_BYTES, PART_BYTES
from exec_wrapper.protocol.sql.rounds import WRITERS_MAX


@dataclass(slots=True)
class Limits:
    """The proxy uses the defaults. Tests choose small values, so that ordinary statements exceed them."""

    # ── waiting ──
    check_s: float = 0.1
    """How often waits and idle transactions are examined."""
    slow_turn_s: float = 0.3
    """A shorter turn is part of the cell's latency. Readers and statements with NOWAIT wait for it."""
    patience_s: float = 0.3
    """A request or a wait that takes longer counts as slow."""
    deadlock_s: float = 1.0
    """As PostgreSQL's `deadlock_timeout`."""
    grace_s: float = 1.0
    """The proxy leaves the replicas this long to report a statement timeout themselves."""
    locked_idle_factor: float = 6
    """A transaction with explicit locks may keep others waiting this many times as long as one that can give way."""
    lease_s: float = 20.0
    """The hold of another proxy's large commit counts as abandoned when it has made no progress for this long."""
    poll_s: float = 0.2
    """How often a request is repeated while such a hold exists."""
    owner_check_s: float = 1.0
    """How often a proxy with locks or listeners asks whether it is still their owner."""
    handover_checks: int = 3
    """A new owner of the locks asks this often before it grants one, so that the former owner has asked too."""
    clean_up_pause_s: float = 1.0
    """After the removal of a temporary schema has found no gap, it leaves the turn alone for this long."""
    clean_up_schemas_max: int = 4
    """It removes this many in one gap."""

    # ── transcripts ──
    step_bytes: int = 1024 * 1024
    """A pipeline without a Sync is cut into steps of this size. A larger step is not probed."""
    tail_bytes: int = 6 * 1024
    """Earlier steps are staged once they exceed this, so that a request stays small enough for an unordered read."""
    part_bytes: int = PART_BYTES
    """A longer step is staged in parts."""
    copy_bytes_max: int = 80 * 1024 * 1024
    """The proxy keeps a copy of this much of what it stages. Beyond it, a staged step fails instead of waiting."""
    essential_bytes_max: int = 256 * 1024
    """A reader whose steps with an effect exceed this can no longer drop its queries."""
    writing_forms_max: int = 64
    """A session remembers this many first queries of transactions that went on to write."""

    # ── rounds ──
    writers_max: int = WRITERS_MAX
    member_bytes_max: int = 1024 * 1024
    reservations_max: int = 4096
    """A transaction above either limit leaves the rounds, where the proxy has its whole transcript in memory."""
    round_bytes_max: int = 256 * 1024
    records_bytes_max: int = 24 * 1024
    """A round with more records is ordered."""
    company_rounds_max: int = 5
    """A commit lets this many rounds of other steps go first, so that their commits can join it."""
    round_gather_s: float = 0.005
    """A round waits for the clients that the last one has answered, at most this long and half as long as it took."""
    short_s: float = 0.5
    """New writers are delayed for the sake of a waiting one only while all open transactions are younger than this."""
    starving_count: int = 30
    """A step starves if it has been blocked this often."""
    quick_forms_max: int = 4096
    """The rounds and the batches each remember this many statements that were quick."""

    # ── batches ──
    quick_s: float = 0.05
    batch_output_bytes_max: int = PAGE_BYTES // 100
    """A query joins a batch only if it last stayed below both of these limits, apart from the cell's latency."""
    latency_s_max: float = 1.0
    """At most this much of a query's time counts as the cell's latency."""
    ping_s: float = 1.0
    """While queries are slow, the cell's latency is measured this often."""
    batch_gather_s: float = 0.002
    """A query waits for the request before it, until that has taken this much longer than usual."""
    batch_pause_s: float = 1.0
    """How long all queries are sent by themselves after a batch has failed."""
    batch_queries_max: int = 16
    """This many queries are sent without waiting for the batch before them, so that several lanes have work."""


DEFAULT_LIMITS = Limits()
