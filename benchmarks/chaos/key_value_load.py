"""The key-value load: reads and writes that are recorded in a history, and appends that are counted at the end."""

import asyncio
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.chaos.load import Load
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.load.thread import LoadThread, Phases
from benchmarks.linearizability.recorded import HistoryWriter
from exec_wrapper.examples.key_value_commands import encode_append, encode_echo, encode_get, encode_set
from images.fault_orders import FaultOrder, key_value_read, key_value_write
from replica_manager.client.errors import CellUnreachable
from replica_manager.client.failover_client import ClientSession, FailoverClient
from replica_manager.client.failover_values import FailoverSettings
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.requests import Outcome

JOURNAL = b"journal."
"""The prefix of the keys to which tokens are appended; see `tokens_in`."""
TOKENS_PER_JOURNAL = 50
"""An update carries the whole value, so longer journals would make every append expensive."""
SHARED_KEYS = 20
CLIENTS_PER_KEY_MAX = 10
"""The cost of the linearizability check is exponential in the number of clients per key."""
DEADLINE_MS = 60_000
QUIET_TIMEOUT_S = 90.0
_NOT_EXECUTED = frozenset((Outcome.UNAVAILABLE, Outcome.TOO_LARGE, Outcome.SKIPPED))


@dataclass(frozen=True, slots=True)
class KeyValueSettings:
    """The settings of a `KeyValueLoad`."""

    addresses: Sequence[Address]
    namespace: str
    """The clients' network namespace; empty for the current one."""
    clients: int
    pause_s: float
    seed: int
    history: Path


class KeyValueLoad(Load):
    """A `Load` of key-value clients with failover."""

    def __init__(self, settings: KeyValueSettings) -> None:
        """Prepare the load; `start` runs it."""
        super().__init__(LoadThread(self._work, settings.namespace), QUIET_TIMEOUT_S)
        self.settings = settings

    def inject_fault(self, order: FaultOrder, *, is_for_passive: bool) -> None:
        self._require_answer(key_value_write(order) if is_for_passive else key_value_read(order))

    def write_once(self) -> None:
        self._require_answer(encode_set(b"nobody's", b"%d" % time.monotonic_ns()))

    def _require_answer(self, payload: bytes) -> None:
        outcome = self._thread.call(self._ask_once(payload))
        if outcome is not Outcome.ANSWERED:
            raise LoadFailed(f"a request from the chaos runner failed: {outcome.name.lower()}")

    async def _ask_once(self, payload: bytes) -> Outcome:
        session = await self._client.open_session()
        outcome, _ = await session.request(payload)
        self._client.retire(session.client_id)
        return outcome

    async def _work(self, phases: Phases) -> None:
        failover = FailoverSettings(deadline_ms=DEADLINE_MS)
        generator = random.Random(self.settings.seed)
        with HistoryWriter(self.settings.history) as self.history:
            async with FailoverClient(self.settings.addresses, failover, generator=generator) as self._client:
                clients = [_Client(self, index, phases.stopping) for index in range(self.settings.clients)]
                async with asyncio.TaskGroup() as group:
                    for client in clients:
                        group.create_task(client.run(self._client))
                phases.is_quiet.set()
                await phases.ending.wait()


class _Client:
    """One client, which sends one request at a time."""

    def __init__(self, load: KeyValueLoad, index: int, stopping: asyncio.Event) -> None:
        self._load = load
        self._index = index
        self._stopping = stopping
        self._random = random.Random(f"{load.settings.seed} {index}")
        group = index // CLIENTS_PER_KEY_MAX
        self._keys = [b"k%d.%d" % (group, number) for number in range(SHARED_KEYS)]
        self._serial = 0
        self._session_count = 0

    async def run(self, client: FailoverClient) -> None:
        """Send requests until the load stops. After a failed request, continue with a new client id."""
        while not self._stopping.is_set():
            try:
                session = await client.open_session()
            except CellUnreachable:
                self._load.tally.failed("no client id", time.monotonic())
                continue
            self._session_count += 1
            while not self._stopping.is_set() and await self._request(session):
                await asyncio.sleep(self._load.settings.pause_s * self._random.uniform(0.5, 1.5))

    async def _request(self, session: ClientSession) -> bool:
        load = self._load
        payload, token = self._draw()
        recorded = load.history.sent(f"{self._index}.{self._session_count}", payload, time.monotonic_ns())
        if token:
            load.ledger.sent(token)
        outcome, reply = await session.request(payload)
        if outcome is Outcome.ANSWERED:
            load.history.replied(recorded, reply, time.monotonic_ns())
            load.tally.replied(time.monotonic())
            if token:
                load.ledger.acknowledged(token)
            return True
        load.tally.failed(outcome.name.lower(), time.monotonic())
        if outcome is Outcome.REPLY_LOST and token:
            load.ledger.acknowledged(token)  # this outcome promises that the write was executed
        if outcome in _NOT_EXECUTED:
            load.history.refused(recorded, time.monotonic_ns())
            if token:
                load.ledger.refused(token)
        return False

    def _draw(self) -> tuple[bytes, str]:
        """Return a random request and its token, which is empty except for appends. No value is written twice."""
        self._serial += 1
        value = b"%d.%d;" % (self._index, self._serial)
        key = self._random.choice(self._keys)
        kind = self._random.random()
        if kind < 0.4:
            journal = JOURNAL + b"%d.%d" % (self._index, self._serial // TOKENS_PER_JOURNAL)
            return encode_append(journal, value), value[:-1].decode()
        if kind < 0.7:
            return encode_get(key), ""
        return (encode_set(key, value) if kind < 0.9 else encode_echo(value)), ""


def tokens_in(entries: Sequence[tuple[bytes, bytes]]) -> list[str]:
    """Return the tokens in these keys and values, including duplicates. Pure."""
    journals = [value for key, value in entries if key.startswith(JOURNAL)]
    return [token.decode() for value in journals for token in value.split(b";") if token]
