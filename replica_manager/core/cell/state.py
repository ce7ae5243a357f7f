"""The replicated cell state: its data, the queries on it, and its encoding.

Only `transitions.apply.apply` changes it, so it is a function of the agreed log.

Source: SPARE §4.2.4.
"""

from collections.abc import Collection, Mapping
from dataclasses import astuple, dataclass
from hashlib import sha256
from typing import NamedTuple

import msgspec

from agreement.changes import Entry
from replica_manager.core.cell.client_table import ClientTable
from replica_manager.core.cell.domain_table import DomainTable
from replica_manager.core.cell.effects import (
    Effect,
    StateEnded,
)
from replica_manager.core.cell.entries import (
    DIGEST_INTERVAL,
)
from replica_manager.core.cell.fragments import PartialEntries
from replica_manager.core.cell.poison import Poison
from replica_manager.core.cell.recoveries import Recoveries
from replica_manager.core.cell.restarting import FIRST_VERSION_OF_REVIVAL, Restarting, Revival
from replica_manager.core.cell.rollouts import RollOuts
from replica_manager.core.cell.rounds import Round, Rounds
from replica_manager.core.cell.settlement import Settlement
from replica_manager.core.cell.state_points import StatePoint
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.modes import Determinism, ModeName, mode_of
from replica_manager.protocol.roles import DomainRecord, Role
from replica_manager.protocol.version import FIRST_VERSION_OF_SETTLEMENT, NEWEST_VERSION, OLDEST_VERSION, require_known


@dataclass(slots=True)
class MemberRecord:
    """A server's membership, and the progress that it has reported."""

    is_live: bool
    incarnation: int
    is_fenced: bool = False
    """For a server that has left: whether it is known to have stopped."""
    stable: int = 0
    durable: int = 0


class Absence(NamedTuple):
    """What a server that has left may resume with. `transitions.absence` has the rules."""

    left_at: int
    """Position of its `ServerLeft`."""
    disks: tuple[DomainId, ...]
    """Its former domains, in the order in which it should try their disks."""


class CellState:
    """Everything that determines the effects of an entry.

    Invariant: two servers that have applied the same entries have the same `digest()`.
    """

    def __init__(
        self,
        f: int,
        client_table_entries_max: int,
        clock_start_us: int = 0,
        mode: ModeName = "spare",
        determinism: Determinism = "strict",
    ) -> None:
        """Create the state of a new cell, in which each server has the domains that the mode requires.

        `clock_start_us` is the service's time at the first request; 0 uses the servers' wall clocks. It is for data
        sets that were generated for a fixed date and would otherwise age. A best-effort cell starts at protocol version
        3.
        """
        self.mode = mode_of(mode, f, determinism)
        self.settlement = Settlement()
        self.version = FIRST_VERSION_OF_SETTLEMENT if self.mode.is_best_effort else OLDEST_VERSION
        """The protocol version. It determines which entries exist, what they mean, and how this state is encoded."""
        self.clock_start_us = clock_start_us
        self.clock_offset_us = 0
        """Added to the timestamp of every request. The first request fixes it."""
        self.sequence = 0
        self.last_timestamp_us = 0
        self.members = {server: MemberRecord(is_live=True, incarnation=1) for server in range(self.mode.server_count)}
        self.table = DomainTable(self.members, self.mode.first_roles)
        self.clients = ClientTable(client_table_entries_max)
        self.partials = PartialEntries()
        self.assembled: Entry | None = None
        """The whole entry, if the last entry was its final fragment. A result of `apply`, and not part of the state."""
        self.rounds = Rounds()
        self.poison = Poison()
        self.revival = Revival()
        self.absences: dict[int, Absence] = {}
        """By server. One that has left and is not listed returns from snapshots."""
        self.recoveries = Recoveries()
        self.roll_outs = RollOuts()
        self.state_point: StatePoint | None = None
        """The open snapshot position, if any."""
        self.restarted_at = 0
        """Position at which the last cell restart was completed."""
        self.restart_token = 0
        """The token of the last cell restart."""
        self.restarting: Restarting | None = None
        """Set from a `RestartBegun` until every domain is back or retired."""
        self.roles_changed_at = 0
        """Position of the last entry that changed the membership or a role, or opened a round."""
        self.stable_all = 0
        """Every live server has reported that the requests up to here are stable."""
        self.durable_all = 0
        """Every live server has reported that its domains have the requests up to here on their disks."""
        self.chain = sha256(b"spare cell state").digest()
        """`digest()` at the last multiple of `DIGEST_INTERVAL`."""
        self.recompute_thresholds()

    # -- queries -----------------------------------------------------------------------------------------------

    @property
    def f(self) -> int:
        """The number of faults that the cell tolerates with all its servers."""
        return self.mode.f

    @property
    def live_servers(self) -> tuple[int, ...]:
        """The servers that have not left, ascending."""
        return tuple(sorted([server for server, member in self.members.items() if member.is_live]))

    @property
    def domains(self) -> dict[DomainId, DomainRecord]:
        """All known domains, by name."""
        return self.table.records

    @property
    def next_generation(self) -> dict[int, int]:
        """The generation of each server's next fresh domain."""
        return self.table.next_generation

    @property
    def round(self) -> Round | None:
        """The latest round, as long as it may still accept offers."""
        return self.rounds.current

    @property
    def open_point(self) -> int:
        """The open snapshot position; 0 if there is none."""
        return 0 if self.state_point is None else self.state_point.point

    @property
    def newest_clock_us(self) -> int:
        """The wall-clock time at which the service's time advances again; 0 before the first request."""
        return self.last_timestamp_us - self.clock_offset_us

    def domains_in(self, role: Role) -> tuple[DomainRecord, ...]:
        """Return the domains in `role`, sorted by name."""
        return self.table.records.in_role(role)

    @property
    def lasting(self) -> tuple[DomainRecord, ...]:
        """The active domains, except those that a recovery is about to retire."""
        current = self.recoveries.current
        leaving = () if current is None else current.leaving
        return tuple(record for record in self.domains_in(Role.ACTIVE) if record.domain not in leaving)

    def domains_of(self, server: int) -> tuple[DomainRecord, ...]:
        """Return the domains of a server, sorted by generation."""
        return self.table.of_server(server)

    @property
    def has_all_roles(self) -> bool:
        """Whether every live server has an unsuspected passive replica, or an active one in a mode without them."""
        needed = Role.PASSIVE if self.mode.has_passive_replicas else Role.ACTIVE
        clean = {record.server for record in self.domains_in(needed) if not record.suspicion}
        return clean == set(self.live_servers)

    def is_live(self, server: int) -> bool:
        """Whether a server has not left."""
        member = self.members.get(server)
        return member is not None and member.is_live

    def is_counted(self, domain: DomainId) -> bool:
        """Whether a vote of `domain` counts."""
        record = self.table.records.get(domain)
        return record is not None and record.is_counted

    def counted(self, votes: Mapping[DomainId, bytes]) -> dict[DomainId, bytes]:
        """Return the votes that count."""
        return self.table.without_twins({domain: vote for domain, vote in votes.items() if self.is_counted(domain)})

    def silent(self, role: Role, counted: Collection[DomainId]) -> list[DomainId]:
        """Return the domains in `role` that could add a vote to those that count."""
        silent = [record.domain for record in self.domains_in(role) if record.domain not in counted]
        if not self.table.origins:
            return silent
        heard = set(map(self.table.source_of, counted))
        return [domain for domain in silent if self.table.source_of(domain) not in heard]

    def is_present(self, domain: DomainId) -> bool:
        """Whether a domain is known and not retired."""
        return self.table.present(domain) is not None

    def is_overtaken(self, seen: int) -> bool:
        """Whether roles have changed since position `seen`, so that a proposal made there is stale.

        Without this check, two planners could each demote a domain where only one is surplus (docs/internals/rules.md,
        L5: stale role changes are ignored).
        """
        return self.roles_changed_at > seen

    def can_demote(self, seen: int) -> bool:
        """Whether an active domain may become passive, given that the proposer had applied the log up to `seen`."""
        return self.mode.has_passive_replicas and not self.is_overtaken(seen) and len(self.lasting) > self.threshold

    # -- updating derived values -------------------------------------------------------------------------------

    def recompute_thresholds(self) -> None:
        """Derive `f'` and `T` from the servers that have left."""
        gone = [member for member in self.members.values() if not member.is_live]
        # In a cell of `2f + 1` servers, more than `f` can leave one by one. It then tolerates no fault.
        self.f_prime = max(0, self.f - len(gone))
        self.threshold = self.mode.threshold(
            self.f_prime, has_unfenced_departure=any(not member.is_fenced for member in gone)
        )
        assert self.threshold > self.f_prime or not self.mode.is_voting, "S1: f' faulty domains cannot reach T"

    def recompute_progress(self) -> None:
        """Advance `stable_all` and `durable_all` to what every live server has reported."""
        live = [member for member in self.members.values() if member.is_live]
        self.stable_all = max(self.stable_all, min(member.stable for member in live))
        if not self.revival.ended:  # else the log is retained for crashed domains, which the reports do not cover
            self.durable_all = max(self.durable_all, min(member.durable for member in live))

    def load(self, other: CellState) -> None:
        """Replace this state in place with `other`, so that every component that refers to it sees the new state."""
        self.mode = other.mode
        self.settlement = other.settlement
        self.version = other.version
        self.clock_start_us = other.clock_start_us
        self.clock_offset_us = other.clock_offset_us
        self.sequence = other.sequence
        self.last_timestamp_us = other.last_timestamp_us
        self.members = other.members
        self.table = other.table
        self.clients = other.clients
        self.partials = other.partials
        self.assembled = other.assembled
        self.rounds = other.rounds
        self.poison = other.poison
        self.revival = other.revival
        self.absences = other.absences
        self.recoveries = other.recoveries
        self.roll_outs = other.roll_outs
        self.state_point = other.state_point
        self.restarted_at = other.restarted_at
        self.restart_token = other.restart_token
        self.restarting = other.restarting
        self.roles_changed_at = other.roles_changed_at
        self.stable_all = other.stable_all
        self.durable_all = other.durable_all
        self.chain = other.chain
        self.f_prime = other.f_prime
        self.threshold = other.threshold

    # -- digests and encoding ----------------------------------------------------------------------------------

    def _control_rows(self) -> list[object]:
        """Return everything except the client table, in a canonical order."""
        members = [
            [server, m.is_live, m.incarnation, m.is_fenced, m.stable, m.durable]
            for server, m in sorted(self.members.items())
        ]
        progress = [
            self.stable_all,
            self.durable_all,
            self.last_timestamp_us,
            self.clock_offset_us,
            self.roles_changed_at,
            self.restart_token,
            self.restarted_at,
        ]
        settings = [self.f, self.clients.entries_max, self.clock_start_us, self.mode.name]
        point = None if self.state_point is None else self.state_point.row()
        restarting = None if self.restarting is None else self.restarting.row()
        renewing = [self.recoveries.rows(), self.roll_outs.rows()]
        faults = [self.table.rows(), self.rounds.rows(), self.poison.rows(), point, restarting, *renewing]
        rows = [settings, self.sequence, members, faults, progress]
        # At version 1 the encoding must equal that of releases that know no version field.
        if self.version == 1:
            return rows
        return [*rows, self.version] if self.version == 2 else [*rows, self.version, self._sections()]

    def _sections(self) -> dict[str, object]:
        """Return the named sections that the protocol versions from 3 on add to the state."""
        sections: dict[str, object] = {}
        if self.mode.is_best_effort:
            sections["settlement"] = astuple(self.settlement)
        if partials := self.partials.rows():
            sections["fragments"] = partials
        if is_reviving(self):
            sections["revival"] = self.revival.row()
        if self.absences:
            sections["absences"] = sorted(self.absences.items())
        if self.table.origins:
            sections["origins"] = sorted(self.table.origins.items())
        return sections

    def digest(self) -> bytes:
        """Return a 32-byte digest with which servers detect that their states have diverged.

        Of the client table, it covers only the size and the `DIGEST_INTERVAL` most recently used rows. These include
        every row that has changed since the previous digest, and `chain` covers everything before that. Hashing tens of
        thousands of rows each time would be too expensive; `full_digest` does hash them all.
        """
        touched = self.clients.newest_rows(DIGEST_INTERVAL)
        rows = [self._control_rows(), len(self.clients), touched]
        return sha256(self.chain + msgspec.msgpack.encode(rows)).digest()

    def full_digest(self) -> bytes:
        """Return a digest that covers every row of the client table."""
        return sha256(self.encode()).digest()

    def encode(self) -> bytes:
        """Return the whole state as bytes, which are equal on all servers at the same position."""
        contents = self.partials.contents()  # none before version 3
        return msgspec.msgpack.encode([self._control_rows(), self.chain, self.clients.encode(), *contents])

    @classmethod
    def decode(cls, data: bytes) -> CellState:
        """Decode the result of `encode`, including that of an older release.

        Raises:
            ProgramTooOld: the state has a protocol version that this release does not know.
        """
        control, chain, clients, *contents = msgspec.msgpack.decode(data)
        version = control[5] if len(control) > 5 else 1
        require_known("a cell state", version, NEWEST_VERSION)
        settings, sequence, members, faults, progress = control[:5]
        sections = control[6] if len(control) > 6 else {}
        f, entries_max, clock_start_us, mode = settings
        state = cls(f, entries_max, clock_start_us, mode, "best-effort" if "settlement" in sections else "strict")
        state.settlement = Settlement(*sections.get("settlement", ()))
        state.revival = Revival.of_row(sections["revival"]) if "revival" in sections else Revival()
        state.absences = {server: Absence(at, tuple(disks)) for server, (at, disks) in sections.get("absences", ())}
        state.version = version
        state.sequence = sequence
        state.members = {server: MemberRecord(*rest) for server, *rest in members}
        table, rounds, poison, point, restarting, recoveries, roll_outs = faults
        state.table = DomainTable.of_rows(table)
        state.table.origins = dict(sections.get("origins", ()))
        state.rounds, state.poison = Rounds.of_rows(rounds), Poison.of_rows(poison)
        state.state_point = None if point is None else StatePoint.of_row(point)
        state.restarting = None if restarting is None else Restarting.of_row(restarting)
        state.recoveries = Recoveries.of_rows(recoveries)
        state.roll_outs = RollOuts.of_rows(roll_outs)
        state.stable_all, state.durable_all, state.last_timestamp_us = progress[:3]
        state.clock_offset_us, state.roles_changed_at, state.restart_token, state.restarted_at = progress[3:]
        state.chain = chain
        state.clients.load(clients)
        if contents:
            state.partials = PartialEntries.of_rows(control[6]["fragments"], contents)
        state.recompute_thresholds()
        return state


def is_reviving(cell: CellState) -> bool:
    """Whether this cell boots crashed domains again. The baseline modes do not: they exist only for comparison."""
    return cell.version >= FIRST_VERSION_OF_REVIVAL and cell.mode.has_passive_replicas


def release_point(cell: CellState, domain: DomainId) -> tuple[Effect, ...]:
    """Remove a fresh domain that has its state, or is gone, from the open snapshot position. The last one closes it."""
    current = cell.state_point
    if current is None or domain not in current.domains:
        return ()
    cell.state_point = current.without(domain)
    return () if cell.state_point is not None else (StateEnded(current.point),)


def encode_joiners(*domains: DomainId) -> bytes:
    """Return the payload of `ServerJoined`: the domains with which the server joins, the active one first."""
    return msgspec.msgpack.encode(domains)
