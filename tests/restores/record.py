"""The checker's own record. It comes from the clients' replies and the operator's steps, never from SPARE's files."""

from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Literal, NamedTuple

Names = frozenset[str]
NOTHING = Names()


class Write(NamedTuple):
    name: str
    sequence: int
    time_us: int

    @property
    def moment(self) -> str:
        return (datetime.fromtimestamp(0, UTC) + timedelta(microseconds=self.time_us)).isoformat()


@dataclass
class History:
    imported: list[str] = field(default_factory=list)
    writes: list[Write] = field(default_factory=list)
    archived_count: int = 0
    """At least so many of the writes have reached the repository."""

    def state(self, count: int | None = None) -> list[str]:
        return [*self.imported, *(one.name for one in self.writes[:count])]

    def ends(self) -> list[list[str]]:
        """Return the states at which the archive may end."""
        return [self.state(count) for count in range(self.archived_count, len(self.writes) + 1)]


class KeptState(NamedTuple):
    time: str
    states: set[Names]
    may_have_more: bool
    is_whole: bool = True


@dataclass
class CellRecord:
    """What may be expected of a cell. An interrupted command leaves several possibilities open."""

    states: set[Names] = field(default_factory=lambda: {NOTHING})
    """Whenever the cell answers, it has exactly the acknowledged writes of one of these, or more if `may_have_more`."""
    may_have_more: bool = False
    due: Names = NOTHING
    """The acknowledged writes that its standby needs for a promotion without a loss."""
    sequences: dict[str, int] = field(default_factory=dict)
    """The writes that it has acknowledged itself since it got its standby."""
    role: Literal["", "standby", "former_primary"] = ""
    """Set while it certainly must not serve."""
    serves: bool = False
    """Whether it has acknowledged a write since the last step that may have stopped it."""
    waits: bool = False
    may_wait: bool = False
    may_be_promoted: bool = False
    is_loss_accepted: bool = False
    """Whether the operator has allowed its promotion to lose writes."""
    lost: Names = NOTHING
    """What its promotion has lost."""
    is_harmed: bool = False
    """Whether it has crashed, or lost members or files, since it got its state."""
    has_lost_files: bool = False
    is_outdated: bool = False
    is_unrecorded: bool = False
    """Whether its records are lost."""
    has_left_pair: bool = False
    """Whether it has lost both its records and the state that had its role, and a start has warned of that."""
    is_put_back: bool = False
    """Whether its files were put back since the pair was created."""
    overwritten: Names = NOTHING
    """The writes that were due until files were put back, and of which neither cell had any trace afterwards."""
    renumbered: Names = NOTHING
    """The writes that have become due since it was put back or left the pair. They may reuse sequence numbers."""
    copy: CellRecord | None = None
    """This record when its files were copied."""
    is_discarded: bool = False
    """Whether the operator has allowed an empty start since it last answered."""
    backups: list[set[Names]] = field(default_factory=list)
    """`states` at each backup in the repository."""
    settings: frozenset[str] = frozenset()
    disturbance: str = ""
    """What has been done to its files, until that is undone."""
    keys: dict[str, bytes] = field(default_factory=dict)
    """The files on which its trust rested before that."""
    may_refuse_start: bool = False
    """Only a cell that was moved while it was stopped, and with all its disks, must start while it is disturbed."""
    is_poisoned: bool = False
    kept: KeptState | None = None
    """What the last replacement has kept, if that is known."""
    newest_programs: set[str] = field(default_factory=lambda: {"0"})
    """The versions that may be the newest in its catalog. The Nth `image add` of a run adds version N."""

    @property
    def owed(self) -> Names:
        """The writes that it must have in any case."""
        return Names.intersection(*self.states)
