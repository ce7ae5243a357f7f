"""The table of all domains in the cell, with their roles.

The table only records role changes. `transitions` decides whether an entry may cause one.
"""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

from replica_manager.core.cell.effects import DomainSuspected, RoleChanged
from replica_manager.protocol.identifiers import DomainId, domain_id, generation_of, server_of
from replica_manager.protocol.image_sets import images_in
from replica_manager.protocol.reasons import (
    ABANDONED,
    BOOTSTRAPPED,
    REPLACED,
    REPLACED_SUSPECT,
    SERVER_JOINED,
    SERVER_LEFT,
)
from replica_manager.protocol.roles import RETIRED_KEPT, DomainRecord, Role


class DomainRecords(dict[DomainId, DomainRecord]):
    """Domains by name, with cached selections. Each tick reads the selections many times, and few entries change them.

    Change it only by item assignment and `del`. Other dictionary methods would leave the cache stale.
    """

    def __init__(self, records: Iterable[DomainRecord] = ()) -> None:
        super().__init__((record.domain, record) for record in records)
        self._by_role: dict[str, tuple[DomainRecord, ...]] = {}
        self._by_server: dict[int, tuple[DomainRecord, ...]] = {}
        self.is_mixed = False
        """Whether the domains that are not retired run several images. Every vote reads it."""
        self._forget_selections()

    def __setitem__(self, domain: DomainId, record: DomainRecord) -> None:
        super().__setitem__(domain, record)
        self._forget_selections()

    def __delitem__(self, domain: DomainId) -> None:
        super().__delitem__(domain)
        self._forget_selections()

    def _forget_selections(self) -> None:
        self._by_role.clear()
        self._by_server.clear()
        self.is_mixed = (
            len({record.image for record in self.values() if record.image and record.role is not Role.RETIRED}) > 1
        )

    def in_role(self, role: Role) -> tuple[DomainRecord, ...]:
        """Return the domains in `role`, sorted by name."""
        # Keyed by name, because hashing an enum member calls Python code.
        found = self._by_role.get(role._name_)
        if found is None:
            found = tuple(record for _, record in sorted(self.items()) if record.role is role)
            self._by_role[role._name_] = found
        return found

    def of_server(self, server: int) -> tuple[DomainRecord, ...]:
        """Return the domains of a server, sorted by generation."""
        found = self._by_server.get(server)
        if found is None:
            own = [record for record in self.values() if record.server == server]
            found = tuple(sorted(own, key=lambda record: generation_of(record.domain)))
            self._by_server[server] = found
        return found


class DomainTable:
    """The domain records, and the next generation of each server."""

    def __init__(self, servers: Iterable[int], roles: Sequence[Role] = (Role.ACTIVE, Role.PASSIVE)) -> None:
        """Create the table of a new cell: each server has one domain in each of `roles`."""
        self.records = DomainRecords()
        self.origins: dict[DomainId, str] = {}
        """For each clone among the records: the clean disk of its server on a copy of which it has started."""
        self.next_generation: dict[int, int] = {}
        for server in servers:
            self.next_generation[server] = len(roles) + 1
            for generation, role in enumerate(roles, 1):
                name = domain_id(server, generation)
                is_active = role is Role.ACTIVE
                self.records[name] = DomainRecord(name, role, True, BOOTSTRAPPED, was_active=is_active)

    # -- queries -----------------------------------------------------------------------------------------------

    def in_role(self, role: Role) -> tuple[DomainRecord, ...]:
        """Return the domains in `role`, sorted by name."""
        return self.records.in_role(role)

    def of_server(self, server: int) -> tuple[DomainRecord, ...]:
        """Return the domains of a server, sorted by generation."""
        return self.records.of_server(server)

    def present(self, domain: str) -> DomainRecord | None:
        """Return a domain's record; None if it is unknown or retired."""
        record = self.records.get(DomainId(domain))
        return None if record is None or record.role is Role.RETIRED else record

    def source_of(self, domain: DomainId) -> tuple[int, str]:
        """Return a value that is equal only for twins, which are clones of one clean disk."""
        return server_of(domain), self.origins.get(domain, domain)

    def count_distinct(self, records: Iterable[DomainRecord]) -> int:
        """Return the number of these domains, if twins count as one (D7)."""
        return len({self.source_of(record.domain) for record in records})

    def without_twins(self, votes: dict[DomainId, bytes]) -> dict[DomainId, bytes]:
        """Return the votes that count if twins are one voter (D7). The oldest twin speaks for all."""
        if not self.origins:
            return votes
        oldest = {self.source_of(domain): domain for domain in sorted(votes, key=generation_of, reverse=True)}
        return {domain: vote for domain, vote in votes.items() if domain in oldest.values()}

    def claims(self, cursors: Iterable[tuple[DomainId, int]]) -> list[int]:
        """Return these cursors in descending order. Twins make one claim, which is their highest (D7)."""
        highest = {self.source_of(domain): cursor for domain, cursor in sorted(cursors, key=lambda one: one[1])}
        return sorted(highest.values(), reverse=True)

    def may_begin(self, domains: Iterable[str]) -> bool:
        """Whether these can be the fresh domains of a repair: distinct, on one server, and each starting or unused."""
        names = [DomainId(name) for name in domains]
        servers = {int(server_of(name)) for name in names}
        return bool(names) and len(set(names)) == len(names) and len(servers) == 1 and all(map(self._is_fresh, names))

    def is_overtaken(self, domains: Iterable[str], seen: int) -> bool:
        """Whether one of these domains has changed since position `seen`, which makes the proposal a duplicate."""
        records = (self.records.get(DomainId(name)) for name in domains)
        return any(record is not None and record.since > seen for record in records)

    def _is_fresh(self, name: DomainId) -> bool:
        record = self.records.get(name)
        if record is not None:
            return record.role is Role.STARTING
        return generation_of(name) >= self.next_generation.get(int(server_of(name)), 1)

    # -- changes -----------------------------------------------------------------------------------------------

    def change(self, record: DomainRecord, role: Role, reason: str, position: int) -> RoleChanged:
        """Assign a new role to a domain."""
        is_active = role is Role.ACTIVE
        self.records[record.domain] = record._replace(
            role=role, reason=reason, since=position, was_active=record.was_active or is_active
        )
        return RoleChanged(record.domain, role, reason)

    def note_executing(self, record: DomainRecord) -> None:
        """Record that a domain executes client requests, whatever its role. A request may have compromised it."""
        self.records[record.domain] = record._replace(was_active=True)

    def suspect(self, record: DomainRecord, reason: str) -> DomainSuspected:
        """Record why a domain is suspected."""
        self.records[record.domain] = record._replace(suspicion=reason)
        return DomainSuspected(record.domain, reason)

    def mark_proven_faulty(self, record: DomainRecord, reason: str, position: int) -> RoleChanged:
        """Retire a domain and stop counting its votes. Also used where votes are invalid without proof of a fault."""
        changed = self.change(record, Role.RETIRED, reason, position)
        self.records[record.domain] = self.records[record.domain]._replace(is_counted=False)
        return changed

    def set_aside(self, record: DomainRecord, reason: str, position: int) -> Iterator[RoleChanged]:
        """Stop counting a domain's votes, and retire it. A domain that is already retired keeps its original reason."""
        if record.role is Role.RETIRED:
            self.records[record.domain] = record._replace(is_counted=False)
        else:
            yield self.mark_proven_faulty(record, reason, position)

    def note_image(self, record: DomainRecord, image: str, state_format: int) -> None:
        """Record the image that a domain booted, and its highest state format."""
        self.records[record.domain] = record._replace(image=image, state_format=state_format)

    def begin(
        self, domains: Iterable[str], reason: str, position: int, image: str = "", state_format: int = 0
    ) -> Iterator[RoleChanged]:
        """Add fresh domains as starting. Those that already exist will load the snapshot at `position` instead."""
        for name in map(DomainId, domains):
            if name in self.records:
                self.records[name] = self.records[name]._replace(since=position)
            else:
                fresh = DomainRecord(
                    name, Role.STARTING, True, reason, position, image=image, state_format=state_format
                )
                yield self._add(fresh)

    def _add(self, record: DomainRecord) -> RoleChanged:
        # A name is never reused, because votes of the earlier domain might still be in flight.
        following = generation_of(record.domain) + 1
        self.next_generation[record.server] = max(self.next_generation.get(record.server, 1), following)
        self.records[record.domain] = record
        return RoleChanged(record.domain, record.role, record.reason)

    def retire_surplus(self, position: int, image_sets: Mapping[int, str] | None = None) -> Iterator[RoleChanged]:
        """Retire the passive replicas that another passive replica on the same server has replaced.

        A suspected replica is kept until then, and is never destroyed on suspicion alone. Two unsuspected ones arise
        when a domain was active for a while. One that was never active is preferred, because its state consists only of
        updates that were voted on. A server with two images in `image_sets` keeps both in use above all.

        Nothing is retired on a server without an active domain. Its unsuspected replica is about to become active, and
        the cell would be one replica short if the other servers crashed at that moment.
        """
        for server in sorted(self.next_generation):
            own = self.of_server(server)
            clean = [record for record in own if record.is_clean_passive]
            if not clean or not any(record.role is Role.ACTIVE for record in own):
                continue
            pair = images_in((image_sets or {}).get(server, ""))
            if len(pair) > 1:
                active = {record.image for record in own if record.role is Role.ACTIVE}
                wanted = [record for record in clean if record.image in pair]
                clean = [record for record in wanted if record.image not in active] or wanted or clean
            # Keep one that was never active, and among those the newest.
            kept = min(clean, key=lambda record: (record.was_active, -generation_of(record.domain)))
            for record in own:
                if record.role is Role.PASSIVE and record.domain != kept.domain:
                    template = REPLACED_SUSPECT if record.suspicion else REPLACED
                    reason = template.format(domain=kept.domain, reason=record.suspicion)
                    yield self.change(record, Role.RETIRED, reason, position)

    def leave(self, server: int, position: int) -> Iterator[RoleChanged]:
        """Retire all domains of a server that has left, and stop counting their votes."""
        for record in self.of_server(server):
            was_retired = record.role is Role.RETIRED
            # Keep an earlier reason for retirement: operators need it, above all if it is proof of a fault.
            reason = record.reason if was_retired else SERVER_LEFT.format(server=server)
            changed = self.mark_proven_faulty(record, reason, position)
            if not was_retired:
                yield changed

    def join(self, server: int, names: Sequence[str], roles: Sequence[Role], position: int) -> Iterator[RoleChanged]:
        """Assign `roles` to the domains with which a server joins, and retire its other starting domains."""
        for record in self.of_server(server):
            if record.role is Role.STARTING and record.domain not in names:
                yield self.change(record, Role.RETIRED, ABANDONED, position)
        # A domain that has crashed since it was named stays retired, and the next one takes its role.
        alive = [DomainId(name) for name in names if not self._is_retired(DomainId(name))]
        for name, role in zip(alive, roles, strict=False):
            known = self.records.get(name)
            image, state_format = ("", 0) if known is None else (known.image, known.state_format)
            reason = SERVER_JOINED.format(server=server)
            was_active = role is Role.ACTIVE or (known is not None and known.role is Role.STARTING and known.was_active)
            yield self._add(DomainRecord(name, role, True, reason, position, "", was_active, image, state_format))

    def _is_retired(self, name: DomainId) -> bool:
        record = self.records.get(name)
        return record is not None and record.role is Role.RETIRED

    def forget_retired(self, stable_all: int, kept: Container[DomainId] = ()) -> None:
        """Forget the domains retired before `stable_all`, except each server's newest ones and those in `kept`.

        Otherwise the state of a cell that replaces its domains every hour would grow without limit.
        """
        for server in self.next_generation:
            gone = [r for r in self.of_server(server) if r.role is Role.RETIRED]
            for record in gone[:-RETIRED_KEPT]:
                if record.since < stable_all and record.domain not in kept:
                    del self.records[record.domain]
                    self.origins.pop(record.domain, None)

    # -- encoding ----------------------------------------------------------------------------------------------

    def rows(self) -> list[object]:
        """Return the content in a canonical order."""
        records = [[r.domain, r.role.value, *r[2:]] for _, r in sorted(self.records.items())]
        return [records, sorted(self.next_generation.items())]

    @classmethod
    def of_rows(cls, rows: list[object]) -> DomainTable:
        """Decode the result of `rows`."""
        records, generations = rows
        assert isinstance(records, list)
        assert isinstance(generations, list)
        table = cls(())
        table.records = DomainRecords(DomainRecord(DomainId(name), Role(role), *rest) for name, role, *rest in records)
        table.next_generation = dict(generations)
        return table
