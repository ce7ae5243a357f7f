"""Snapshot positions: log positions at which *donors* send their state, for a checkpoint, repair, recovery or export.

Only one position is open at a time, because a domain that is still sending one snapshot could not send the next in
time.

Source: docs/internals/rules.md, M12: passive replicas donate first.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from replica_manager.core.cell.rollouts import FIRST_STATE_FORMAT
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import DomainRecord, Role

CHECKPOINT = "checkpoint"
REPAIR = "repair"
RECOVERY = "recovery"
EXPORT = "export"
SCRUB = "scrub"
REBUILD = "rebuild"
"""Like an export, for the clean disks of one server."""


@dataclass(frozen=True, slots=True)
class StatePoint:
    """The open snapshot position. `point` is its position in the agreed log."""

    point: int
    kind: str
    """`checkpoint`, `repair`, `recovery`, `export`, `scrub` or `rebuild`."""
    donors: tuple[DomainId, ...]
    """The domains that send a snapshot."""
    token: int = 0
    """For a checkpoint, export or scrub: chosen by the requester. For a recovery: its number."""
    domains: tuple[DomainId, ...] = ()
    """For a repair or recovery: the fresh domains that still need the snapshot."""
    host: int = -1
    """For a repair: the server of the fresh domains. For an export, scrub or rebuild: the server that has asked."""
    attempt: int = 0
    state_format: int = FIRST_STATE_FORMAT
    """The format that all donors use. Digests of different formats would never match."""

    @property
    def is_preemptible(self) -> bool:
        """Whether a repair or recovery may cancel it. The cell's redundancy has priority over an operator's request."""
        return self.kind in (CHECKPOINT, EXPORT, SCRUB, REBUILD)

    @property
    def gives_way(self) -> bool:
        """Whether even an operator's checkpoint or export may cancel it, because nobody waits for it."""
        return self.kind in (SCRUB, REBUILD)

    @property
    def is_read(self) -> bool:
        """Whether the snapshot's parts are needed, and not only their digests."""
        return self.kind not in (CHECKPOINT, SCRUB)

    def without(self, domain: DomainId) -> StatePoint | None:
        """Return this position without one of its fresh domains; None if that was the last one."""
        left = tuple(other for other in self.domains if other != domain)
        if not left:
            return None
        return replace(self, domains=left)

    def row(self) -> list[object]:
        """Return the fields as a list."""
        row = [self.point, self.kind, self.donors, self.token, self.domains, self.host, self.attempt]
        return [*row, self.state_format]

    @classmethod
    def of_row(cls, row: Sequence[object]) -> StatePoint:
        """Decode the result of `row`."""
        point, kind, donors, token, domains, host, attempt, state_format = row
        assert isinstance(point, int)
        assert isinstance(kind, str)
        assert isinstance(donors, list)
        assert isinstance(token, int)
        assert isinstance(domains, list)
        assert isinstance(host, int)
        assert isinstance(attempt, int)
        assert isinstance(state_format, int)
        names = tuple(map(DomainId, domains))
        return cls(point, kind, tuple(map(DomainId, donors)), token, names, host, attempt, state_format)


def choose_donors(
    active: Sequence[DomainRecord], passive: Sequence[DomainRecord], threshold: int, host: int, attempt: int
) -> tuple[DomainId, ...]:
    """Choose the donors for a repair or an export on server `host`.

    All unsuspected passive replicas are donors, because that delays no client. Active replicas are added only to reach
    the threshold, starting with the host's own, whose parts need not cross the network. Suspected domains may never
    answer, so they come last. If the first attempt fails, all domains are donors.
    """

    def rank(record: DomainRecord) -> tuple[bool, bool, bool, DomainId]:
        is_active = record.role is Role.ACTIVE
        return bool(record.suspicion), is_active, record.server != host, record.domain

    ranked = sorted((*active, *passive), key=rank)
    clean = sum(1 for record in passive if record.is_clean_passive)
    chosen = ranked if attempt > 0 else ranked[: max(threshold, clean)]
    return tuple(sorted(record.domain for record in chosen))
