"""The `NewSites` of two simulated cells, and their follower. It mirrors `state.standby.procedures`."""

import contextlib
from typing import TYPE_CHECKING

from msgspec.structs import replace

from replica_manager.records.archive.chain import Link
from replica_manager.records.standby_pair import Pair, Records, StandbyError, _newer
from replica_manager.state.standby import decisions
from replica_manager.state.standby.judgement import Judgement, assurance_for, judge
from replica_manager.state.standby.sites import SeenPrimary, SeenStandby, seen_primary
from replica_manager.state.standby.target import Promoted, Refused
from tests.restores.simulated.cells import Cell, Note

if TYPE_CHECKING:
    from tests.restores.simulated.world import SimulatedWorld

NO_LINK = Link(0, "")


class SimulatedSites:
    def __init__(self, world: SimulatedWorld, primary: Cell, standby: Cell) -> None:
        self._world, self._primary, self._standby = world, primary, standby
        self.names, self.report, self._effect = (primary.name, standby.name), world.say, world.before_effect

    def records(self, cell: str) -> Records:
        return self._world.cells[cell].records

    def store(self, cell: str, pair: Pair) -> None:
        self._effect()
        key = "own" if cell == pair.primary else "followed"
        self._world.cells[cell].records = self.records(cell)._replace(**{key: pair})
        if pair.phase != "creating":
            self._world.cells[cell].kept = _newer(pair, self._world.cells[cell].kept)

    def forget_former_role(self) -> None:
        self._effect()
        self._standby.records = self._standby.records._replace(own=None)

    def look_at_primary(self, history: str, link: Link | None) -> SeenPrimary:
        cell = self._primary
        seen = seen_primary(cell.standings(history, link or NO_LINK), cell.server_count, cell.needed, history, link)
        seen = seen._replace(absent="server 1 does not answer" * bool(cell.absent_count or not cell.has_managers))
        if (keys := cell.trusted if self._world.on_hosts else cell.files).membership:
            seen = seen._replace(waits=keys.waits) if seen.waits is None else seen
            seen = seen._replace(state="ended") if keys.role == "ended" and seen.is_stopped else seen
        return seen

    def look_at_standby(self, pair: Pair) -> SeenStandby:
        cell = self._standby
        if not cell.runs:
            return SeenStandby("silent", problem="no server of the standby answers")
        if pair.history != (cell.files.source if cell.is_byzantine or cell.is_standby else cell.cut_record[0]):
            return SeenStandby("other", problem=f"cell {cell.name} was not created as this standby")
        if cell.files.role != "standby":
            return SeenStandby("promoted")
        return SeenStandby("following", cell.link(cell.position), cell.complete_at if pair.waits else None)

    def is_primary_a_standby(self) -> bool:
        return self._primary.runs and self._primary.is_standby

    def new_pair(self) -> Pair:
        return Pair(f"{next(self._world.numbers):064x}", *self.names, "", primary_id="id" * self._primary.is_byzantine)

    def archive_standby(self) -> None:
        self._effect()

    def attach(self, pair: Pair) -> Pair:
        self._effect()
        cell = self._primary
        cell.change(note=Note(pair.history, pair.standby, is_detached=False), kept_after=cell.position)
        cell.is_checked = False
        self.report(f"taking a backup of cell {cell.name}")
        self._effect()
        cell.change(note=cell.files.note._replace(link=cell.link(cell.position)))
        cell.is_checked = True
        return replace(pair, position=cell.position, state_digest=pair.history)

    def start_standby(self, pair: Pair) -> Pair:
        self._world.start(self._standby, self._primary.files.writes[: pair.position], fresh=True, source=pair.history)
        return pair

    def connect(self, pair: Pair) -> None:
        self._effect()
        if pair.waits or self._world.on_hosts:
            self._primary.follower = pair

    def copy(self, pair: Pair, goal: int, *, is_patient: bool) -> None:
        self._effect()
        self._round(pair)
        if (obstacle := self._round(pair)).refusal:
            raise Refused(obstacle.refusal, obstacle.problem)
        status = self._primary.has_managers and self._primary.status()
        if not status or status.history != pair.history or status.copied < goal:
            raise StandbyError(f"the standby does not reach sequence {goal}: {obstacle.problem}", "repeat the command")

    def _change_pairing(self, cell: Cell, **changes) -> int:
        self._effect()
        is_change = cell.files._replace(**changes) != cell.files
        if not (cell.agrees if is_change else cell.runs):
            raise StandbyError(f"cell {cell.name} has not begun a new epoch", "repeat the command")
        if is_change:
            cell.change(**changes, membership=next(self._world.numbers))
            cell.trusted = cell.files
        return cell.position

    def set_waiting(self, waits: bool) -> int:
        return self._change_pairing(self._primary, waits=waits)

    def end_primary(self) -> int:
        return self._change_pairing(self._primary, role="ended")

    def assure(self, position: int | None) -> bool:
        self._effect()
        if (cell := self._standby).runs and (position is None or cell.complete_at is None):
            cell.complete_at = position
        return cell.agrees

    def rehearse(self, pair: Pair, *, needs_majority: bool) -> int:
        self._effect()
        if not (cell := self._standby).agrees and (needs_majority or cell.is_byzantine):
            raise StandbyError(f"cell {cell.name} could not serve", "repeat the command")
        return cell.position

    def drain_primary(self, pair: Pair, *, is_patient: bool) -> int:
        if not self.fence(pair, is_forced=False) or not self._primary.files.note.is_retired:
            raise StandbyError(f"server 1 of cell {pair.primary} may still accept writes")
        return self._primary.position

    def resume_primary(self, pair: Pair) -> None:
        self._effect()
        if self._primary.has_managers and self._primary.files.note.history == pair.history:
            self._primary.retire(is_retired=False)

    def fence(self, pair: Pair, *, is_forced: bool) -> bool:
        self._effect()
        return self._fence(pair, is_forced=is_forced)

    def _fence(self, pair: Pair, *, is_forced: bool) -> bool:
        cell, note = self._primary, self._primary.files.note
        if cell.runs and cell.files.role == "ended":
            return True
        if cell.has_managers and note.history == pair.history and not note.is_detached:
            cell.retire()
        elif cell.has_managers and is_forced and note.history < pair.history:
            cell.change(note=Note(pair.history, pair.standby, is_detached=False, is_retired=True))
        elif is_forced:
            return False
        return cell.runs and not cell.absent_count

    def promote_standby(self, pair: Pair) -> int:
        cell = self._standby
        if cell.is_byzantine:
            self.rehearse(pair, needs_majority=True)
            self._change_pairing(cell, role="serving", cut=cell.position if cell.is_standby else cell.files.cut)
            return cell.files.cut
        if cell.is_standby:
            if cell.position < pair.last_position:
                raise StandbyError("writes are only on a server that does not answer", "add --accept-loss to lose them")
            self._effect()
            cell.change(role="sealed")
            self._effect()
            cell.cut_record = pair.history, cell.position
            self._effect()
            cell.change(role="serving")
        if not cell.agrees:
            raise StandbyError(f"cell {cell.name} is promoted, but does not serve", "repeat the command")
        return cell.cut_record[1]

    def release(self, pair: Pair) -> None:
        self._effect()
        if self._primary.has_managers:
            self._primary.change(note=Note(pair.history))

    # -- the follower ------------------------------------------------------------------------------------------

    def follow(self) -> None:
        """Take one round of the follower in the background, if there is one."""
        cell, pair, recorded = self._primary, self._primary.follower, self._standby.records.followed
        cell.reported = None
        if pair and recorded and pair.history == recorded.history and pair.phase != "promoted":
            pair = recorded
        if pair is None or pair.phase == "creating":
            return
        with contextlib.suppress(Promoted):
            if pair.phase != "promoted" and not decisions.is_followed_to_the_end(pair):
                cell.follower = None if self._round(pair).is_detached else pair
                return
        cell.follower = None if self._fence(pair, is_forced=False) else replace(pair, phase="promoted")

    def _round(self, pair: Pair) -> Judgement:
        primary, standby, seen = self._primary, self._standby, self.look_at_standby(pair)
        looks_promoted = seen.role == "promoted" or (standby.has_managers and not standby.is_byzantine)
        if looks_promoted and decisions.may_fence(pair):
            raise Promoted(f"cell {standby.name} has been promoted")
        link = seen.link or NO_LINK
        standings = primary.standings(pair.history, link)
        judged = judge(standings, primary.server_count, primary.needed, link.through, "")
        if judged.is_detached or not standings:
            return judged
        if seen.link is None:
            judged = Judgement(False, "history" * (seen.role == "other" and not looks_promoted), "it is no standby")
        elif assurance := assurance_for(standby.standings("", NO_LINK).values(), standings, primary.needed):
            standby.complete_at = assurance.position
        if (note := primary.files.note).history != pair.history:
            note, primary.is_checked = Note(pair.history, pair.standby, False, None, note.is_retired), False
        primary.change(note=note._replace(link=link) if judged.is_confirmed else note)
        primary.reported = judged
        if judged.is_confirmed or judged.refusal == "history":
            primary.is_checked = judged.refusal != "history"
        if judged.is_confirmed and not judged.refusal and (standby.agrees or not standby.is_byzantine):
            standby.change(writes=standby.files.writes + primary.files.writes[link.through :])
        return judged
