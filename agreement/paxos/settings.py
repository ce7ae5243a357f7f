"""The timeouts and limits of the agreement stage."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class AgreementSettings:
    """Times are in milliseconds of the monotonic clock that the caller passes as `now_ms`. Sizes are in bytes.

    All servers of a cell should use the same values, but safety does not depend on that.
    """

    heartbeat_ms: int = 50
    """The interval between the leader's heartbeats."""
    election_timeout_min_ms: int = 600
    """An election starts when the leader has been silent for a random time between this value and the next."""
    election_timeout_max_ms: int = 1_200
    election_timeout_ceiling_ms: int = 5_000
    """Each failed campaign multiplies the candidate's timeout by 1.5, up to this limit."""
    witness_timeout_ms: int = 500
    """Witnesses are asked to vote when a server has not answered for this long."""
    startup_grace_ms: int = 5_000
    """For this long after it starts, a candidate waits for servers that it has never heard from before it asks
    witnesses.
    """
    crash_timeout_ms: int = 3_000
    """The leader declares a server crashed when it has not answered for this long.

    At least 2,000, because a removed server has to boot two domains to rejoin.
    """
    resend_ms: int = 250
    """An unanswered message is resent after this long, because a connection may have dropped it."""
    slots_in_flight_max: int = 4
    """The maximum number of undecided slots at the leader. Further entries wait and form larger batches."""
    batch_entries_max: int = 512
    """The maximum number of entries in one slot."""
    batch_bytes_max: int = 256 * 1024
    """The maximum payload size of one slot. A larger entry gets a slot to itself."""
    entry_bytes_max: int = 768 * 1024
    """The maximum payload size of one entry. Together with `part_bytes_max`, it keeps every message within 1 MiB."""
    own_entries_max: int = 8_192
    """The maximum number of undelivered entries of one origin. Also limits how many the leader holds back per
    origin.
    """
    own_bytes_max: int = 32 * 1024 * 1024
    """The maximum total payload size of one origin's undelivered entries."""
    part_bytes_max: int = 512 * 1024
    """The maximum size of one part of a log transfer, a promise or a snapshot."""
    history_bytes_max: int = 64 * 1024 * 1024
    """The maximum memory for decided batches that a lagging server needs. A server further behind gets a snapshot."""
    history_bytes_kept: int = 16 * 1024 * 1024
    """The memory for decided batches that no server is known to need. The next leader may find one that does."""
    snapshot_bytes_max: int = 1024 * 1024 * 1024
    """A larger snapshot is refused."""
    votes_ahead_max: int = 4_096
    """How many slots beyond its decided prefix a lagging server still votes for."""
    join_lag_entries_max: int = 1_000
    """How many entries a joining server may lag behind when its `ServerJoined` is proposed."""
    declares_crashes: bool = True
    """Whether the leader itself proposes `ServerLeft(fenced=False)` after `crash_timeout_ms`. Needs witnesses.

    Otherwise the caller must request the removal when it receives the event `ServerSuspected`.
    """

    def __post_init__(self) -> None:
        if self.crash_timeout_ms < 2_000:
            raise ValueError(
                f"crash_timeout_ms is {self.crash_timeout_ms}; it must be at least 2000, or a short pause counts "
                "as a crash"
            )
        if not 2 * self.heartbeat_ms <= self.election_timeout_min_ms <= self.election_timeout_max_ms:
            raise ValueError(
                "the settings must satisfy 2 * heartbeat_ms <= election_timeout_min_ms <= election_timeout_max_ms"
            )
        if self.witness_timeout_ms >= self.election_timeout_min_ms:
            raise ValueError(
                "witness_timeout_ms must be below election_timeout_min_ms, so that a candidate asks the "
                "witnesses before its campaign times out"
            )
        if max(self.entry_bytes_max, self.batch_bytes_max, self.part_bytes_max) > 1000 * 1024:
            raise ValueError(
                "entry_bytes_max, batch_bytes_max and part_bytes_max must be at most 1000 KiB to fit into a "
                "message of 1 MiB"
            )
        if self.election_timeout_max_ms > self.election_timeout_ceiling_ms or self.slots_in_flight_max < 1:
            raise ValueError(
                "election_timeout_ceiling_ms must be at least election_timeout_max_ms, and slots_in_flight_max "
                "at least 1"
            )
