"""The commands and events of the simulated back end."""

import copy
import itertools
import random
from collections.abc import Callable

from agreement.identifiers import MemberId
from replica_manager.protocol.control_errors import ControlError
from replica_manager.protocol.standby_health import state_of
from replica_manager.records.standby_pair import Records
from replica_manager.state import starting
from replica_manager.state.standby import decisions, roles
from replica_manager.state.starting import Disks, Start, StartFacts
from tests.restores.record import Names
from tests.restores.simulated.cells import LAG_ALARM_S, Cell, Files
from tests.restores.simulated.replacement import replace_member
from tests.restores.simulated.sites import SimulatedSites
from tests.restores.simulated.turns import SimulatedHosts
from tests.restores.steps import OTHER, Step
from tests.restores.world import KILLED, Reply, Result

Writes = tuple[str, ...]


class _Killed(BaseException):
    pass


class SimulatedWorld:
    """A `World`."""

    has_files = False

    def __init__(self, draw: random.Random, *, is_byzantine: bool, on_hosts: bool) -> None:
        self._draw, self.on_hosts, self.numbers = draw, on_hosts, itertools.count(1)
        self.cells = {name: Cell(name, is_byzantine=is_byzantine) for name in OTHER}
        self._sites = {name: SimulatedSites(self, self.cells[name], self.cells[OTHER[name]]) for name in OTHER}
        self._hosts = {name: SimulatedHosts(self, cell, draw) for name, cell in self.cells.items()}
        self._former_records = dict[str, Records]()
        self._exported: Writes | None = None
        self._backups, self._former_backups = dict[str, Writes](), dict[str, Writes]()
        self._lines, self._effects_left, self._meanwhile = list[str](), 0, lambda: None

    def say(self, line: str) -> None:
        self._lines.append(line)

    def before_effect(self) -> None:
        """Let clients and followers work, or kill the command."""
        self._effects_left -= 1
        if self._effects_left == 0:
            raise _Killed
        if self._draw.random() < 0.3:
            self._draw.choice((self._meanwhile, self._follow))()

    def _follow(self) -> None:
        for sites in self._sites.values():
            sites.follow()

    # -- commands ----------------------------------------------------------------------------------------------

    def run(self, step: Step, meanwhile: Callable[[], object]) -> Result:
        self._lines, self._effects_left, self._meanwhile, code = [], step.kill_point, meanwhile, 0
        choices, records = self.choices(), {name: one.records for name, one in self.cells.items() if any(one.records)}
        try:
            self._carry_out(step, self.cells[step.cell])
        except _Killed:
            code = KILLED
        except ControlError as error:
            self.say(f"error: {error}\nhint: {error.hint}")
            code = 1
        if choices != self.choices():
            self._former_records = records if code == 0 else {}
        return Result(code, "\n".join(self._lines))

    def _carry_out(self, step: Step, cell: Cell) -> None:
        match step.command.split():
            case ["standby", verb]:
                self._standby(verb, step, cell)
            case ["cell", "down"] | ["undeploy"]:
                self._stop(cell, purge=step.has("--purge"))
            case ["deploy"] if step.has("--stop"):
                self._stop(cell, purge=False)
            case ["cell", "up"] | ["deploy"] | [_, "import"] | ["restore"]:
                self._start_as_told(step, cell)
            case ["service", "upgrade"] if step.has("--cancel"):
                if not cell.runs:
                    raise ControlError("a server does not answer")
            case ["service", "upgrade"]:
                roles.check_unpaired(self._records(cell))
                roles.require_no_role(cell.name, is_paired=cell.runs and bool(cell.is_standby or cell.status()))
                if not cell.takes_writes or cell.absent_count:
                    raise ControlError("a server does not answer")
                self.before_effect()
                cell.stop()
                self.start(cell, cell.files.writes, fresh=True)
            case [kind, "replace"]:
                self.before_effect()
                replace_member(cell, getattr(MemberId, kind)(int(step.has("1"))))
            case ["recover"] if step.has("--hosts"):
                if not (self.on_hosts and cell.is_byzantine):
                    raise ControlError("--hosts is for a cell of hosts whose servers may lie")
                self._hosts[cell.name].recover({0} if step.has("--server") else set(range(4)))
            case ["server", "join"] if cell.runs:
                cell.absent_count = max(0, cell.absent_count - 1)
            case _ if not (cell.agrees and cell.has_managers):
                raise ControlError(f"cell {cell.name} does not serve")
            case ["server", "leave"]:
                cell.absent_count = 1
            case ["state", "export"]:
                self._exported = cell.files.writes
            case ["backup"] if not step.has("--updates"):
                self._former_backups, self._backups = self._backups, self._backups | {cell.name: cell.files.writes}
                cell.begin_timeline()

    def _standby(self, verb: str, step: Step, cell: Cell) -> None:
        sites = self._sites[cell.name]
        if verb == "create":
            if (pair := decisions.check_create(sites)) is None:
                self._decide(self.cells[OTHER[cell.name]], fresh=step.has("--fresh"), imports=True)
            self.say(decisions.create(sites, pair, waits=step.has("--wait")))
        elif verb == "promote":
            roles.check_current(self._records(cell), cell.kept, "promoting", "")
            self.say(decisions.promote(sites, accepts_loss=step.has("--accept-loss")))
        elif verb == "detach":
            if not (own := self._records(cell).own):  # The command finds the other directory only through this record.
                sites = copy.copy(sites)
                sites.names = cell.name, ""
            pair, doubt = decisions.check_detach(sites, force=step.has("--force"))
            if own and own.history == pair.history:
                roles.check_current(self._records(cell), cell.kept, "detaching", "")
            self.say(decisions.detach(sites, pair, doubt))
        elif (pair := decisions.recorded(sites)).phase not in ("detaching", "detached"):
            cell.follower = pair

    def _stop(self, cell: Cell, *, purge: bool) -> None:
        self.before_effect()
        cell.stop()
        if purge:
            self._discard(cell)
        self.say(f"cell {cell.name} is down")

    def _discard(self, cell: Cell) -> None:
        self.before_effect()
        cell.has_state &= self.on_hosts
        self.before_effect()
        cell.files = Files()
        self.before_effect()
        cell.has_state = False

    def _start_as_told(self, step: Step, cell: Cell) -> None:
        state, is_restore = None, step.command == "restore"
        if is_restore or step.has("service"):
            roles.check_unpaired(self._records(cell))
        if is_restore or step.has("FILE"):
            state = self._exported if step.has("FILE") else self._backups.get(cell.name)
            if state is None:
                raise ControlError("there is no such backup")
        if self.on_hosts and step.has("--accept-loss"):
            raise ControlError("on hosts, that is an option of another command")
        stops_first = is_restore or self.on_hosts or step.has("service") or step.text == "deploy --fresh"
        if cell.runs and not stops_first and (cell.absent_count or step.has("--fresh", "FILE")):
            raise ControlError(f"the cell {cell.name} is running", "run `spare deploy --stop` first")
        self.start(cell, state, fresh=step.has("--fresh"))

    def _records(self, cell: Cell) -> Records:
        other = self.cells[OTHER[cell.name]].records
        found = cell.records.updated(cell.name, other if any(cell.records) or cell.kept else Records())
        return found if any(cell.records) else found.following

    def _decide(self, cell: Cell, *, fresh: bool, imports: bool) -> Start:
        evidence = "its record" * cell.has_state
        facts = StartFacts(cell.name, cell.files.kind, evidence, *self._records(cell))
        return starting.decide_start(facts, fresh=fresh, imports=imports)

    def start(self, cell: Cell, state: Writes | None, *, fresh: bool, source: str = "") -> None:
        files, records, known = cell.files, self._records(cell), {}
        if files.kind is Disks.STATE and not (self.on_hosts and cell.is_byzantine):
            began_as = (files.source, cell.cut_record[0])
            known = {"waits": files.waits, "is_standby": records.followed and records.followed.history in began_as}
        roles.check_start(records, fresh=fresh or state is not None, digest=source, **known)
        if warning := roles.loss_warning(records, cell.name, cell.kept):
            self.say(warning)
        if self._decide(cell, fresh=fresh, imports=state is not None) is not Start.RESTART:
            if cell.is_byzantine and (pair := records.followed) and pair.phase == "creating":
                source = pair.history
            self._begin(cell, state, source)
        elif self.on_hosts and files.membership != cell.trusted.membership:
            raise ControlError("not modelled: hosts whose files have another membership than the workstation")
        self.before_effect()
        cell.has_state, cell.runs, cell.absent_count = True, True, 0

    def _begin(self, cell: Cell, state: Writes | None, source: str) -> None:
        self.before_effect()
        cell.stop()
        if state is None:
            self._discard(cell)
        if cell.files.kind is not Disks.STATE or self.on_hosts:  # One machine keeps a state until it is replaced.
            self.before_effect()
            cell.files = Files(Disks.UNFINISHED_BOOTSTRAP if state is None else Disks.UNFINISHED_RESTORE)
        self.before_effect()
        cell.has_state = True
        self.before_effect()
        role, membership = "standby" if source else "serving", next(self.numbers) * cell.is_byzantine
        cell.files = cell.trusted = Files(Disks.STATE, state or (), role, source, membership=membership)
        cell.cut_record = "", 0

    # -- the rest of `World` -----------------------------------------------------------------------------------

    def suffer(self, step: Step) -> None:
        cell = self.cells[step.cell]
        if step.text in ("crash", "lose_disks", "copy_files", "put_back"):
            cell.stop()
        match step.text:
            case "crash":
                cell.change(kept_after=self._draw.choice((cell.files.kept_after, cell.position)))
            case "lose_disks":
                cell.files = Files()
            case "copy_files":
                cell.copy = cell.files
            case "put_back":
                cell.files = cell.copy
            case "stop_server" | "lose_server" | "stop_majority":
                cell.absent_count = max(cell.absent_count, 2 if step.text == "stop_majority" else 1) * cell.runs
            case "stop_follower":
                cell.follower = None
            case "outdate_records":
                cell.records, self._former_records = self._former_records.get(cell.name, cell.records), {}
            case "lose_records":
                cell.records, self._former_records = Records(), {}
            case "roll_back":
                self._backups = self._former_backups
            case _:
                raise ValueError(step)

    def write(self, cell: str, name: str, *, is_expected: bool) -> Reply | None:
        own = self.cells[cell]
        if not own.takes_writes:
            return None
        own.change(writes=(*own.files.writes, name))
        if own.files.waits or self._draw.random() < 0.5:
            self._follow()
        return Reply(cell, own.position, Names(own.files.writes)) if own.may_reply(self.cells[OTHER[cell]]) else None

    def status(self, cell: str) -> dict:
        own = self.cells[cell]
        found = {"state": "serving" if own.takes_writes else "down"}
        if own.has_managers and (pair := own.status()):
            figures = {"copied": pair.copied, "behind": pair.behind, "waits": own.files.waits}
            found["standby"] = {"state": state_of(pair, LAG_ALARM_S), **figures}
        return found

    def on_disks(self, cell: str) -> Names:
        return Names(self.cells[cell].files.writes)

    def members(self, cell: str) -> frozenset[str]:
        own = self.cells[cell]
        return frozenset(("server 1", "witness 0", "server 0")[own.absent_count :] * own.runs)

    def incarnation(self, cell: str) -> object:
        return self.cells[cell].stop_count, self.members(cell)

    def is_whole(self, cell: str) -> bool:
        return self.cells[cell].runs and not self.cells[cell].absent_count

    def is_followed(self, cell: str) -> bool:
        pair = self.cells[cell].follower
        return pair is not None and pair.history == self.cells[OTHER[cell]].files.source

    def choices(self) -> object:
        records = (one for cell in self.cells.values() for one in cell.records)
        return [one and (int(one.history, 16), one.phase, one.waits) for one in records]

    def eventually(self, condition: Callable[[], object]) -> bool:
        for _ in range(3):
            self._follow()
            if condition():
                return True
        return False
