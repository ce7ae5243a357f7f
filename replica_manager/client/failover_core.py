"""Retries requests safely until a server answers. No I/O: it takes events and the time, and returns actions.

A request keeps its client id, number and payload across all attempts, so the cell's client table executes it at most
once. A refusal promises the caller that the request was not executed. It is therefore passed on only if no earlier
attempt may have been accepted by a server; otherwise the outcome is `UNDECIDED`. These rules keep the promise:

1. If an attempt's connection broke, or the attempt was abandoned for another server, it may have been accepted. No
   later refusal changes that.
2. An attempt that was answered with `UNAVAILABLE` was not accepted. If it was the only attempt outstanding, the next
   one counts as a first attempt.
3. `ANSWERED`, `SKIPPED`, `REPLY_LOST`, `VOID` and `DISPUTED` follow from the agreed log, so they are final, whichever
   attempt they answer.
4. Any other refusal counts only if it comes from the server with the latest attempt. A late refusal of an earlier
   attempt proves nothing about the others.

After `UNDECIDED`, the caller may submit the id's next request, which fences off the undecided one. Once the higher
number is in the client table, the cell refuses the lower number. An undecided request is thus never executed after its
successor.

An unordered read is not in the client table, so every server that gets a copy has it executed. Halfway through an
attempt's timeout, the client therefore asks the server whether the request is running. It keeps asking while the server
confirms that. A server that is dead, cut off or has lost the request confirms nothing, and is left as usual.
"""

import heapq
import random
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum

from replica_manager.client.failover_values import (
    Action,
    Connect,
    Decided,
    FailoverSettings,
    HangUp,
    Noted,
    Opened,
    Send,
)
from replica_manager.protocol.framed_messages import (
    IS_RUNNING,
    TAKES_GROUPS,
    ClientOpened,
    OpenClient,
    Reply,
    Request,
    ToClient,
)
from replica_manager.protocol.identifiers import CLIENT_ID_BYTES, ClientId
from replica_manager.protocol.large_values import is_view
from replica_manager.protocol.requests import Outcome

_FINAL_OUTCOMES = frozenset((Outcome.ANSWERED, Outcome.SKIPPED, Outcome.REPLY_LOST, Outcome.VOID, Outcome.DISPUTED))
_OUTCOMES = frozenset(Outcome)
_ATTEMPT_JITTER = 0.25
OFFER_MS = 1000
"""The shortest time between two questions whether the cell takes groups, or checked requests."""

_Key = ClientId | int
"""Identifies an operation: the client id for a request (one at a time per id), or the token for an `OpenClient`."""


@dataclass(slots=True, eq=False)
class _Operation:
    """A request or an `OpenClient` that has no outcome yet."""

    key: _Key
    message: OpenClient | Request
    payload_bytes: int
    deadline_ms: float
    attempts: int = 0
    drops: int = 0
    """The number of attempts that failed because the server closed the connection or violated the protocol."""
    server: int | None = None
    """The server with the latest attempt; `None` while waiting for a back-off delay or for a connection."""
    may_be_accepted: bool = False
    """Whether a server may have accepted an attempt before the latest one."""
    due_ms: float = 0.0
    """The time of the next timeout or retry. The first attempt sets it."""
    answer_ms: float = 0.0
    """If not 0, the server is asked about the request at `due_ms`, and then has this long to confirm it."""


class FailoverCore:
    """Tracks all requests from one process to one cell."""

    def __init__(self, server_count: int, settings: FailoverSettings, generator: random.Random, now_ms: float) -> None:
        """Use the servers 0 to `server_count` - 1. The first call of `on_timer` starts connecting."""
        self._settings = settings
        self._generator = generator
        self._choice = ServerChoice(server_count, settings, generator, now_ms)
        self._operations: dict[_Key, _Operation] = {}
        self._parked: dict[_Key, None] = {}
        """Operations that wait for a connection to any server, oldest first."""
        self._numbers: dict[ClientId, int] = {}
        self._timers: list[tuple[float, int, _Key]] = []
        """A heap of (due time, tie-breaker, key). An entry is stale unless its time equals the operation's `due_ms`."""
        self._timer_count = 0
        self._output: list[Action] = []
        self._payload_bytes = 0
        self._takes_groups, self._ask_ms = False, now_ms
        self.repeated = 0
        """The total number of retries."""

    @property
    def open_count(self) -> int:
        """The number of requests and client id requests that have no outcome yet."""
        return len(self._operations)

    @property
    def client_count(self) -> int:
        """The number of client ids in use."""
        return len(self._numbers)

    @property
    def preferred(self) -> int:
        """The server that gets the next request."""
        return self._choice.preferred

    def has_open_request(self, client: ClientId) -> bool:
        """Return whether this client id has a request without an outcome."""
        return client in self._operations

    def pending_payload(self, client: ClientId, number: int) -> bytes | None:
        """Return the object that was submitted as this request, unless the request has an outcome."""
        message = operation.message if (operation := self._operations.get(client)) else None
        return message.payload if isinstance(message, Request) and message.number == number else None

    def take_output(self) -> list[Action]:
        """Return and clear the queued actions. The caller must execute them in order."""
        output, self._output = self._output, []
        return output

    # -- the caller's side -------------------------------------------------------------------------------------

    def open_client(self, token: int, now_ms: float) -> None:
        """Request a client id. The result is an `Opened` action with the same token.

        `token` must be unique to this call.
        """
        assert token not in self._operations, "a token must not be reused"
        if self._is_full(0):
            self._output.append(Opened(token, None))
            return
        self._begin(_Operation(token, OpenClient(token), 0, now_ms + self._settings.deadline_ms), now_ms)

    def submit(self, client: ClientId, payload: bytes, now_ms: float) -> int:
        """Send the next request of `client` and return its number. The result is a `Decided` action.

        The id must come from an `Opened` action, and its previous request must have an outcome.
        """
        assert client in self._numbers, "the id was not opened here, or is retired"
        assert client not in self._operations, "a client has one request at a time"
        number = self._numbers[client] = self._numbers[client] + 1
        memory_bytes = 0 if is_view(payload) else len(payload)
        if self._is_full(memory_bytes):
            self._output.append(Decided(client, number, Outcome.UNAVAILABLE, b""))
            return number
        message = Request(client, number, payload)
        deadline_ms = now_ms + self._settings.deadline_ms + 2 * self._transfer_ms(message)
        self._begin(_Operation(client, message, memory_bytes, deadline_ms), now_ms)
        return number

    def retire(self, client: ClientId) -> None:
        """Forget a client id. Its last request must have an outcome."""
        assert client not in self._operations, "the client still has a pending request"
        del self._numbers[client]

    def takes_groups(self, now_ms: float) -> bool:
        """Return the last answer to `TAKES_GROUPS`, and ask again if it is old. A server checks each envelope too."""
        if now_ms >= self._ask_ms and (server := self._choice.pick()) is not None:
            self._ask_ms = now_ms + OFFER_MS
            self._output.append(Send(server, TAKES_GROUPS))
        return self._takes_groups

    def _is_full(self, payload_bytes: int) -> bool:
        is_over_bytes = self._payload_bytes + payload_bytes > self._settings.open_bytes_max
        return is_over_bytes or len(self._operations) >= self._settings.open_requests_max

    def _begin(self, operation: _Operation, now_ms: float) -> None:
        self._operations[operation.key] = operation
        self._payload_bytes += operation.payload_bytes
        self._attempt(operation, None, now_ms)

    # -- connections -------------------------------------------------------------------------------------------

    def on_connected(self, server: int, now_ms: float) -> bool:
        """Handle a successful `Connect`. Return whether the connection is still needed."""
        if not self._choice.is_connecting(server):
            return False
        self._output.extend(self._choice.note_connected(server))
        parked = [self._operations[key] for key in self._parked]
        self._parked.clear()
        self._spread_retries(parked, now_ms)
        return True

    def on_lost(self, server: int, reason: str, now_ms: float) -> None:
        """Handle a connection that has closed or could not be opened."""
        if self._choice.is_up(server) or self._choice.is_connecting(server):
            kind = "lost" if self._choice.is_up(server) else "unreachable"
            self._lose(server, kind, reason, now_ms)

    def _lose(self, server: int, kind: str, reason: str, now_ms: float) -> None:
        self._output.append(Noted(kind, server, reason))
        self._output.extend(self._choice.note_lost(server, now_ms))
        stranded = [operation for operation in self._operations.values() if operation.server == server]
        for operation in stranded:
            operation.server, operation.may_be_accepted = None, True
            operation.drops += kind != "silent"
        self._spread_retries(stranded, now_ms)

    def _hang_up(self, server: int, kind: str, reason: str, now_ms: float) -> None:
        self._output.append(HangUp(server))
        self._lose(server, kind, reason, now_ms)

    def _spread_retries(self, operations: list[_Operation], now_ms: float) -> None:
        """Schedule a retry of each operation, at random times so that the retries do not arrive in one burst."""
        settings = self._settings
        spread_ms = settings.spread_ms + settings.spread_ms_per_request * len(operations)
        for operation in operations:
            self._wait_until(operation, now_ms + self._generator.uniform(0, spread_ms))

    # -- attempts ----------------------------------------------------------------------------------------------

    def _attempt(self, operation: _Operation, avoid: int | None, now_ms: float) -> None:
        """Send to a connected server, preferably not `avoid`. If no server is connected, wait for one."""
        server = self._choice.pick(avoid)
        if server is None:
            self._parked[operation.key] = None
            self._wait_until(operation, operation.deadline_ms)
            return
        if operation.drops >= self._settings.drops_max:
            self._abort(operation)
            return
        self.repeated += operation.attempts > 0
        operation.attempts += 1
        operation.server = server
        self._choice.note_asked(server, now_ms)
        self._output.append(Send(server, operation.message))
        timeout_ms = self._attempt_timeout_ms(operation.attempts) + self._transfer_ms(operation.message)
        self._await_reply(operation, timeout_ms, now_ms)

    def _await_reply(self, operation: _Operation, timeout_ms: float, now_ms: float) -> None:
        """Wait for the reply. For a request, wake up halfway, to ask whether it is running."""
        operation.answer_ms = timeout_ms / 2 if isinstance(operation.message, Request) else 0.0
        self._wait_until(operation, now_ms + timeout_ms - operation.answer_ms)

    def _ask_if_running(self, operation: _Operation, server: int, now_ms: float) -> None:
        assert isinstance(operation.message, Request)
        self._choice.note_asked(server, now_ms)
        self._output.append(Send(server, Request(IS_RUNNING, 0, operation.message.client)))
        self._wait_until(operation, now_ms + operation.answer_ms)
        operation.answer_ms = 0.0

    def _transfer_ms(self, message: OpenClient | Request) -> int:
        return (len(message.payload) >> 20) * self._settings.ms_per_mib if isinstance(message, Request) else 0

    def _attempt_timeout_ms(self, attempts: int) -> float:
        settings = self._settings
        longest = min(settings.attempt_ms_max, settings.attempt_ms << min(attempts - 1, 20))
        return longest * self._generator.uniform(1 - _ATTEMPT_JITTER, 1 + _ATTEMPT_JITTER)

    def _wait_until(self, operation: _Operation, time_ms: float) -> None:
        operation.due_ms = min(time_ms, operation.deadline_ms)
        self._timer_count += 1
        heapq.heappush(self._timers, (operation.due_ms, self._timer_count, operation.key))

    def _on_silence(self, operation: _Operation, server: int, now_ms: float) -> None:
        """Handle an attempt that timed out: retry on another server, or keep waiting if no other is connected."""
        if self._choice.is_silent(server, now_ms):
            self._hang_up(server, "silent", f"no response for {self._settings.hangup_ms} ms", now_ms)
            return
        self._output.extend(self._choice.blame(server, now_ms))
        if self._choice.pick(avoid=server) == server:
            # A retry on the same connection would only queue behind the first attempt.
            self._await_reply(operation, self._settings.attempt_ms, now_ms)
            return
        operation.may_be_accepted = True
        self._attempt(operation, server, now_ms)

    def _on_unavailable(self, operation: _Operation, server: int, now_ms: float) -> None:
        """Handle `UNAVAILABLE`: the attempt was not accepted, so retry after a delay, preferably on another server."""
        self._output.append(Noted("refused", server, "unavailable"))
        self._output.extend(self._choice.blame(server, now_ms))
        operation.server = None
        self._wait_until(operation, now_ms + self._choice.pause_ms(operation.attempts - 1))

    def _abort(self, operation: _Operation) -> None:
        is_unsure = operation.may_be_accepted or operation.server is not None
        self._finish(operation, Outcome.UNDECIDED if is_unsure else Outcome.UNAVAILABLE)

    def _finish(self, operation: _Operation, outcome: Outcome, reply: bytes = b"") -> None:
        del self._operations[operation.key]
        self._parked.pop(operation.key, None)
        self._payload_bytes -= operation.payload_bytes
        message = operation.message
        if isinstance(message, OpenClient):
            self._output.append(Opened(message.token, ClientId(reply) if reply else None))
        else:
            self._output.append(Decided(ClientId(message.client), message.number, outcome, reply))

    # -- responses ---------------------------------------------------------------------------------------------

    def on_message(self, server: int, message: ToClient, now_ms: float) -> None:
        """Handle a message from a connected server."""
        if not self._choice.is_up(server):
            return
        if isinstance(message, ClientOpened):
            fault = self._on_opened(server, message, now_ms)
        elif message.client == IS_RUNNING:
            self._on_running(server, message, now_ms)
            return
        elif message.client == TAKES_GROUPS.client:
            self._takes_groups = message.outcome == Outcome.ANSWERED
            return
        else:
            fault = self._on_reply(server, message, now_ms)
        if fault:
            self.on_misbehaviour(server, fault, now_ms)
        else:
            self._choice.note_heard(server)

    def _on_running(self, server: int, message: Reply, now_ms: float) -> None:
        """Keep waiting for a request if its server confirms that it is running."""
        operation = self._operations.get(ClientId(bytes(message.payload)))
        if message.outcome == Outcome.ANSWERED and operation is not None and operation.server == server:
            self._choice.note_heard(server)
            # A long request is asked about many times, and one late answer repeats it. So allow a whole timeout.
            operation.answer_ms = self._settings.attempt_ms
            self._wait_until(operation, now_ms + self._settings.attempt_ms / 4)

    def on_progress(self, server: int) -> None:
        """Record that part of a large reply has arrived, so that the server does not count as silent."""
        if self._choice.is_up(server):
            self._choice.note_heard(server)

    def on_misbehaviour(self, server: int, reason: str, now_ms: float) -> None:
        """Close the connection to a server that violated the protocol."""
        if self._choice.is_up(server):
            self._hang_up(server, "misbehaved", reason, now_ms)

    def _on_opened(self, server: int, message: ClientOpened, now_ms: float) -> str:
        """Handle `ClientOpened`. Return a description of a protocol violation, or an empty string."""
        operation = self._operations.get(message.token)
        if operation is None:
            return ""  # A response to an abandoned attempt. The id stays unused.
        if not message.client:
            if operation.server == server:
                self._on_unavailable(operation, server, now_ms)
            return ""
        if len(message.client) != CLIENT_ID_BYTES or message.client in self._numbers:
            return "the server issued a client id that is invalid or already in use"
        self._numbers[ClientId(message.client)] = 0
        self._finish(operation, Outcome.ANSWERED, message.client)
        return ""

    def _on_reply(self, server: int, message: Reply, now_ms: float) -> str:
        """Handle `Reply`. Return a description of a protocol violation, or an empty string."""
        if message.outcome not in _OUTCOMES:
            return f"the server sent the unknown outcome {message.outcome}"
        operation = self._operations.get(ClientId(message.client))
        if (
            operation is None
            or not isinstance(operation.message, Request)
            or operation.message.number != message.number
        ):
            return ""  # A response to an abandoned attempt.
        outcome = Outcome(message.outcome)
        if outcome in _FINAL_OUTCOMES:
            self._finish(operation, outcome, message.payload if outcome is Outcome.ANSWERED else b"")
        elif operation.server == server:
            if outcome is Outcome.UNAVAILABLE:
                self._on_unavailable(operation, server, now_ms)
            else:
                self._finish(operation, Outcome.UNDECIDED if operation.may_be_accepted else outcome)
        return ""

    # -- time --------------------------------------------------------------------------------------------------

    @property
    def next_timer_ms(self) -> float:
        """When `on_timer` should be called next. Calling it at other times is harmless."""
        return min(self._choice.due_ms, self._timers[0][0] if self._timers else float("inf"))

    def on_timer(self, now_ms: float) -> None:
        """Process the timeouts, retries and reconnections that are due."""
        while self._timers:
            due_ms, _, key = self._timers[0]
            operation = self._operations.get(key)
            if operation is None or operation.due_ms != due_ms:
                heapq.heappop(self._timers)  # even before it is due, or each answered request would cost a wake-up
            elif due_ms <= now_ms:
                heapq.heappop(self._timers)
                self._on_due(operation, now_ms)
            else:
                break
        self._output.extend(self._choice.on_timer(now_ms))

    def _on_due(self, operation: _Operation, now_ms: float) -> None:
        if now_ms >= operation.deadline_ms:
            self._abort(operation)
        elif operation.server is not None and operation.answer_ms:
            self._ask_if_running(operation, operation.server, now_ms)
        elif operation.server is not None:
            self._on_silence(operation, operation.server, now_ms)
        else:
            self._attempt(operation, None, now_ms)


# -- choosing the server for each attempt: the client stays with one until that server fails it ----------------
# The client stays connected to all servers, so that a failover needs no new connection. It reconnects with randomized
# exponential back-off, so that the clients of a crashed server do not all return at once.


class Line(Enum):
    """State of the connection to a server."""

    DOWN = 0
    CONNECTING = 1
    UP = 2


@dataclass(slots=True)
class _Server:
    """The client's view of one server."""

    due_ms: float
    """In `DOWN`, when to reconnect. In `CONNECTING`, when the attempt times out."""
    line: Line = Line.DOWN
    failures: int = 0
    """The number of consecutive connections that failed or closed before any message arrived."""
    asked_ms: float | None = None
    """When the oldest request since the server's last message was sent; `None` if there is none."""
    blamed_ms: float = float("-inf")
    """When the server last refused a request, timed out or lost its connection."""


class ServerChoice:
    """Tracks one client's connections to a cell's servers, and which server it prefers."""

    def __init__(self, count: int, settings: FailoverSettings, generator: random.Random, now_ms: float) -> None:
        """Start with `count` disconnected servers. The preferred one is random, which spreads the clients."""
        self._settings = settings
        self._generator = generator
        self._servers = [_Server(now_ms) for _ in range(count)]
        self._preferred = generator.randrange(count)

    # -- choosing ----------------------------------------------------------------------------------------------

    @property
    def preferred(self) -> int:
        """The server that receives all requests until it fails one."""
        return self._preferred

    def pick(self, avoid: int | None = None) -> int | None:
        """Return a connected server, preferably not `avoid`, or `None` if no server is connected."""
        up = [number for number, server in enumerate(self._servers) if server.line is Line.UP]
        if self._preferred in up and self._preferred != avoid:
            return self._preferred
        others = [number for number in up if number != avoid] or up
        if not others:
            return None
        # Choose the server whose last failure is oldest. Break ties in round-robin order from the preferred server.
        count = len(self._servers)
        return min(others, key=lambda number: (self._servers[number].blamed_ms, (number - self._preferred) % count))

    def settle(self) -> Iterator[Action]:
        """Switch to a connected server if the preferred one is not connected."""
        if self._servers[self._preferred].line is not Line.UP and (other := self.pick()) is not None:
            yield from self._move(other)

    def blame(self, number: int, now_ms: float) -> Iterator[Action]:
        """Record that server `number` failed a request, and prefer another server if one is connected."""
        self._servers[number].blamed_ms = now_ms
        if number == self._preferred and (other := self.pick(avoid=number)) is not None and other != number:
            yield from self._move(other)

    def _move(self, other: int) -> Iterator[Action]:
        former, self._preferred = self._preferred, other
        yield Noted("moved", other, f"instead of server {former}")

    def is_up(self, number: int) -> bool:
        """Return whether a server is connected."""
        return self._servers[number].line is Line.UP

    def is_connecting(self, number: int) -> bool:
        """Return whether a connection to a server is being opened."""
        return self._servers[number].line is Line.CONNECTING

    # -- connection events -------------------------------------------------------------------------------------

    def note_connected(self, number: int) -> Iterator[Action]:
        """Record that the connection has opened."""
        server = self._servers[number]
        server.line, server.asked_ms = Line.UP, None
        yield Noted("connected", number, "")
        yield from self.settle()

    def note_asked(self, number: int, now_ms: float) -> None:
        """Record that a message was sent to which the server must respond."""
        server = self._servers[number]
        server.asked_ms = now_ms if server.asked_ms is None else server.asked_ms

    def note_heard(self, number: int) -> None:
        """Record that the server has sent a valid message."""
        server = self._servers[number]
        server.asked_ms, server.failures = None, 0

    def is_silent(self, number: int, now_ms: float) -> bool:
        """Return whether the server has owed a response for `hangup_ms`, so that the connection may be dead."""
        asked_ms = self._servers[number].asked_ms
        return asked_ms is not None and now_ms - asked_ms >= self._settings.hangup_ms

    def note_lost(self, number: int, now_ms: float) -> Iterator[Action]:
        """Record that the connection has closed or could not be opened, and schedule a reconnection."""
        server = self._servers[number]
        server.line, server.blamed_ms = Line.DOWN, now_ms
        server.due_ms = now_ms + self.pause_ms(server.failures)
        server.failures += 1
        yield from self.settle()

    def pause_ms(self, failures: int) -> float:
        """Return a random back-off delay that doubles with each failure, up to `backoff_ms_max`."""
        longest = min(self._settings.backoff_ms_max, self._settings.backoff_ms << min(failures, 20))
        return self._generator.uniform(longest / 2, longest)

    # -- time --------------------------------------------------------------------------------------------------

    @property
    def due_ms(self) -> float:
        """When `on_timer` must be called next."""
        return min((server.due_ms for server in self._servers if server.line is not Line.UP), default=float("inf"))

    def on_timer(self, now_ms: float) -> Iterator[Action]:
        """Start the connections that are due, and abort those that have timed out."""
        for number, server in enumerate(self._servers):
            if server.line is Line.UP or server.due_ms > now_ms:
                continue
            if server.line is Line.CONNECTING:
                yield HangUp(number)
                reason = f"the connection attempt timed out after {self._settings.connect_ms} ms"
                yield Noted("unreachable", number, reason)
                yield from self.note_lost(number, now_ms)
            else:
                server.line, server.due_ms = Line.CONNECTING, now_ms + self._settings.connect_ms
                yield Connect(number)
