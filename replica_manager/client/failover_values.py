"""The settings of the failover client, and the actions that its core returns."""

from dataclasses import dataclass
from typing import NamedTuple

from replica_manager.protocol.framed_messages import ToServer
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome


@dataclass(frozen=True, slots=True)
class FailoverSettings:
    """The timeouts and limits of a failover client."""

    deadline_ms: int = 30_000
    """A request gets an outcome at the latest this long after it was submitted.

    A cell needs slightly more than `crash_ms` (4 to 6 s in total) to continue after a server has crashed.
    """
    attempt_ms: int = 2_000
    """The timeout after which a request is retried on another server, unless its server confirms that it is running.
    It doubles per attempt, up to `attempt_ms_max`.
    """
    attempt_ms_max: int = 8_000
    connect_ms: int = 2_000
    backoff_ms: int = 50
    """The first delay after a refusal or a failed connection.

    It doubles with each failure, up to `backoff_ms_max`. The actual delay is random, between 50 and 100 % of it.
    """
    backoff_ms_max: int = 2_000
    hangup_ms: int = 10_000
    """The client reconnects to a server that owes a response and has sent nothing for this long.

    The server may have lost power, in which case the connection would never be closed.
    """
    drops_max: int = 32
    """A request is aborted after this many attempts ended in a closed connection or a protocol violation.

    Only servers that accept connections and close them immediately reach this limit. Refusals and timeouts are slower,
    so the deadline ends those retries.
    """
    open_requests_max: int = 4096
    """The limit on pending requests, including those for client ids. Further ones get `UNAVAILABLE` immediately."""
    open_bytes_max: int = 128 * 1024 * 1024
    """The limit on the total size of pending requests, which are kept for retries. Payloads in files do not count."""
    spread_ms: int = 20
    spread_ms_per_request: float = 0.1
    """After a connection loss, the retries are spread over `spread_ms` plus this much per affected request."""
    ms_per_mib: int = 500
    """Extra time per full MiB of a request: added once to each attempt's timeout, and twice to the deadline.

    A large request takes longer to send, agree on and execute, and a retry sends all of it again.
    """


class Connect(NamedTuple):
    """Open a connection, then call `on_connected` or `on_lost`."""

    server: int


class HangUp(NamedTuple):
    """Close the connection or cancel the attempt to open it. No further events may be reported for it."""

    server: int


class Send(NamedTuple):
    """Send a message over the open connection."""

    server: int
    message: ToServer


class Opened(NamedTuple):
    """Pass the new client id to the caller. `client` is `None` if the cell cannot issue one now."""

    token: int
    client: ClientId | None


class Decided(NamedTuple):
    """Pass the outcome of a request to the caller. There is exactly one per `submit`."""

    client: ClientId
    number: int
    outcome: Outcome
    reply: bytes
    """Empty unless the outcome is `ANSWERED`."""


class Noted(NamedTuple):
    """An event about a server, for logging."""

    kind: str
    """`connected`, `lost`, `unreachable`, `misbehaved`, `silent`, `refused`, `moved`."""
    server: int
    detail: str


Action = Connect | HangUp | Send | Opened | Decided | Noted
