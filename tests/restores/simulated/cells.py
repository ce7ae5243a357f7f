"""A model of a cell: its files, its running servers, and its directory on the workstation."""

from typing import NamedTuple

from replica_manager.protocol.following import Relation, StandbyStatus, Standing
from replica_manager.records.archive.chain import Link
from replica_manager.records.standby_pair import Pair, Records
from replica_manager.state.standby.judgement import Judgement
from replica_manager.state.starting import Disks

LAG_ALARM_S = 1.0


class Note(NamedTuple):
    """What a primary's servers store about their standby."""

    history: str = ""
    name: str = ""
    is_detached: bool = True
    link: Link | None = None
    is_retired: bool = False


class Files(NamedTuple):
    kind: Disks = Disks.NOTHING
    writes: tuple[str, ...] = ()
    """The first has the sequence number 1."""
    role: str = "serving"
    """Or `standby`, `sealed` or `ended`."""
    source: str = ""
    """The pair as whose standby the cell has begun."""
    cut: int = 0
    waits: bool = False
    note: Note = Note()
    kept_after: int = 0
    """The archive has the updates after this position."""
    membership: int = 0
    """Names the cell id and its pairing, with `pbft` and `rebft`."""


class Cell:
    def __init__(self, name: str, *, is_byzantine: bool) -> None:
        self.name, self.is_byzantine = name, is_byzantine
        self.server_count, self.needed = (4, 2) if is_byzantine else (2, 1)
        self.files = self.copy = Files()
        self.records, self.has_state, self.cut_record = Records(), False, ("", 0)
        self.kept: Pair | None = None
        """The copy of its record in the user's home."""
        self.trusted = Files()
        """The files when a command last changed the membership."""
        self.follower: Pair | None = None
        """The pair for which a follower of this cell runs."""
        self.stop_count = 0
        self.stop()

    def stop(self) -> None:
        self.stop_count += 1
        self.runs = self.is_checked = False
        self.absent_count = 0
        """With two members absent, the rest cannot agree."""
        self.complete_at: int | None = None
        self.reported: Judgement | None = None

    def change(self, **changes) -> None:
        self.files = self.files._replace(**changes)

    def retire(self, *, is_retired: bool = True) -> None:
        self.change(note=self.files.note._replace(is_retired=is_retired))

    def begin_timeline(self) -> None:
        link = self.files.note.link
        self.change(kept_after=max(self.files.kept_after, link.through if link else 0))

    @property
    def position(self) -> int:
        return len(self.files.writes)

    def link(self, position: int) -> Link:
        return Link(position, " ".join(("chain", *self.files.writes[:position])))

    @property
    def agrees(self) -> bool:
        return self.runs and self.absent_count < 2

    @property
    def is_standby(self) -> bool:
        return self.files.role in ("standby", "sealed")

    @property
    def has_managers(self) -> bool:
        return self.runs and (self.is_byzantine or not self.is_standby)

    @property
    def takes_writes(self) -> bool:
        return self.agrees and self.files.role == "serving" and not self.files.note.is_retired

    def may_reply(self, standby: Cell) -> bool:
        """Rules Y4 and Y10."""
        if not self.files.waits:
            return True
        copied = standby.position if standby.is_standby else standby.files.cut
        return self.is_checked and standby.runs and bool(standby.files.source) and copied >= self.position

    def status(self) -> StandbyStatus | None:
        if (note := self.files.note).is_detached:
            return None
        copied, reported = note.link.through if note.link else 0, self.reported or Judgement()
        return StandbyStatus(
            *(note.name, note.history, copied, self.position - copied),
            lag_s=LAG_ALARM_S * (self.position > copied),
            report_age_s=LAG_ALARM_S * (self.reported is None),
            refusal=reported.refusal,
            problem=reported.problem,
            is_retired=note.is_retired or self.files.role == "ended",
            is_checked=self.is_checked,
        )

    def standings(self, history: str, link: Link) -> dict[int, Standing]:
        if not self.has_managers:
            return {}
        standing = Standing(
            *(self._relation(history, link), "run", self.agrees, "", self.position),
            lacks_next=link.through < self.files.kept_after,
            status=self.status(),
            waits=self.files.waits,
            complete_at=self.complete_at,
        )
        return dict.fromkeys(range(max(1, self.server_count - self.absent_count)), standing)

    def _relation(self, history: str, link: Link) -> Relation:
        note = self.files.note
        if history < note.history or (history == note.history and note.is_detached):
            return "detached"
        if history != note.history or note.link is None:
            return "contradicts"
        if link.through > self.position:
            return "behind"
        if link.through < note.link.through or note.link.through < min(link.through, self.files.kept_after):
            return "unknown"
        return "confirms" if link == self.link(link.through) else "contradicts"
