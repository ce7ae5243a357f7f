"""The settings of `VotingCore`."""

from dataclasses import dataclass

MIB = 1024 * 1024


@dataclass(frozen=True, slots=True)
class VotingSettings:
    """The timeouts and limits of a voting client."""

    deadline_ms: int = 30_000
    """An operation gets an outcome at the latest this long after it was submitted."""
    stall_ms: int = 250
    """The first pause before a request is repeated. It doubles up to `pause_ms_max`."""
    pause_ms_max: int = 2_000
    ms_per_mib: int = 500
    """Each pause is this much longer per MiB of a large undelivered request, since a repetition sends all of it."""
    body_ms: int = 10
    """How long at least the replier's body may lag behind the digests before the other servers are asked for it."""
    last_chance_ms: int = 2_000
    """How long the remaining servers may take once the answers so far suggest that a reply is lost or disputed."""
    open_requests_max: int = 4096
    open_bytes_max: int = 128 * MIB
    """The limits on operations without an outcome. Further ones get `UNAVAILABLE` immediately."""
    unverified_bytes_max: int = 32 * MIB
    """Per server, the bodies that are kept while they await their digests. A single body may be larger."""
    is_delivery_final: bool = True
    """Has no effect: a delivered operation counts as executed only when `f + 1` servers have a result for it."""
    large_bytes: int = 64 * 1024
    """From this size on, a request is repeated later, and seldom to a server that has been sent it."""
