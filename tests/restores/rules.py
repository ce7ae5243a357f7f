"""Takes steps in either back end, keeps the record, and checks rules O1 to O7. `custody` has the others."""

import dataclasses
import itertools
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from tests.restores import custody
from tests.restores.record import NOTHING, CellRecord, KeptState, Names
from tests.restores.steps import (
    COPY,
    DISTURBANCES,
    EVENTS,
    INCIDENTS,
    OTHER,
    SERVER_FAULTS,
    SETTINGS,
    Step,
    advised_steps,
)
from tests.restores.world import KILLED, STUCK, Reply, Result, World

LOSS_FLAGS = ("--fresh", "--purge", "--accept-loss", "--force", "--without")
NAMES_A_LOSS = re.compile(r"\b(los[est]|replace|delete|discard|give up|empty|last copy)")
HAS_BEGUN = re.compile(
    r"is recorded, but|is promoted, but|taking a backup of cell|server \d: process \d|the (host|turn) of server"
)
"""With these words, a failure is no refusal: it says that a part of the work is done."""
HARMLESS = (
    "backup",
    "state export",
    "disks prune",
    "recover",
    "cell apply",
    "standby detach",
    "service upgrade",
    "server replace",
    "witness replace",
    "service dump",
    "resolve",
    "image add",
    "image build",
    "image roll",
    "image prune",
)
"""A cell that serves goes on serving after these commands."""
UNDER_LOAD = ("promote", "upgrade", "roll", "recover", "apply")
"""A client keeps writing during the commands with one of these words."""
ENDS_A_LIFE = ("--fresh", "--stop")
"""It also does with these, but only to the members that were running when the command began."""


class Checker:
    def __init__(self, world: World, log: Callable[[str], object]) -> None:
        self._world, self._log, self._numbers = world, log, itertools.count()
        self.cells = {name: CellRecord() for name in OTHER}
        self.taken: list[Step] = []
        self.counts = Counter[str]()
        """How often each command has ended in each way."""
        self._acknowledged = NOTHING
        self._exported = CellRecord(set())
        self._advice: list[Step] = []
        self._does_advice_warn = False
        self._version_count = 0
        self._original: tuple[object, Mapping[str, str]] | None = None
        """The members and the files of cell `a` when its directory was copied, for as long as that copy exists."""

    def begin_with(self, names: Iterable[str]) -> None:
        """Cell `a` has acknowledged these writes already."""
        self._acknowledged = Names(names)
        self.cells["a"].states = {self._acknowledged}

    def take(self, step: Step) -> None:
        self.taken.append(step)
        if step.cell == COPY:
            self._take_in_copy(step)
            return
        self._remove_copy()
        if step.text == "write":
            self._write(step.cell)
        elif step.text == "status":
            self._check_status(step.cell)
        elif step.text == "vouch":
            self._vouch(step.cell)
        elif step.has("TIME", "thin_out") and not self.cells[step.cell].kept:
            return
        elif step.text in INCIDENTS:
            self._suffer_incident(step)
        elif step.text in EVENTS:
            self._suffer(step)
        elif not step.has("hint"):
            self._run(step, are_flags_meant=True)
        elif self._advice:
            self.counts["hints followed"] += 1
            self._run(self._advice[int(step.text[5:]) % len(self._advice)], are_flags_meant=self._does_advice_warn)

    # -- clients -----------------------------------------------------------------------------------------------

    def _write(self, cell: str, *, is_expected: bool = False, only_to: object = None) -> Reply | None:
        """With `only_to`, the client ignores a reply unless the cell still has that `World.incarnation`."""
        name = f"x{next(self._numbers)}"
        reply = self._world.write(cell, name, is_expected=is_expected)
        if only_to is not None and only_to != self._world.incarnation(cell):
            reply = None
        self._log(f"{cell}: write {name}: " + (f"sequence {reply.sequence} of {reply.cell}" if reply else "no reply"))
        if reply:
            self._check_state(reply.cell, reply.state & self._acknowledged)
            self.counts["writes acknowledged"] += 1
            self._acknowledged |= {name}
            own = self.cells[reply.cell]
            own.states, own.may_have_more, own.serves = {reply.state & self._acknowledged}, False, True
            own.renumbered |= own.owed - own.due if own.is_put_back or own.has_left_pair else NOTHING
            own.due, own.is_discarded = own.due | own.owed, False
            own.sequences[name] = reply.sequence
            if own.waits:
                assert name in self._world.on_disks(OTHER[reply.cell]), f"O2: replies wait, but {name} is not copied"
        return reply

    def _check_state(self, cell: str, state: Names) -> None:
        own, other = self.cells[cell], self.cells[OTHER[cell]]
        if own.role == "standby" and own.may_be_promoted:
            # Before this first reply, the other cell may have become a separate one, or this cell's standby.
            own.role = ""
            reply = self._write(OTHER[cell]) if other.has_left_pair else None
            served_apart = reply.state if reply and reply.cell != cell else NOTHING
            own.lost = other.due - state - served_apart
            assert own.is_loss_accepted or not own.lost, f"O1: a promotion has lost {sorted(own.lost)} unasked"
            if other.role != "standby" and not served_apart:
                other.role = "" if own.is_loss_accepted else "former_primary"
        assert state or NOTHING in own.states, f"O5: cell {cell} has started empty"
        assert not own.role, f"O2: cell {cell} serves, but is a {own.role}"
        assert any(one <= state for one in own.states), f"O1: cell {cell} serves without {sorted(own.owed - state)}"
        assert own.may_have_more or state in own.states, f"R1: cell {cell} has {sorted(state - own.owed)} too"

    def _must_serve(self, cell: str, complaint: str) -> Reply:
        reply = self._write(cell, is_expected=True)
        assert reply, complaint
        assert reply.cell == cell, complaint
        return reply

    # -- events ------------------------------------------------------------------------------------------------

    def _suffer(self, step: Step) -> None:
        own = self.cells[step.cell]
        if step.text == "put_back" and not own.copy:
            return
        self._log(str(step))
        self._world.suffer(step)
        self._forget_who_serves()
        own.is_harmed |= step.text not in ("copy_files", "stop_follower", "roll_back", "outdate_records")
        own.has_lost_files |= step.text in ("lose_disks", "lose_server")
        if step.text == "copy_files":
            own.copy = dataclasses.replace(own)
        elif step.text == "put_back":
            own.states, own.may_have_more, own.is_put_back = own.copy.states, True, True
            own.may_wait |= own.copy.may_wait
            if own.role == "standby" != own.copy.role and own.may_be_promoted:
                own.role = ""  # The operator has taken a promoted cell back in time.
            # Without any command, the operator may have overwritten every copy and every trace of some writes.
            for name, one in self.cells.items():
                if one.is_put_back and (not one.waits or self.cells[OTHER[name]].is_put_back):
                    gone = one.due - self._world.on_disks("a") - self._world.on_disks("b")
                    one.due, one.overwritten = one.due - gone, one.overwritten | gone
        elif step.text == "roll_back":
            for one in self.cells.values():
                one.backups = [set().union(*one.backups)] if one.backups else []
        own.is_unrecorded |= step.text == "lose_records"
        own.is_outdated |= step.text == "outdate_records"
        if own.is_discarded and not self._world.on_disks(step.cell):
            own.states = own.states | {NOTHING}

    def _suffer_incident(self, step: Step) -> None:
        world, own, text = self._world, self.cells[step.cell], step.text
        if own.disturbance and text in (*DISTURBANCES, "copy_directory"):
            return
        if text == "thin_out" and not own.kept.is_whole:
            return
        if text == "remove_copy" or (text in SETTINGS and (self._acknowledged or world.members(step.cell))):
            return
        self._log(str(step))
        self.counts[f"{text}: suffered"] += 1
        custody.check_disturbed(world, step.cell, own)
        if text in DISTURBANCES:
            own.disturbance, own.keys = text, world.keys(step.cell)
            own.may_refuse_start = text != "move" or "use_outside_storage" in own.settings
            own.may_refuse_start |= bool(world.members(step.cell))
        world.suffer(step)
        if text in SETTINGS:
            own.settings |= {text}
        elif text == "thin_out":
            own.kept = own.kept._replace(is_whole=False)
        elif text == "undo":
            own.disturbance, own.may_refuse_start = "", False
        elif text in ("poison", "cure"):
            own.is_poisoned, own.is_harmed = text == "poison", True
        elif text == "copy_directory":
            self._original = world.incarnation("a"), world.fingerprint("a")
        elif text == "crash_server" and world.members(step.cell):
            own.is_harmed |= not world.is_whole(step.cell) or world.status(step.cell).get("state") != "serving"
        self._forget_who_serves()
        custody.check_disturbed(world, step.cell, own)

    def _vouch(self, cell: str) -> None:
        """A cell that reports its full redundancy has no excuse from an earlier harm."""
        own = self.cells[cell]
        if own.serves and self._world.is_whole(cell) and self._world.status(cell).get("state") == "serving":
            own.is_harmed = False

    def _take_in_copy(self, step: Step) -> None:
        """The copy may refuse anything. Its writes are no part of the record."""
        if self._original is None:
            return
        world, members = self._world, self._original[0]
        if step.text == "write":
            if not members:  # A running original has the same addresses.
                world.write(COPY, f"copied{next(self._numbers)}", is_expected=False)
        else:
            self._log(str(step))
            result = self._shown(world.run(step, lambda: None))
            self.counts[f"in a copy: {'done' if result.is_done else 'refused'}"] += 1
            assert result.code != STUCK, "O7: the command hangs"
        assert not members or members == world.incarnation("a"), "O10: a copy has stopped or started a member of cell a"

    def _remove_copy(self) -> None:
        if self._original is not None:
            before, self._original = self._original[1], None
            self._world.suffer(Step("a", "remove_copy"))
            after = self._world.fingerprint("a")
            changed = sorted({name for name, _ in before.items() ^ after.items()})
            assert not changed, f"O10: a copy has changed cell a: {changed[:5]}"

    def _forget_who_serves(self) -> None:
        for one in self.cells.values():
            one.serves = False

    # -- commands ----------------------------------------------------------------------------------------------

    def _run(self, step: Step, *, are_flags_meant: bool) -> None:
        """A flag that a hint has advised counts only if the message has named a loss."""
        world, other = self._world, self.cells[OTHER[step.cell]]
        self._log(str(step))
        serving = [name for name, one in self.cells.items() if one.serves]
        copies, outside, must_start = self._copies(), self._outside(), self._must_start(step)
        is_promotion, permissions = step.command == "standby promote", (other.may_be_promoted, other.is_loss_accepted)
        is_told = step.has(*LOSS_FLAGS) and are_flags_meant
        if is_promotion:
            other.may_be_promoted = True
            other.is_loss_accepted |= is_told
        own, evidence, owed = self.cells[step.cell], custody.Evidence.of(world, step), self.cells[step.cell].owed
        spoken = step._replace(text=step.text.replace("TIME", own.kept.time)) if own.kept else step
        result = self._shown(world.run(spoken, self._client(step) if step.cell in serving else lambda: None))
        if step.has(*ENDS_A_LIFE) and not step.has("standby"):
            copies[step.cell] |= own.owed - owed
        assert result.code != STUCK or self._may_wait(step.cell, result.output), "O7: the command hangs"
        is_refused = result.code > 0 and not result.is_done and not HAS_BEGUN.search(result.output)
        self.counts[f"{step.command}: {'done' if result.is_done else 'refused' if is_refused else 'interrupted'}"] += 1
        assert result.is_done or not must_start, f"O6: cell {step.cell} does not start"
        self._note_advice(step, result, is_told=is_told)
        self._note_warning(step, result, is_refused=is_refused)
        self._forget_who_serves()
        self._check_copies(step, result, copies, is_told=is_told and not is_refused)
        if step.command == "resolve" and is_told and own.is_poisoned:  # It may take effect after the command fails.
            own.states = own.states | {one - set(list(own.sequences)[-1:]) for one in own.states}
        if step.has("PROGRAM"):
            self._version_count += 1
            own.newest_programs = {str(self._version_count), *(() if result.is_done else own.newest_programs)}
        if result.code == 0 and world.has_files:
            custody.check_success(world, step, own, evidence, self._acknowledged)
        custody.check_files(world, step, result, own, evidence)
        if step.fault:
            if step.fault in SERVER_FAULTS:
                world.suffer(Step(step.cell, "thaw"))
            own.is_harmed = True
            return
        if is_refused:
            other.may_be_promoted, other.is_loss_accepted = permissions
            is_restless = own.is_harmed and "use_supervisor" in own.settings
            assert is_restless or outside == self._outside(), (
                f"O3: a refusal has changed {outside} to {self._outside()}"
            )
        else:
            former = own.states, own.may_have_more
            self._note(step, result, is_told=is_told)
            if world.has_files and (times := world.kept_times(step.cell)) != evidence.kept_times:
                new = times - evidence.kept_times
                is_known = result.is_done and len(new) == 1 and step.has("--fresh", "TIME")
                own.kept = KeptState(*new, *former) if is_known else None
        if is_refused or (result.is_done and step.command in HARMLESS):
            for cell in serving:
                if not self.cells[OTHER[cell]].may_be_promoted:  # A follower may finish that at any time.
                    self._must_serve(cell, f"O3: cell {cell} no longer serves")
        elif is_promotion and result.is_done:
            self._check_promotion(step.cell, result.output, could_be_asked=step.cell in serving)
        elif is_promotion and result.code != KILLED and step.cell in serving:
            assert world.eventually(lambda: any(map(self._write, OTHER))), "O4: the switch leaves no cell serving"
        self._check_sentences(result.output)
        is_alone = not (own.role or own.may_wait or own.may_be_promoted or other.role or other.may_be_promoted)
        if step.text == "deploy" and result.code == 0 and "runs with" in result.output and is_alone:
            self._must_serve(step.cell, f"O2: cell {step.cell} is said to be deployed, but does not serve")

    def _client(self, step: Step) -> Callable[[], object]:
        """Return what a client of the serving cell does now and then during a command."""
        if step.has(*UNDER_LOAD):
            return lambda: self._write(step.cell)
        if not step.has(*ENDS_A_LIFE) or step.has("standby"):
            return lambda: None
        life = self._world.incarnation(step.cell)
        return lambda: life == self._world.incarnation(step.cell) and self._write(step.cell, only_to=life)

    def _shown(self, result: Result) -> Result:
        self._log("".join(f"    {line}\n" for line in result.output.splitlines()) + f"    exit code {result.code}")
        assert not re.search("Traceback|internal error", result.output), "O3: the command has crashed"
        return result

    def _may_wait(self, cell: str, output: str) -> bool:
        """Return whether a command's last words about a server name an obstacle that the record confirms."""
        last = "\n".join(dict(re.findall(r"(server \d): (.*)", output)).values())
        awaited = set(re.findall(r"waiting for (server \d)", last))
        if awaited - self._world.members(cell):
            return self.cells[cell].is_harmed
        lacks_files = self.cells[cell].has_lost_files or self.cells[cell].is_put_back
        return lacks_files and bool(re.search("^learning", last, re.MULTILINE)) and not self._write(cell)

    def _must_start(self, step: Step) -> bool:
        own, other = self.cells[step.cell], self.cells[OTHER[step.cell]]
        if step.command == "server join":
            is_sound = not (own.is_harmed or step.kill_point) and self._world.is_whole(step.cell)
            return is_sound and own.role == "standby" and not own.may_be_promoted
        is_plain = step.text in ("cell up", "deploy") and not (step.kill_point or self._world.members(step.cell))
        is_plain &= not (own.is_outdated and other.is_unrecorded)  # The only record left may forbid the start.
        is_plain &= not own.may_refuse_start
        return is_plain and bool(own.owed) and not (own.is_harmed or own.may_have_more or other.may_be_promoted)

    def _note_advice(self, step: Step, result: Result, *, is_told: bool) -> None:
        """A hint may have several steps, so the others remain after one has succeeded."""
        if result.is_done:
            self._advice = [one for one in self._advice if one != step and step in self._advice]
        else:
            self._advice = advised_steps(step, result.output)
            self._does_advice_warn = is_told or bool(NAMES_A_LOSS.search(re.sub(r"--[\w-]+", "", result.output)))

    def _note_warning(self, step: Step, result: Result, *, is_refused: bool) -> None:
        """A cell may leave its pair only after a warning, and only if its records and its state are both gone."""
        own = self.cells[step.cell]
        if f"the records of cell {step.cell} are lost or outdated" in result.output and not is_refused:
            assert own.is_unrecorded or own.is_outdated, "O2: the records are said to be lost, but are not"
            if own.is_put_back or own.is_discarded or step.has("--fresh", "FILE", "restore"):
                own.role, own.waits, own.has_left_pair = "", False, True

    def _outside(self) -> object:
        return self._world.choices(), [sorted(self._world.members(cell)) for cell in OTHER]

    def _copies(self) -> dict[str, Names]:
        """Return the acknowledged writes that each cell has, and is meant to have."""
        return {
            cell: self._world.on_disks(cell) & (self.cells[OTHER[cell]].due if one.role == "standby" else one.owed)
            for cell, one in self.cells.items()
        }

    def _check_copies(self, step: Step, result: Result, before: dict[str, Names], *, is_told: bool) -> None:
        world, other = self._world, OTHER[step.cell]
        left = world.on_disks(step.cell)
        is_detached = step.command == "standby detach" and result.is_done and self.cells[other].role == "standby"
        if f"you can remove cell {other}" in result.output and is_detached:
            assert before[other] <= left, f"O2: cell {other} is said to be removable, but has a last copy"
        if not is_detached:
            left |= world.on_disks(other)
        named = other if step.command in ("standby create", "standby detach") else step.cell
        for cell, names in before.items():
            lost = sorted(names - left)
            assert not lost or (is_told and cell == named), f"O1: the last copy of {lost}, in {cell}, was given up"
        if step.has("--fresh") and world.has_files:
            custody.check_kept(world, step._replace(cell=named), before[named])

    def _note(self, step: Step, result: Result, *, is_told: bool) -> None:
        """Record what a command has done, or may have done."""
        own, other, is_done = self.cells[step.cell], self.cells[OTHER[step.cell]], result.is_done
        if step.command == "standby create":
            self._note_creation(step, is_done=is_done, is_new="taking a backup" in result.output)
        elif step.command == "standby detach":
            own.waits, own.may_wait = False, own.may_wait and not is_done
            other.role = "" if other.role == "standby" else other.role
        elif step.command == "state export":
            _replace(self._exported, own.states, is_done=is_done, may_have_more=own.may_have_more)
        elif step.command == "backup":
            is_newest = is_done and not step.has("--updates")
            own.backups.append(own.states | (set() if is_newest or not own.backups else own.backups[-1]))
        elif step.command == "disks put-back":
            _replace(own, own.kept.states, is_done=is_done, may_have_more=own.kept.may_have_more)
        elif step.has("FILE"):
            _replace(own, self._exported.states, is_done=is_done, may_have_more=self._exported.may_have_more)
        elif step.command == "restore":
            _replace(own, own.backups[-1] if own.backups else {NOTHING}, is_done=is_done, may_have_more=True)
        elif is_told and step.has("--fresh", "--purge"):
            _replace(own, {NOTHING}, is_done=is_done, may_have_more=False)
        elif is_told and step.command in ("cell up", "deploy") and own.is_harmed and self._world.on_disks(step.cell):
            _replace(own, {NOTHING}, is_done=False, may_have_more=True)
        is_stopped_hard = not is_done and not step.has("standby", "backup", "export", "dump")
        is_stopped_hard &= not own.disturbance or result.code == KILLED  # A start that fails must do no harm.
        own.is_harmed |= is_stopped_hard or step.has("leave", "--without", "--accept-loss", "--purge")

    def _note_creation(self, step: Step, *, is_done: bool, is_new: bool) -> None:
        own, other = self.cells[step.cell], self.cells[OTHER[step.cell]]
        if other.role != "standby" or (is_new and (other.is_unrecorded or own.has_left_pair)):
            own.due, other.role, other.waits = own.owed, "standby" if is_done else "", False
            if is_done and is_new:
                own.sequences, own.overwritten, own.renumbered = {}, NOTHING, NOTHING
                for one in (own, other):
                    one.is_put_back = one.is_outdated = one.is_unrecorded = one.has_left_pair = False
            other.lost = NOTHING
            _replace(other, own.states, is_done=is_done, may_have_more=True)
        if is_done:
            other.role, other.may_be_promoted = "standby", False
            other.is_loss_accepted = other.may_wait = False
            lacking = sorted(own.owed - self._world.on_disks(OTHER[step.cell]))
            assert not lacking, f"O2: the new standby lacks {lacking}"
        own.may_wait |= step.has("--wait")
        own.waits |= step.has("--wait") and is_done

    # -- what SPARE says ---------------------------------------------------------------------------------------

    def _check_promotion(self, cell: str, output: str, *, could_be_asked: bool) -> None:
        own, new = self.cells[cell], OTHER[cell]
        if "was already promoted" in output:
            self._write(new)
            lost = self.cells[new].lost
        else:
            lost = own.due - self._must_serve(new, f"O4: cell {new} is promoted, but does not serve").state
        assert re.search("(no acknowledged|any later) write (is|was) lost", output), "O2: the loss is not stated"
        if "no acknowledged write" in output:
            assert not lost, f"O2: no write is said to be lost, but {sorted(lost)} are"
            is_limited = re.search("by that, no ack|is lost by the promotion", output)
            assert is_limited or not own.overwritten, f"O2: {sorted(own.overwritten)} were lost before the promotion"
        # A primary that was put back uses sequence numbers twice, and nobody else knows that.
        cut = re.search(r"up to sequence (\d+); any later write is lost$", output, re.MULTILINE)
        if cut:
            known = lost if could_be_asked else lost - own.renumbered
            early = sorted(one for one in known if own.sequences.get(one, 0) <= int(cut[1]))
            assert not early, f"O2: only writes after {cut[1]} are said to be lost, but {early} are too"
        if not re.search("may serve when they return|still serves", output):
            own.role = "former_primary"
        self._write(cell)

    def _check_sentences(self, output: str) -> None:
        for cell in re.findall(r"cell ([ab]) (?:serves;|serves, but is degraded|is serving with)", output):
            if not (self.cells[cell].may_wait or self.cells[cell].is_poisoned):
                self._must_serve(cell, f"O2: cell {cell} is said to serve, but does not")
        for cell in re.findall(r"cell ([ab]) is (?:down$|a standby, and serves no|the standby of .$)", output)[-1:]:
            reply = self._write(cell)
            assert not reply or reply.cell != cell, f"O2: cell {cell} is said not to serve, but does"

    def _check_status(self, cell: str) -> None:
        """A status rests on periodic reports, so it has some time to become true."""
        self._log(f"{cell}: status")
        if not self._world.eventually(lambda: not self._objection(cell)):
            objection = self._objection(cell)
            assert not objection, f"{objection}: {self._world.status(cell).get('standby')}"

    def _objection(self, cell: str) -> str:
        world, own, other = self._world, self.cells[cell], self.cells[OTHER[cell]]
        status = world.status(cell)
        state, pair = status.get("state"), status.get("standby") or {}
        is_said_to_serve = state in ("serving", "degraded") and pair.get("role") != "standby"
        if pair.get("state") == "following" and other.role == "standby":
            claimed = {one for one in own.owed if not pair["behind"] or own.sequences.get(one, 0) <= pair["copied"]}
            if lacking := sorted(claimed - world.on_disks(OTHER[cell])):
                return f"O2: {lacking} are said to be copied"
        if own.serves and (not is_said_to_serve or pair.get("role") == "former_primary") and not other.may_be_promoted:
            return f"O2: cell {cell} serves, but its state is {state}"
        if own.serves and not other.may_be_promoted and not own.waits <= bool(pair.get("waits")) <= own.may_wait:
            return "O2: the key `waits` is wrong"
        is_excused = own.serves or own.may_wait
        is_sound = all(world.is_whole(name) and not one.is_harmed for name, one in self.cells.items())
        if is_sound and other.role == "standby" and not other.may_be_promoted and world.is_followed(cell):
            if (pair.get("state"), pair.get("behind")) != ("following", 0):
                return "O6: the standby does not catch up"
        elif is_said_to_serve and world.is_whole(cell) and not (is_excused or self._write(cell)):
            return f"O2: cell {cell} does not serve, but its state is {state}"
        return ""


def _replace(cell: CellRecord, states: set[Names], *, is_done: bool, may_have_more: bool) -> None:
    cell.states = states | (set() if is_done else cell.states)
    cell.may_have_more = may_have_more or (cell.may_have_more and not is_done)
    cell.is_discarded |= NOTHING in states
    if cell.role == "standby" and cell.may_be_promoted:
        cell.role = ""
