"""Who belongs to a cell in one epoch, and which sets of servers may be believed.

A cell may be *paired*: a *standby* cell copies the updates of its *primary* until it is promoted to serve by itself.

A cell may instead be *attested*: each server has a TPM, so that a majority can decide. See the package `attested`.

Rules: `docs/internals/rules.md`, P1, P11, U1 and Y7.
"""

import enum
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import replace

SERVERS_MAX = 16
CLIENTS_MAX = 64
SESSIONS_PER_CLIENT = 4
SESSIONS_MAX = (SERVERS_MAX + CLIENTS_MAX + 1) * SESSIONS_PER_CLIENT
CHECKPOINT_SLOTS_MAX = 250
"""With this interval and `SERVERS_MAX` servers, a `NewView` still fits into a frame of 16 MiB."""
RETIRED_KEYS_MAX = 4096
"""A list that would be longer begins again with the keys that the last change has replaced."""
NAME_LENGTH_MAX = 64
PCR_MAX = 15
"""A host can reset later PCRs without a reboot."""
OPERATOR = "operator"
"""The client name of the operator."""
FOLLOWER = "standby_follower"
"""The client name of the process that copies a primary's updates to its standby. No cell file can give this name."""

Number = Annotated[int, Meta(ge=0, le=2**62)]
ServerNumber = Annotated[int, Meta(ge=0, le=255)]
Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]
PublicKey = Annotated[bytes, Meta(min_length=32, max_length=32)]
Name = Annotated[str, Meta(min_length=1, max_length=NAME_LENGTH_MAX)]


class Value(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The base of everything that is sent, stored or signed. The order of the fields is the format."""


def digest_of(value: object) -> bytes:
    """Return the SHA-256 of a value's msgpack encoding, which is unique: integers and lengths take the fewest bytes."""
    return sha256(msgspec.msgpack.encode(value)).digest()


def client_name_of(server: int) -> str:
    """Return the name under which a server submits its own requests."""
    return f"s{server}"


class Server(Value, frozen=True):
    """One server. With weight 0, it follows the log and never leads."""

    id: ServerNumber
    key: PublicKey
    weight: Annotated[int, Meta(ge=0, le=1000)] = 1


class Client(Value, frozen=True):
    """One process that may submit operations."""

    name: Name
    key: PublicKey


class Rules(Value, frozen=True):
    """The settings on which all servers must agree, because they decide validity or execution."""

    checkpoint_slots: Annotated[int, Meta(ge=2, le=CHECKPOINT_SLOTS_MAX)]
    """The interval `K` between checkpoints. The window is twice as long."""
    request_bytes_max: Number
    """A batch holds at most twice as much."""
    max_clock_skew_ms: Number
    has_passive_servers: bool
    application: Annotated[bytes, Meta(max_length=4096)] = b""
    """The application's own settings, which agreement does not read."""


class Role(enum.Enum):
    """Whether a cell executes operations. It passes through the roles in this order, and never returns to one."""

    STANDBY = "standby"
    SERVING = "serving"
    ENDED = "ended"
    """The primary after a planned switch. Its last position is the `sequence` in the handover that began this role."""


class Copied(Value, frozen=True):
    """A point in a primary's history."""

    position: Number
    """The primary's last sequence number that the state includes."""
    time_us: Number = 0
    """The service's time of the last update up to there."""
    chain: Annotated[bytes, Meta(max_length=32)] = b""
    """The digest of the archive's chain there; empty if it is unknown."""


class Source(Value, frozen=True):
    """The primary of a standby."""

    history: Digest
    """Its cell id."""
    start: Copied
    """The backup from which the standby began. The standby's own sequence numbers count from there."""
    follower: PublicKey
    """The promotion retires this key."""
    has_own_clock: bool = False
    """Whether the service's time is not the agreed one. The application must then keep it from stepping back."""


class Pairing(Value, frozen=True):
    """A cell's relations to its primary and to its standby. The default is a cell that has neither."""

    role: Role = Role.SERVING
    source: Source | None = None
    """Set from epoch 0 on in a cell that began as a standby."""
    awaits: Digest | None = None
    """The id of the standby cell for which clients must hold their replies. A detachment removes it."""

    def objection_to(self, successor: Pairing) -> str:
        """Return why `successor` cannot follow this pairing, or an empty string."""
        roles, old, new = list(Role), self.source, successor.source
        if roles.index(successor.role) - roles.index(self.role) not in (0, 1):
            return f"the role {successor.role.value} cannot follow the role {self.role.value}"
        if new != (replace(old, follower=new.follower) if old and new else old):
            return "a cell cannot change its primary"
        if self.awaits and successor.awaits not in (None, self.awaits):
            return "the cell waits for another standby, which must be detached first"
        return ""


class PairedOrigin(Value, frozen=True):
    """Carries a pairing in `Membership.origin`, because a further field would change the id of every existing cell."""

    digest: Digest
    pairing: Pairing


class Enrolment(Value, frozen=True):
    """A server's TPM, from one boot of its host."""

    key: Annotated[bytes, Meta(max_length=65)]
    """The attestation key, as an uncompressed point of P-256. Safety rests on it being a restricted key of a TPM."""
    position_pcr: Annotated[int, Meta(ge=0, le=PCR_MAX)]
    chain_pcr: Annotated[int, Meta(ge=0, le=PCR_MAX)]
    reset_count: Annotated[int, Meta(ge=0, lt=2**32)]
    restart_count: Annotated[int, Meta(ge=0, lt=2**32)]
    """As a quote by `key` shows them."""
    position: Digest
    """A value that the first PCR had in that boot. A lie about it or about the counts harms only this server."""


@dataclass(frozen=True, slots=True)
class AttestedOrigin:
    """Carries the TPMs in `Membership.origin`. It is encoded as a map, which tells it from a `PairedOrigin`."""

    digest: Digest
    enrolments: Annotated[tuple[tuple[ServerNumber, Enrolment], ...], Meta(max_length=SERVERS_MAX)]
    """In ascending order of id. A server that has none casts only plain votes."""


class Membership(Value, frozen=True, dict=True):
    """The keys, weights and rules of one epoch.

    Let `N` be the sum of all weights, and `F` that of the `f` largest. A quorum weighs more than `(N + F) / 2`. Two
    quorums therefore share more than `F`, which includes a correct server.

    In an attested cell, a quorum is all servers with a weight, so it shares a correct server with every majority.
    """

    epoch: Number
    origin: Digest | PairedOrigin | AttestedOrigin
    """Random bytes in epoch 0, and the cell id afterwards."""
    f: Annotated[int, Meta(ge=0, le=SERVERS_MAX)]
    servers: Annotated[tuple[Server, ...], Meta(max_length=SERVERS_MAX)]
    """In ascending order of id."""
    clients: Annotated[tuple[Client, ...], Meta(max_length=CLIENTS_MAX)]
    operator: PublicKey
    rules: Rules
    retired: Annotated[tuple[PublicKey, ...], Meta(max_length=RETIRED_KEYS_MAX)] = ()
    """Keys that earlier epochs had and this one lacks, sorted: those that the last change has replaced, either alone
    or with the list of the epoch before. No key may return; only the whole chain of handovers shows all of them."""

    @cached_property
    def cell_id(self) -> bytes:
        """The digest of the membership of epoch 0. Every signature covers it."""
        return self._origin_digest if self.epoch else digest_of(self)

    @property
    def _origin_digest(self) -> bytes:
        return self.origin if isinstance(self.origin, bytes) else self.origin.digest

    @property
    def is_attested(self) -> bool:
        """Whether the mode is `minbft` or `reminbft`. That never changes."""
        return isinstance(self.origin, AttestedOrigin)

    @cached_property
    def enrolments(self) -> dict[int, Enrolment]:
        """The TPM of every server that has an enrolled one, by id."""
        return dict(self.origin.enrolments) if isinstance(self.origin, AttestedOrigin) else {}

    def with_enrolments(self, enrolments: Mapping[int, Enrolment]) -> Membership:
        """Return an attested membership of the same epoch, with these TPMs. Those of other servers are left out."""
        listed = tuple((server, enrolments[server]) for server in self.weights if server in enrolments)
        return replace(self, origin=AttestedOrigin(self._origin_digest, listed))

    @cached_property
    def pairing(self) -> Pairing:
        """The cell's role, its primary and its standby."""
        return self.origin.pairing if isinstance(self.origin, PairedOrigin) else Pairing()

    def with_pairing(self, pairing: Pairing) -> Membership:
        """Return this membership with another pairing, in the same epoch. It is not attested."""
        digest = self._origin_digest
        return replace(self, origin=digest if pairing == Pairing() else PairedOrigin(digest, pairing))

    @cached_property
    def is_serving(self) -> bool:
        """Whether the cell orders operations. Any cell orders commands."""
        return self.pairing.role is Role.SERVING

    @property
    def may_have_passive(self) -> bool:
        """Whether a batch may skip servers. In a standby, they would not see the updates that it has attached."""
        return self.rules.has_passive_servers and self.pairing.role is not Role.STANDBY

    @property
    def _all_clients(self) -> tuple[Client, ...]:
        source = self.pairing.source if self.pairing.role is Role.STANDBY else None
        return self.clients if source is None else (*self.clients, Client(FOLLOWER, source.follower))

    @cached_property
    def weights(self) -> dict[int, int]:
        """The weight of every server, by id."""
        return {server.id: server.weight for server in self.servers}

    @cached_property
    def server_keys(self) -> dict[int, bytes]:
        """The key of every server, by id."""
        return {server.id: server.key for server in self.servers}

    @cached_property
    def client_keys(self) -> dict[str, bytes]:
        """The key of everyone who may submit requests, by name: the clients, the servers and the operator."""
        keys = {client_name_of(server.id): server.key for server in self.servers}
        return keys | {client.name: client.key for client in self._all_clients} | {OPERATOR: self.operator}

    @cached_property
    def quorum_weight(self) -> int:
        """The least weight of a quorum."""
        weights = sorted(self.weights.values(), reverse=True)
        return sum(weights) if self.is_attested else (sum(weights) + sum(weights[: self.f])) // 2 + 1

    @cached_property
    def progress_weight(self) -> int:
        """The least weight with which the cell can order requests: a quorum's, or a majority's if it is attested."""
        return self.quorum_weight // 2 + 1 if self.is_attested else self.quorum_weight

    @property
    def weak_count(self) -> int:
        """The number of servers in a weak certificate, which includes a correct one."""
        return self.f + 1

    @property
    def faults_for_liveness(self) -> int:
        """How many servers may be silent, whichever they are, while the others can still order requests."""
        weights = sorted(self.weights.values(), reverse=True)
        # The worst case is that the `count` heaviest servers are silent.
        return sum(sum(weights[count:]) >= self.progress_weight for count in range(1, len(weights)))

    def is_quorum(self, servers: Collection[int]) -> bool:
        """Return whether these distinct servers form a quorum. Unknown servers weigh nothing."""
        weights = self.weights
        return sum([weights.get(server, 0) for server in servers]) >= self.quorum_weight

    def can_progress(self, servers: Collection[int]) -> bool:
        """Return whether these distinct servers have `progress_weight`. They then include a correct one."""
        weights = self.weights
        return sum([weights.get(server, 0) for server in servers]) >= self.progress_weight

    def is_weak_certificate(self, servers: Iterable[int]) -> bool:
        """Return whether at least one of these servers must be correct."""
        return len(self.weights.keys() & servers) >= self.weak_count

    @cached_property
    def _leaders(self) -> list[int]:
        return [server.id for server in self.servers if server.weight]

    def leader(self, view: int) -> int:
        """Return the leader of a view."""
        return self._leaders[view % len(self._leaders)]

    def allows_passive(self, passive: tuple[int, ...], leader: int) -> bool:
        """Return whether a batch may skip these servers: the others must suffice, and include the leader."""
        if not passive:
            return True
        is_well_formed = list(passive) == sorted(self.weights.keys() & passive) and leader not in passive
        return self.may_have_passive and is_well_formed and self.can_progress(self.weights.keys() - passive)

    def objection(self) -> str:
        """Return why no cell can have this membership, or an empty string."""
        ids, clients = [server.id for server in self.servers], self._all_clients
        keys = [*(peer.key for peer in self.servers), *(user.key for user in clients), self.operator, *self.retired]
        if ids != sorted(set(ids)):
            return "the server ids are not unique and ascending"
        if len(self._leaders) <= self.f:
            return f"f = {self.f} needs more than {self.f} servers with a weight above 0"
        if len(self.client_keys) != len(ids) + len(clients) + 1:
            return "a client has the name of another client, a server or the operator"
        if len(set(keys)) != len(keys):
            return "a key is used twice, has changed its owner, or was retired in an earlier epoch"
        if self.pairing.role is Role.STANDBY and (self.pairing.source is None or self.pairing.awaits):
            return "a standby needs a primary, and cannot wait for a standby of its own"
        if len(clients) > CLIENTS_MAX:
            return f"a cell has at most {CLIENTS_MAX} clients, including the follower of a standby"
        return self._objection_to_tpms(self.origin) if isinstance(self.origin, AttestedOrigin) else ""

    def _objection_to_tpms(self, origin: AttestedOrigin) -> str:
        tpms = self.enrolments.values()
        if max(self.weights.values()) > 1 or len(self._leaders) <= 2 * self.f:
            return f"f = {self.f} needs at least {2 * self.f + 1} servers with weight 1, and no higher weight"
        if origin != self.with_enrolments(self.enrolments).origin:
            return "the TPMs are not listed by ascending ids of servers"
        if len({tpm.key for tpm in tpms}) < len(tpms):
            return "two servers have the same TPM"
        if not all(tpm.position_pcr < tpm.chain_pcr <= PCR_MAX for tpm in tpms):
            return f"a TPM needs two PCRs in ascending order, up to {PCR_MAX}"
        return ""

    def successor(self, *, pairing: Pairing | None = None, **changes: object) -> Membership:
        """Return the membership of the next epoch, with these fields changed and the replaced keys retired."""
        changed = replace(replace(self, **changes), origin=self.cell_id).with_pairing(pairing or self.pairing)
        if self.is_attested:
            assert not pairing or pairing == Pairing(), "an attested cell has no standby"
            changed = changed.with_enrolments(self.enrolments)
        replaced = self.replaced_in(changed)
        retired = tuple(sorted({*self.retired, *replaced}))
        return replace(changed, epoch=self.epoch + 1, retired=retired if len(retired) <= RETIRED_KEYS_MAX else replaced)

    def replaced_in(self, successor: Membership) -> tuple[bytes, ...]:
        """Return the keys that a successor replaces, which is the shortest list of retired keys that it may have."""
        # A key cannot change its owner: if it later returned to the first one, its requests could be replayed.
        return tuple(sorted({key for _, key in self.client_keys.items() - successor.client_keys.items()}))

    def retired_in(self, successor: Membership) -> tuple[bytes, ...]:
        """Return the keys that a successor lists as retired, unless it has the shortest list."""
        keys = {"servers": successor.servers, "clients": successor.clients, "operator": successor.operator}
        return self.successor(pairing=successor.pairing, **keys).retired

    def objection_to(self, successor: Membership) -> str:
        """Return why `successor` cannot follow this membership, or an empty string."""
        if successor.epoch != self.epoch + 1:
            return f"the next epoch is {self.epoch + 1}, not {successor.epoch}"
        if successor.cell_id != self.cell_id:
            return "the membership belongs to another cell"
        if successor.is_attested != self.is_attested:
            return "a cell cannot begin or cease to use TPMs"
        if len(self.weights.keys() ^ successor.weights.keys()) > 1:
            return "only one server can be added or removed at a time"
        if successor.retired not in (self.retired_in(successor), self.replaced_in(successor)):
            return "the list of retired keys is wrong"
        if not set(successor.client_keys.values()).isdisjoint(self.retired):
            return "a key was retired in an earlier epoch"
        return self.pairing.objection_to(successor.pairing) or successor.objection()
