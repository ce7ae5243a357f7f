"""All domains of the cell and what their roles become.

Whether an entry may change a role is decided in `cell_state`, which knows thresholds and rounds.

Source: design "The replicated cell state", "Back to normal", "Repair".
"""

from collections.abc import Container, Iterable, Iterator, Sequence

from replica_manager.core.cell.effects import DomainSuspected, RoleChanged
from replica_manager.protocol.identifiers import DomainId, domain_id, generation_of, server_of
from replica_manager.protocol.reasons import (
    ABANDONED,
    BOOTSTRAPPED,
    REPLACED,
    REPLACED_SUSPECT,
    SERVER_JOINED,
    SERVER_LEFT,
)
from replica_manager.protocol.roles import DomainRecord, Role

RETIRED_KEPT = 6
"""Retired domains per server that an operator can still ask for; their names are never used again in any case."""


class DomainRecords(dict[DomainId, DomainRecord]):
    """Domains by name, and selections of them, which every tick asks for many times and few entries change.

    Records are put in and taken out by item alone: other ways of changing a dictionary would leave old selections.
    """

    def __init__(self, records: Iterable[DomainRecord] = ()) -> None:
        """Hold these."""
        super().__init__((record.domain, record) for record in records)
        self._by_role: dict[str, tuple[DomainRecord, ...]] = {}
        self._by_server: dict[int, tuple[DomainRecord, ...]] = {}

    def __setitem__(self, domain: DomainId, record: DomainRecord) -> None:
        super().__setitem__(domain, record)
        self._forget_selections()

    def __delitem__(self, domain: DomainId) -> None:
        super().__delitem__(domain)
        self._forget_selections()

    def _forget_selections(self) -> None:
        self._by_role.clear()
        self._by_server.clear()

    def in_role(self, role: Role) -> tuple[DomainRecord, ...]:
        """Return the domains in `role`, by name."""
        # By its name: hashing a member of an enumeration is a call of Python.
        found = self._by_role.get(role._name_)
        if found is None:
            found = tuple(record for _, record in sorted(self.items()) if record.role is role)
            self._by_role[role._name_] = found
        return found

    def of_server(self, server: int) -> tuple[DomainRecord, ...]:
        """Return the domains of a server, by generation."""
        found = self._by_server.get(server)
        if found is None:
            own = [record for record in self.values() if record.server == server]
            found = tuple(sorted(own, key=lambda record: generation_of(record.domain)))
            self._by_server[server] = found
        return found


class DomainTable:
    """Domains by name."""

    def __init__(self, servers: Iterable[int], roles: Sequence[Role] = (Role.ACTIVE, Role.PASSIVE)) -> None:
        """A new cell: on each server a domain in each of these roles."""
        self.records = DomainRecords()
        self.next_generation: dict[int, int] = {}
        for server in servers:
            self.next_generation[server] = len(roles) + 1
            for generation, role in enumerate(roles, 1):
                name = domain_id(server, generation)
                is_active = role is Role.ACTIVE
                self.records[name] = DomainRecord(name, role, True, BOOTSTRAPPED, was_active=is_active)

    # -- looking -----------------------------------------------------------------------------------------------

    def in_role(self, role: Role) -> tuple[DomainRecord, ...]:
        """Return the domains in `role`, by name."""
        return self.records.in_role(role)

    def of_server(self, server: int) -> tuple[DomainRecord, ...]:
        """Return the domains of a server, by generation."""
        return self.records.of_server(server)

    def present(self, domain: str) -> DomainRecord | None:
        """Return the record of a domain that is not retired."""
        record = self.records.get(DomainId(domain))
        return None if record is None or record.role is Role.RETIRED else record

    def may_begin(self, domains: Iterable[str]) -> bool:
        """Whether these can be the fresh domains of a repair: all of one server, each starting or of a new name."""
        names = [DomainId(name) for name in domains]
        servers = {int(server_of(name)) for name in names}
        return bool(names) and len(set(names)) == len(names) and len(servers) == 1 and all(map(self._is_fresh, names))

    def is_overtaken(self, domains: Iterable[str], seen: int) -> bool:
        """Whether a point for one of these was ordered after what the proposer had seen: the entry came twice."""
        records = (self.records.get(DomainId(name)) for name in domains)
        return any(record is not None and record.since > seen for record in records)

    def _is_fresh(self, name: DomainId) -> bool:
        record = self.records.get(name)
        if record is not None:
            return record.role is Role.STARTING
        return generation_of(name) >= self.next_generation.get(int(server_of(name)), 1)

    # -- changing ----------------------------------------------------------------------------------------------

    def change(self, record: DomainRecord, role: Role, reason: str, position: int) -> RoleChanged:
        """Give a domain another role."""
        is_active = role is Role.ACTIVE
        self.records[record.domain] = record._replace(
            role=role, reason=reason, since=position, was_active=record.was_active or is_active
        )
        return RoleChanged(record.domain, role, reason)

    def note_executing(self, record: DomainRecord) -> None:
        """A domain executes requests of clients, whatever its role: these may have done something to it."""
        self.records[record.domain] = record._replace(was_active=True)

    def suspect(self, record: DomainRecord, reason: str) -> DomainSuspected:
        """Note that a domain is not what it should be."""
        self.records[record.domain] = record._replace(suspicion=reason)
        return DomainSuspected(record.domain, reason)

    def mark_proven_faulty(self, record: DomainRecord, reason: str, position: int) -> RoleChanged:
        """Retire a domain whose votes do not count any more."""
        changed = self.change(record, Role.RETIRED, reason, position)
        self.records[record.domain] = self.records[record.domain]._replace(is_counted=False)
        return changed

    def set_aside(self, record: DomainRecord, reason: str, position: int) -> Iterator[RoleChanged]:
        """Retire a domain whose word does not count any more; of one that has ended, what it ended of stays known."""
        if record.role is Role.RETIRED:
            self.records[record.domain] = record._replace(is_counted=False)
        else:
            yield self.mark_proven_faulty(record, reason, position)

    def note_image(self, record: DomainRecord, image: str, state_format: int) -> None:
        """Note what a domain was booted from."""
        self.records[record.domain] = record._replace(image=image, state_format=state_format)

    def begin(
        self, domains: Iterable[str], reason: str, position: int, image: str = "", state_format: int = 0
    ) -> Iterator[RoleChanged]:
        """Take in fresh domains; those that are there already are filled from this position now."""
        for name in map(DomainId, domains):
            if name in self.records:
                self.records[name] = self.records[name]._replace(since=position)
            else:
                fresh = DomainRecord(
                    name, Role.STARTING, True, reason, position, image=image, state_format=state_format
                )
                yield self._add(fresh)

    def _add(self, record: DomainRecord) -> RoleChanged:
        # A name is never used again: votes of a domain of that name may still be on their way.
        following = generation_of(record.domain) + 1
        self.next_generation[record.server] = max(self.next_generation.get(record.server, 1), following)
        self.records[record.domain] = record
        return RoleChanged(record.domain, record.role, record.reason)

    def retire_surplus(self, position: int) -> Iterator[RoleChanged]:
        """Give up sleepers that another one of their server has replaced.

        A suspected one is kept until then, never destroyed on suspicion alone.  A second clean one comes from a domain
        that was active for a while; the one whose state was voted on all along stays.  Where none is active the clean
        one is about to become it, and a sleeper less would be one too few if the other servers crashed just then.
        """
        for server in sorted(self.next_generation):
            own = self.of_server(server)
            clean = [record for record in own if record.is_clean_passive]
            if not clean or not any(record.role is Role.ACTIVE for record in own):
                continue
            kept = min(clean, key=lambda record: (record.was_active, -generation_of(record.domain)))
            for record in own:
                if record.role is Role.PASSIVE and record.domain != kept.domain:
                    template = REPLACED_SUSPECT if record.suspicion else REPLACED
                    reason = template.format(domain=kept.domain, reason=record.suspicion)
                    yield self.change(record, Role.RETIRED, reason, position)

    def leave(self, server: int, position: int) -> Iterator[RoleChanged]:
        """A server is gone: its domains are retired for ever and their votes stop counting."""
        for record in self.of_server(server):
            was_retired = record.role is Role.RETIRED
            # What one was retired for before is still what an operator wants to know: a conviction, above all.
            reason = record.reason if was_retired else SERVER_LEFT.format(server=server)
            changed = self.mark_proven_faulty(record, reason, position)
            if not was_retired:
                yield changed

    def join(self, server: int, names: Sequence[str], roles: Sequence[Role], position: int) -> Iterator[RoleChanged]:
        """A server is back with filled domains for these roles; what it began to fill and gave up is retired."""
        for record in self.of_server(server):
            if record.role is Role.STARTING and record.domain not in names:
                yield self.change(record, Role.RETIRED, ABANDONED, position)
        # One that died since it was named stays retired, for ever; the other one takes its place.
        alive = [DomainId(name) for name in names if not self._is_retired(DomainId(name))]
        for name, role in zip(alive, roles, strict=False):
            known = self.records.get(name)
            image, state_format = ("", 0) if known is None else (known.image, known.state_format)
            reason, was_active = SERVER_JOINED.format(server=server), role is Role.ACTIVE
            yield self._add(DomainRecord(name, role, True, reason, position, "", was_active, image, state_format))

    def _is_retired(self, name: DomainId) -> bool:
        record = self.records.get(name)
        return record is not None and record.role is Role.RETIRED

    def forget_retired(self, stable_all: int, kept: Container[DomainId] = ()) -> None:
        """Forget domains retired before `stable_all`, but for the newest of each server and those in `kept`.

        A cell whose domains are replaced every hour for years would else carry them all in its state.
        """
        for server in self.next_generation:
            gone = [r for r in self.of_server(server) if r.role is Role.RETIRED]
            for record in gone[:-RETIRED_KEPT]:
                if record.since < stable_all and record.domain not in kept:
                    del self.records[record.domain]

    # -- transferring ------------------------------------------------------------------------------------------

    def rows(self) -> list[object]:
        """Return everything in a canonical order."""
        records = [[r.domain, r.role.value, *r[2:]] for _, r in sorted(self.records.items())]
        return [records, sorted(self.next_generation.items())]

    @classmethod
    def of_rows(cls, rows: list[object]) -> "DomainTable":
        """Return what `rows` wrote."""
        records, generations = rows
        assert isinstance(records, list)
        assert isinstance(generations, list)
        table = cls(())
        table.records = DomainRecords(DomainRecord(DomainId(name), Role(role), *rest) for name, role, *rest in records)
        table.next_generation = dict(generations)
        return table

    # Alias for release 0.1.0.
    convict = mark_proven_faulty
