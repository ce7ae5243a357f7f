"""Decides whether a change is new, or repeats an earlier one of the same client. No I/O.

NFS 3 does not name its clients, and some of them use the same transaction ids. The service stores one reply for each
address and call. The proxy chooses that address, and says with `since_us` how old the stored reply may be. Because a
new change can replace another client's reply in the cell, the proxy also keeps each client's last replies itself.

docs/internals/formats/nfs-rows.md, "Telling clients apart", lists the rules.

A *change* is a call that modifies the file system, and an *id* (`xid`) is a call's transaction id. A *run* is the life
of a client from its mount on. *Twins* are clients of one machine that use the same ids. A call is *doubtful* if it may
repeat a change of any of several clients; such a change is refused.
"""

import hashlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import islice
from typing import NamedTuple

import msgspec

from exec_wrapper.protocol.nfs.payloads import LOCAL_PREFIX
from exec_wrapper.protocol.nfs.rpc import RpcCall
from exec_wrapper.protocol.nfs.xdr import opaque

CHANGES_MAX = 128
"""The replies that are kept for each client. As many older changes are kept while they have no outcome."""
REMEMBERED_MAX = 64
"""Applies to the clients without a connection, to the mounts that wait for one, and to the lists of `Memory`."""
MOUNT_US = 60_000_000
"""A client that mounts on a separate connection sends its first call within this time."""
MOUNT_IDS, RESUME_IDS, RUN_IDS = 8, 4096, 65536
"""How far a client's id moves from its mount to its first call, across a broken connection, and in a whole run."""
CLOCK_IDS = 300
"""An id this close to the time in seconds is taken to come from a clock."""
_LOOPBACK = (b"\x7f\0\0\1", bytes(15) + b"\1")


class Run(msgspec.Struct, frozen=True):
    """A client that has followed a mount, and may still be running."""

    machine: bytes
    first_xid: int
    since_us: int
    mount_xid: int
    has_twin: bool = False
    open_xids: tuple[int, int] | None = None
    """The first and the last id that it may repeat. None while it has a connection."""


class Memory(msgspec.Struct):
    """What outlasts the process."""

    random: bytes = b""
    has_seen_mount: bool = False
    inherited_xids: list[int] = []
    """The first ids of the local clients that came before any mount. They have mounted before this memory began."""
    runs: list[Run] = []


class CallKey(NamedTuple):
    """Calls for which the service stores a single reply have equal keys. It lacks the user, who may be squashed."""

    address: bytes
    xid: int
    procedure: int
    arguments_hash: int


@dataclass(slots=True)
class Change:
    """One change of one client, however often it is sent."""

    sender: object
    """The machine name and the user."""
    since_us: int | None
    """None if the change must be refused, because nobody can tell whether it has run."""
    reply: bytes | None = None
    attributes: bytes | None = None
    """The answer to its `time_question`, if the cell may have the reply of an earlier run."""
    unknown_since: tuple[int, int] | None = None
    """The stamp of the first attempt whose outcome is unknown, and the count of changes in its bucket before it."""


@dataclass(slots=True, eq=False)
class _Client:
    """What the proxy knows about one run of a client, over all its connections."""

    machine: bytes
    first_xid: int
    since_us: int
    """When it started; 0 if that is unknown."""
    last_xid: int
    mount: _Mount | None = None
    """The mount that preceded its first connection, and may be its own."""
    connection_count: int = 0
    seen_us: int = 0
    is_restored: bool = False
    """Whether it is known only as a `Run`."""
    open_count: int = 0
    """How many ids before `last_xid` it may repeat. `RUN_IDS` if a restart of the proxy has lost its position."""
    is_little_endian: bool = False
    """Linux counts its ids in its processor's byte order."""
    has_twin: bool = False
    """Whether another client of its machine with the same ids has had a connection since this one started."""
    doubtful_xid: int | None = None
    """Up to this id, its calls may repeat those of any of several clients."""
    has_fixed_ids: bool = False
    """Whether its first id is too small, or too close to the time, to be random."""
    reuses_ids: bool = False
    """Whether it has given two different calls in a row the same id."""
    has_gap: bool = False
    """Whether its ids have jumped, or its start is unknown, so that another run may have begun unnoticed."""
    changes: dict[CallKey, Change] = field(default_factory=dict)

    @property
    def may_be_rerun(self) -> bool:
        """Whether a stored reply may be that of an earlier run, although it is newer than `since_us`."""
        return self.has_gap and (self.has_fixed_ids or self.reuses_ids) and not self.is_little_endian

    def lead(self, xid: int) -> int:
        """Return how far `xid` is ahead of this client's last id."""
        return _ahead_little_endian(xid, self.last_xid) if self.is_little_endian else _ahead(xid, self.last_xid)

    def distance(self, xid: int) -> int:
        """Return how far `xid` is from the ids that this client may repeat or use next; 0 if it is one of them."""
        lead = self.lead(xid)
        return max(0, -lead - self.open_count, lead - 1)

    def is_twin_of(self, other: _Client) -> bool:
        """Whether the two may use the same ids. Without a known start, ids that are only close are taken as random."""
        span = RUN_IDS if self.since_us and other.since_us else 1
        is_close = abs(_ahead(self.first_xid, other.first_xid)) < span
        return self is not other and self.machine == other.machine and is_close and self.since_us + other.since_us > 0


@dataclass(slots=True, eq=False)
class _Mount:
    address: bytes
    xid: int
    at_us: int
    is_followed: bool = False  # whether a client has been attributed to this mount


@dataclass(slots=True)
class Connection:
    """What the calls on one connection have shown."""

    address: bytes
    mount: _Mount | None = None
    client: _Client | None = None
    is_first: bool = False
    """Whether its client has had no other connection."""
    reuses_ids: bool = False
    is_unplaced: bool = False
    """Whether it may continue a client whose last id is unknown, and has not yet got past its first call."""
    last_key: CallKey | None = None
    pending_count: int = 0


class Arrival(NamedTuple):
    """What was known about a call when it arrived."""

    client: _Client
    key: CallKey
    sender: object
    is_new: bool
    """Whether it certainly repeats nothing."""
    is_doubtful: bool
    is_unknown: bool
    """Whether its client has mounted through another process, and has made no change through this one."""


class Clients:
    """The clients of one proxy. `now_us` is the time of the stamps, and must grow from call to call."""

    def __init__(self, identity: bytes, memory: Memory, save: Callable[[], None]) -> None:
        """`identity` tells this proxy from all others, unless it is empty. `save` makes `memory` durable."""
        self._identity, self._memory, self._save = identity, memory, save
        self._clients = [_restored(run) for run in memory.runs]
        self._mounts: deque[_Mount] = deque(maxlen=REMEMBERED_MAX)

    def on_mount(self, connection: Connection, xid: int, now_us: int) -> None:
        """Take an MNT. A client may mount again while it runs, but not with the id of its first mount."""
        if not self._memory.has_seen_mount:
            self._memory.has_seen_mount = True
            self._save()
        if connection.client is None or (connection.mount is not None and connection.mount.xid == xid):
            self.on_closed(connection, now_us)
            self._claim(connection.mount)
            connection.mount = _Mount(connection.address, xid, now_us)
            self._mounts.append(connection.mount)

    def on_call(self, connection: Connection, call: RpcCall, now_us: int) -> Arrival:
        """Take a call of the NFS program other than NULL. Call `on_answered` when it has ended."""
        if (client := connection.client) is None:
            client = connection.client = self._identify(connection, call, now_us)
            client.connection_count += 1
            self._note_twins(client)
            self._save_runs()
        key = CallKey(self._address(connection, call), call.xid, call.procedure, hash(call.arguments.rest()))
        last, connection.last_key = connection.last_key, key
        # A client that gives two calls one id cannot match late replies, so it repeats nothing on this connection.
        connection.reuses_ids |= last is not None and last.xid == key.xid and last[2:] != key[2:]
        if not client.since_us and 0 < abs(_ahead_little_endian(call.xid, client.last_xid)) < CHANGES_MAX:
            client.is_little_endian = True
        _note_reuse(connection, client, call.xid, now_us, is_opening=last is None)
        if is_ahead := client.lead(call.xid) > 0:
            client.last_xid = call.xid
        # A client with several calls under way may later repeat any of its last `CHANGES_MAX` ids.
        if last is not None and last != key:
            if connection.pending_count:
                client.open_count = CHANGES_MAX
                if connection.is_unplaced:
                    client.doubtful_xid = client.last_xid = (client.last_xid + CHANGES_MAX) % 2**32
            connection.is_unplaced = False
        is_doubtful = client.doubtful_xid is not None and 0 <= _ahead(client.doubtful_xid, call.xid) <= RUN_IDS
        connection.pending_count += 1
        client.seen_us = now_us
        is_unknown = not client.changes and (client.mount is None or not client.mount.at_us)
        is_new = connection.reuses_ids or (connection.is_first and (is_ahead or last is None))
        sender = (call.machine_name, call.credentials and call.credentials[:2])
        return Arrival(client, key, sender, is_new, is_doubtful and not is_new, is_unknown)

    def on_answered(self, connection: Connection) -> None:
        """Note that a call has ended."""
        connection.pending_count -= 1

    def on_closed(self, connection: Connection, now_us: int) -> None:
        """Keep the connection's client, which may come back."""
        if (client := connection.client) is not None:
            connection.client = connection.last_key = None
            client.connection_count, client.seen_us = client.connection_count - 1, now_us
            connection.is_unplaced = False
            absent = [other for other in self._clients if not other.connection_count]
            if len(absent) > REMEMBERED_MAX:
                # Forget twins first, and among equals the client that has been absent longest.
                self._clients.remove(min(absent, key=lambda other: (not other.has_twin, other.seen_us)))
            self._save_runs()

    def begin_change(self, arrival: Arrival, now_us: int) -> Change:
        """Return the change that a call begins or repeats. No other call with its key may be under way."""
        client, key, sender, is_new, is_doubtful, _ = arrival
        if (own := client.changes.get(key)) is not None and own.sender == sender and not is_new:
            return own
        others = [other.changes[key] for other in self._clients if key in other.changes]
        # A client whose start is unknown may be one that was seen before, and may repeat a change of that one.
        is_distinct = is_new or client.since_us or client.has_twin
        if not is_distinct and (same := [earlier for earlier in others if earlier.sender == sender]):
            return Change(sender, None) if client.may_be_rerun else same[-1]
        for other in others:
            if other.reply is None and not is_doubtful:  # The cell's reply will be that of the new change.
                other.since_us = None
        since_us = now_us if is_new or others or client.has_twin else client.since_us
        change = Change(sender, None if is_doubtful else since_us)
        client.changes.pop(key, None)
        client.changes[key] = change
        # Drop the oldest changes, but keep up to `CHANGES_MAX` more that still have no outcome.
        for old_key, old in list(islice(client.changes.items(), max(0, len(client.changes) - CHANGES_MAX))):
            if old.reply is not None or old.since_us is None or len(client.changes) > 2 * CHANGES_MAX:
                del client.changes[old_key]
        return change

    def forget_replies(self) -> None:
        """Leave all repetitions to the cell, which may have lost their changes."""
        for client in self._clients:
            client.changes.clear()

    def _identify(self, connection: Connection, call: RpcCall, now_us: int) -> _Client:
        """Return the client that sends a connection's first call.

        It is a new client if the connection follows a mount, and otherwise the known client whose ids fit best. If none
        fits, or several may, it is a new record whose start is unknown.
        """
        machine, xid, memory = opaque(connection.address) + call.machine_name, call.xid, self._memory
        is_inherited = connection.address in _LOOPBACK and not memory.has_seen_mount
        if is_inherited and len(memory.inherited_xids) < REMEMBERED_MAX:
            memory.inherited_xids.append(xid)
            self._save()
        recent = [mount for mount in self._mounts if now_us < mount.at_us + MOUNT_US]
        mounts = [mount for mount in recent if mount.address == connection.address]
        own = connection.mount or next((mount for mount in mounts if self._is_start(mount, machine, xid)), None)
        candidates = self._candidates(connection, machine, xid)
        if own is not None:  # A twin may reconnect between another client's mount and its first call.
            twins = [twin for twin in candidates if twin.mount and twin.mount.xid == own.xid and twin.first_xid != xid]
            candidates = [] if connection.mount else [twin for twin in twins if -twin.open_count <= twin.lead(xid) <= 0]
        connection.is_first = own is not None and not candidates
        client = _Client(machine, xid, now_us, xid, own)
        if connection.is_first:
            self._claim(own)
        elif not candidates:
            client.since_us = 0
            client.mount = next((mount for mount in reversed(mounts) if not mount.is_followed), None)
        elif own is None and _is_certain(candidates):
            return _resume(candidates[0], xid)
        else:
            _continue_any(client, candidates)
            connection.is_unplaced = any(other.open_count == RUN_IDS for other in candidates)
        self._clients.append(client)
        if client.mount is not None:
            client.mount.is_followed = True
        return client

    def _is_start(self, mount: _Mount, machine: bytes, xid: int) -> bool:
        """Whether a connection that begins with `xid` belongs to a mount on another connection.

        A mount alone proves nothing: Linux may mount again while it still has calls to repeat. But its ids are random,
        so a connection does not continue the mount's id, and no two mounts have the same one.
        """
        earlier = [client for client in self._clients if (client.machine, client.first_xid) == (machine, xid)]
        is_rerun = any(client.mount and client.mount.xid == mount.xid for client in earlier)
        return (not mount.is_followed and is_rerun) or 0 <= _ahead(xid, mount.xid) <= MOUNT_IDS

    def _note_twins(self, connected: _Client) -> None:
        for twin in filter(connected.is_twin_of, self._clients):
            twin.has_twin = True
            connected.has_twin |= twin.connection_count > 0

    def _candidates(self, connection: Connection, machine: bytes, xid: int) -> list[_Client]:
        """Return the clients that fit `xid` best. The proxy may not have noticed the end of a remote connection."""

        def rank(client: _Client) -> tuple[int, bool]:
            return client.distance(xid), client.connection_count > 0 and connection.address in _LOOPBACK

        near = [client for client in self._clients if client.machine == machine and client.distance(xid) <= RESUME_IDS]
        best = min(map(rank, near), default=None)
        return [client for client in near if rank(client) == best]

    def _claim(self, mount: _Mount | None) -> None:
        """Remove a mount from those that wait for a client."""
        if mount is not None and mount in self._mounts:
            self._mounts.remove(mount)

    def _address(self, connection: Connection, call: RpcCall) -> bytes:
        """Return the address under which the service stores the call's reply. Local clients get a derived one.

        Every proxy that a call may be repeated through, of any release, must give it the same address.
        """
        if connection.address not in _LOOPBACK or not self._identity:
            return connection.address
        inherited, orders = self._memory.inherited_xids, (_ahead, _ahead_little_endian)
        if any(abs(ahead(call.xid, first)) <= RESUME_IDS for first in inherited for ahead in orders):
            return connection.address
        return _local_address(self._identity, call.machine_name)

    def _save_runs(self) -> None:
        kept = sorted(self._clients, key=lambda client: client.connection_count > 0)
        runs = [_run_of(client, client.mount) for client in kept if client.mount][-REMEMBERED_MAX:]
        if runs != self._memory.runs:
            self._memory.runs = runs
            self._save()


@lru_cache(maxsize=256)
def _local_address(identity: bytes, machine_name: bytes) -> bytes:
    return (LOCAL_PREFIX + hashlib.sha256(identity + machine_name).digest())[:16]


def _note_reuse(connection: Connection, client: _Client, xid: int, now_us: int, *, is_opening: bool) -> None:
    """Note the signs that a client uses ids twice. If an equal id proves no repetition, refuse its answered changes."""
    is_time = abs(_ahead(client.first_xid, now_us // 10**6)) <= CLOCK_IDS
    client.has_fixed_ids |= is_time or client.first_xid < RUN_IDS
    client.reuses_ids |= connection.reuses_ids
    has_gone_back = client.lead(xid) < -client.open_count
    has_only_one_id = connection.is_first and client.mount is not None and client.mount.xid == xid
    is_time_now = client.has_fixed_ids and abs(_ahead(xid, now_us // 10**6)) <= CLOCK_IDS
    client.has_gap |= has_gone_back or not client.since_us or (is_opening and client.distance(xid) > 0)
    if (has_gone_back and client.may_be_rerun) or client.reuses_ids or has_only_one_id or is_time_now:
        for change in client.changes.values():
            if change.reply is not None:
                change.since_us = None


def _is_certain(candidates: list[_Client]) -> bool:
    """Return whether the first candidate can safely be resumed. If not, the cell's replies may be a twin's."""
    if any(client.is_restored and client.has_twin for client in candidates):
        return False
    return len(candidates) == 1 or not any(client.since_us or client.has_twin for client in candidates)


def _resume(client: _Client, xid: int) -> _Client:
    if client.open_count == RUN_IDS:
        client.open_count, client.last_xid = 0, xid
    client.is_restored = False
    return client


def _continue_any(client: _Client, candidates: list[_Client]) -> None:
    """Let a new record stand for whichever candidate has come back. The others may still do so."""
    xid, placed = client.last_xid, [other for other in candidates if other.open_count < RUN_IDS]
    lead = min(other.lead(xid) if other in placed else 0 for other in candidates)
    client.first_xid, client.mount = candidates[0].first_xid, candidates[0].mount
    client.doubtful_xid = client.last_xid = (xid - lead) % 2**32
    client.open_count = max((other.open_count for other in placed), default=0)


def _run_of(client: _Client, mount: _Mount) -> Run:
    open_xids = None if client.connection_count else (client.last_xid - client.open_count, client.last_xid)
    return Run(client.machine, client.first_xid, client.since_us, mount.xid, client.has_twin, open_xids)


def _restored(run: Run) -> _Client:
    first, last = run.open_xids or (run.first_xid, run.first_xid + RUN_IDS)
    client = _Client(run.machine, run.first_xid, run.since_us, last % 2**32, _Mount(b"", run.mount_xid, 0))
    client.is_restored, client.open_count, client.has_twin = True, last - first, run.has_twin
    return client


def _ahead_little_endian(xid: int, other: int) -> int:
    return _ahead(int.from_bytes(xid.to_bytes(4), "little"), int.from_bytes(other.to_bytes(4), "little"))


def _ahead(xid: int, other: int) -> int:
    """Return the difference of two ids, which wrap around."""
    return (xid - other + 2**31) % 2**32 - 2**31
