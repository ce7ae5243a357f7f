"""What happened, as the checkers need it."""

import random
from collections import Counter
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from agreement.changes import Change, Entry
from replica_manager.core.cell.effects import RequestResolved
from replica_manager.core.cell.entries import Request, decode_entry
from replica_manager.core.cell.recoveries import RESILIENT
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.requests import Outcome
from tests.simulation.cell.images import BAD_KINDS
from tests.simulation.cell.misbehaviour import Misbehaviour
from tests.simulation.cell.named_events import names_of
from tests.simulation.cell.rules import require
from tests.simulation.fake_domain import FakeDomain

KILLED_BY_REQUEST = "killed by a request"
KILLED_BY_READ = "killed by a read"


class Unordered(NamedTuple):
    """How far the cell was when a client received the outcome of an unordered read."""

    at_us: int
    delivered: int
    """The last position that any server had delivered."""
    stable: int
    """The stable prefix of the server that answered."""


class ExecutedRead(NamedTuple):
    """The state on which a correct domain executed an unordered read."""

    domain: FakeDomain
    sequence: int
    rows: dict[bytes, bytes]


@dataclass(slots=True)
class Operation:
    """One client request, from its first sending to its reply."""

    client: bytes
    number: int
    payload: bytes
    invoked_us: int
    replied_us: int = -1
    reply: bytes = b""
    is_skipped: bool = False
    """An operator resolved it so: it has no reply."""
    is_lost: bool = False
    """It was executed before the cell lost power, and its reply is kept nowhere."""
    failure: Outcome | None = None
    """What a cell with best-effort determinism said instead of a reply."""
    unordered: Unordered | None = None
    """Set if it ended without a log entry."""
    disputed_us: int = -1
    """When its client was told that the domains differ on it."""


@dataclass(slots=True)
class Order:
    """What one process of a server was delivered without a gap."""

    server: int
    first: int = 0
    """Sequence number of the first entry; 0: none came."""
    entries: list[Entry | Change] = field(default_factory=list)


class History:
    """The record of one run."""

    def __init__(self) -> None:
        """Nothing happened."""
        self.orders: list[Order] = []
        """Of each process of each server; after a restart or a snapshot a new one begins."""
        self._newest: dict[int, Order] = {}
        self.longest_order: list[Entry | Change] = []
        """The order as whoever was first knew it."""
        self.names_known: set[DomainId] = set()
        """Of all domains that the cell has ever known."""
        self.names_taken: set[DomainId] = set()
        """Names that were known already when a domain was booted under them: its server may not have read of that."""
        self._successors: set[DomainId] = set()
        self.operations: list[Operation] = []
        self.executed_reads: list[ExecutedRead] = []
        self.domain_gone_us: dict[int, list[int]] = {}
        """Per server: when it lost domains."""
        self.events: Counter[str] = Counter()
        self.lied_until: dict[DomainId, int] = {}
        """For a domain that was faulty only in its first Hello: the number of core events until it was correct."""
        self.faulty: dict[DomainId, str] = {}
        """Domains that misbehave, or were killed, and how; nothing is promised for them."""
        self.ended: dict[DomainId, str] = {}
        """Correct domains that were killed, and how; one that is booted again is not in `faulty` any more."""
        self.retired_by_operator: set[DomainId] = set()
        self.commits_lethal = False
        """Whether a lethal request ends its domain only after it is on the disk, as one whose reply is too large."""
        self.fresh: set[DomainId] = set()
        """Domains that were booted for a repair."""
        self.formers: dict[DomainId, DomainId] = {}
        """Domain → the one with whose disk it has booted."""
        self.resumed: list[tuple[DomainId, int, dict[bytes, bytes]]] = []
        """Each correct one of these with which a server has joined, with the cursor and the rows on its disk then."""
        self.cloned: list[tuple[DomainId, int, dict[bytes, bytes]]] = []
        """The same for each clone, when it has caught up."""
        self._kinds_of_bad: dict[str, type[Misbehaviour]] = {}
        self.lethal: set[bytes] = set()
        """Payloads that kill every domain that executes them."""
        self.is_bound_exceeded = False
        """Whether such a payload was sent."""
        self.kept_most = 0
        """The most requests that a server kept, beyond its own needs, at any time."""
        self.stable: dict[int, set[tuple[int, bytes]]] = {}
        """Number → servers, each with the digest that was stable there."""
        self.held: dict[int, int] = {}
        """Request that the cell holds → when that was first noticed, in µs."""
        self.resolutions: dict[int, RequestResolved] = {}
        """By token: what became of an operator's decision."""
        self.rounds: dict[int, set[int]] = {}
        """Number that stalled → rounds opened for it."""
        self.repairs: Counter[int] = Counter()
        """Per server."""
        self.exported: list[tuple[int, dict[bytes, bytes]]] = []
        """Point and rows of every file that became whole."""
        self.nondeterministic: set[int] = set()
        """Numbers of requests that have several results."""
        self.dissenters: dict[int, tuple[int, bool]] = {}
        """Position at which a dissenter was suspected → when that was first seen, and whether it proved an image."""
        self.manager_messages = 0
        """What managers sent each other, agreement apart."""
        self.leader_clock_us = 0
        """The farthest clock of a leader when it proposed something."""
        self.core_events: list[tuple[int, str, dict[str, Any]]] = []
        self.alarms: list[tuple[int, str]] = []
        """Servers and the alarms that they raised. Only kept in runs with `maintenance_ms`."""

    def kind_of_bad(self, image: str, draw: random.Random) -> type[Misbehaviour]:
        """Return what domains on a bad image do: all the same."""
        if image not in self._kinds_of_bad:
            self._kinds_of_bad[image] = draw.choice(BAD_KINDS)
        return self._kinds_of_bad[image]

    def begin_order(self, server: int) -> None:
        """A process of a server starts, or goes on from a snapshot."""
        self._newest[server] = order = Order(server)
        self.orders.append(order)

    def delivered(self, server: int, sequence: int, entry: Entry | Change) -> None:
        """A server delivered an entry."""
        order = self._newest[server]
        order.first = order.first or sequence
        expected = order.first + len(order.entries)
        assert sequence == expected, f"server {server}: {sequence} delivered instead of {expected}"
        order.entries.append(entry)
        if sequence == len(self.longest_order) + 1:
            self.longest_order.append(entry)

    def event(self, server: int, kind: str) -> None:
        """Something with a name happened."""
        self.events[kind] += 1

    def core_event(self, server: int, kind: str, data: dict[str, Any], now_us: int) -> None:
        """A manager's core reported an event."""
        self.core_events.append((server, kind, data))
        self.events[kind] += 1
        for name in names_of(kind, data):
            self.events[name] += 1
        if kind == "round_opened" and data["sequence"]:
            rounds = self.rounds.setdefault(data["sequence"], set())
            rounds.add(data["round"])
            self.events["second round"] += len(rounds) > 1
        if kind == "role_changed":
            self.names_known.add(data["domain"])
            is_used = data["role"] in ("active", "passive") and data["domain"] in self.names_taken
            require(not is_used, "names of domains are never used again", data)
            self._note_switch(data["domain"], data["role"], data["reason"])
            if data["role"] in ("active", "passive") and self.faulty.get(data["domain"]) == "WrongFirstHello":
                # Its only lie is over and it has received the agreed state, so every rule applies to it again.
                del self.faulty[data["domain"]]
                self.lied_until[data["domain"]] = len(self.core_events)
        if kind == "domain_gone":
            self.domain_gone_us.setdefault(server, []).append(now_us)
        if kind == "repaired":
            self.repairs[server] += 1
            self.events["second repair"] += self.repairs[server] > 1
        if kind == "recovery_complete" and data["recovery"] == RESILIENT:
            self.events["resilient after an abort"] += self.events["recovery_incomplete"] > 0
        if kind == "request_held":
            self.held.setdefault(data["sequence"], now_us)
        if kind == "request_released":
            self.held.pop(data["sequence"], None)

    def _note_switch(self, domain: DomainId, role: str, reason: str) -> None:
        """A repair replaces domains too: only who goes for the successor of a `Switch` is a step of a recovery."""
        if role == "active" and reason.startswith("recovery"):
            self._successors.add(domain)
        self.events["old domain gone"] += reason.removeprefix("replaced by ") in self._successors

    def requests(self) -> list[tuple[int, Request]]:
        """Return `(sequence, request)` of the longest order."""
        found = []
        for sequence, entry in enumerate(self.longest_order, 1):
            if isinstance(entry, Entry):
                decoded = decode_entry(entry.payload)
                if isinstance(decoded, Request):
                    found.append((sequence, decoded))
        return found
