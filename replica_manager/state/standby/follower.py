"""Copies the primary's updates to the standby, for as long as that is one (rule Y1).

The follower has no lasting state: the standby says where it is, and a server deletes only what it is told is there.
One thread applies the updates. Another one compares the histories and reports to the servers, once a second, so that a
silent server delays no update. Of several followers, one works, and the others wait for it to fall silent.

A *link* is a position in the primary's updates, with the digest of the updates up to there. The *voters* are the
primary's servers. The follower that works has the *turn*.
"""

import contextlib
import os
import socket
import threading
import time
from pathlib import Path

from replica_manager.admin.byzantine.verdict import reached
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.members import start_thread
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, RequestRefused
from replica_manager.protocol.control_methods import Control
from replica_manager.protocol.following import TEXT_LENGTH_MAX, Progress, Question
from replica_manager.records.archive.chain import Link
from replica_manager.records.processes import Reporter
from replica_manager.records.standby_pair import Pair, StandbyError, as_standby
from replica_manager.state.backups.collecting import voters_of
from replica_manager.state.standby.decisions import is_followed_to_the_end, may_fence
from replica_manager.state.standby.images import Running, running_on
from replica_manager.state.standby.judgement import Judgement, assurance_for, judge, rival_of
from replica_manager.state.standby.primary import Connections, Updates, Voters
from replica_manager.state.standby.target import Promoted, Refused, Target
from replica_manager.system.locks import lock

ROUND_S = 1.0
MEMBERSHIP_S = 10.0
"""How often the follower looks for a change of the primary's servers, or of `f`."""


class Follower:
    """Follows one pair. Other threads may read its public attributes, and set `stop`."""

    def __init__(
        self, primary: Config, standby: Config, pair: Pair, target: Target, report: Reporter, round_s: float = ROUND_S
    ) -> None:
        self._primary, self._standby, self._pair, self._target = primary, standby, pair, target
        self._report, self._round_s, self._connections = report, round_s, Connections(primary)
        self._first_phase = pair.phase
        self._voters: Voters | None = None
        self._link: Link | None = None
        """What the standby has on its disks; None while this follower does not know."""
        self._trouble = self._judged = Judgement()
        """`_trouble` is why copying has last failed. `_judged` is what the primary's servers say about `_link`."""
        self._has_turn, self._said, self._voters_problem = threading.Event(), "", "the primary has not answered yet"
        self._running = None if fault_model(standby.cell).orders_as_standby else Running(images=pair.images)
        """What the standby runs. In the default mode, that must not change, and the target checks it."""
        self.stop = threading.Event()
        self.copied = -1
        """The position that the servers have been told, by this follower or another one."""
        self.obstacle = Judgement()
        """Why no updates are copied at present, if there is a reason."""

    def run(self, *, is_lasting: bool = False) -> None:
        """Follow until `stop` is set, or the standby is detached.

        `is_lasting` is set for `spare standby follow`, and not for a command that copies up to one position.

        Raises:
            Promoted: the standby is promoted. If `is_lasting`, its promotion may only have stopped the primary.
        """
        threads = [start_thread(self._watch), start_thread(self._learn_voters)]
        if self._running is None:
            threads += [start_thread(self._learn_images), start_thread(self._keep_assuring)]
        for thread in threads:
            thread.add_done_callback(lambda _: self.stop.set())
        try:
            while not self.stop.is_set():
                if is_lasting and is_followed_to_the_end(self._recorded()):
                    raise Promoted(f"cell {self._pair.standby} is being promoted")
                if self._has_turn.wait(self._round_s):
                    self._try_copying()
        finally:
            self.stop.set()
            threads[0].result()
            for thread in threads[1:]:
                if thread.done():
                    thread.result()

    def _try_copying(self) -> None:
        try:
            with contextlib.closing(self._target):
                self._copy()
        except (ControlError, OSError) as error:
            if isinstance(error, Promoted) and may_fence(self._recorded()):
                raise
            self._trouble = Judgement(False, error.kind if isinstance(error, Refused) else "", str(error))
            if isinstance(error, Promoted):
                self._trouble = Judgement(problem=f"cell {self._pair.standby} no longer runs as a standby")
            self.stop.wait(self._round_s)
        finally:
            self._link = None

    def _recorded(self) -> Pair:
        found = as_standby(self._standby)
        return found if found and found.history == self._pair.history else self._pair

    def _copy(self) -> None:
        """Wait until the primary confirms the standby's link. Then apply updates while nothing speaks against it."""
        self._link, self._judged = self._target.position(), Judgement()
        while not self._may_copy:
            if self.stop.wait(self._round_s / 10) or not self._has_turn.is_set():
                return
            if self._judged.problem and not self.stop.wait(self._round_s):
                if self._judged.refusal:  # Ask the servers again: a liar and one that lags can state an old position.
                    self._target.close()
                self._link, self._trouble = self._target.position(), Judgement()
        pair, voters, due_s = self._pair, self._voters, time.monotonic()
        assert voters is not None
        with contextlib.closing(Updates(self._primary, voters, pair, self._link)) as updates:
            while self._has_turn.is_set() and not self.stop.is_set() and (pair, voters) == (self._pair, self._voters):
                start, segment = updates.take(self._round_s)
                if self._judged.refusal:
                    return
                if segment.through > segment.after:
                    self._target.apply(segment, start)
                self._trouble, through = Judgement(), segment.through
                del segment
                if time.monotonic() >= due_s:
                    self._link, due_s = self._target.position(), time.monotonic() + self._round_s
                    if self._link.through > through:  # Another follower was at work.
                        return

    @property
    def _may_copy(self) -> bool:
        return self._judged.is_confirmed and not self._judged.refusal

    def _learn_voters(self) -> None:
        while not self.stop.is_set():
            try:
                self._pair, self._voters = self._recorded(), Voters(*voters_of(self._primary))
            except ControlError as error:
                self._voters_problem = str(error)
            self.stop.wait(MEMBERSHIP_S if self._voters else self._round_s)

    def _learn_images(self) -> None:
        with contextlib.closing(Connections(self._standby)) as servers:
            while not self.stop.is_set():
                self._running = running_on(self._standby, servers)
                self.stop.wait(self._round_s)

    def _keep_assuring(self) -> None:
        """Tell the standby's servers whether replies wait for them, and since when (Y11)."""
        with (
            contextlib.closing(Connections(self._primary)) as own,
            contextlib.closing(Connections(self._standby)) as other,
        ):
            while not self.stop.wait(self._round_s):
                if self._pair.waits and (voters := self._voters) and (link := self._link):
                    assure(own, voters, other, self._pair, link)

    def _watch(self) -> None:
        """Run a round at each interval until `stop` is set, and then give up the turn."""
        with contextlib.closing(self._connections), self._standby.path.open() as file:
            name = follower_name(self._standby.path)
            while not self.stop.wait(self._round_s if self._said else self._round_s / 10):
                self._require_unpromoted()
                self._round(name, has_lock=lock(file.fileno(), wait=False))
            if self._has_turn.is_set() and not self.obstacle.problem:
                self._round("", has_lock=True)  # This gives up the lease.

    def _require_unpromoted(self) -> None:
        """Raise `Promoted` if the record has come to show a promotion since this follower began.

        The standby may be out of reach, and no report may go to a later cell in the primary's place.
        """
        with contextlib.suppress(StandbyError):  # A damaged record must not stop the copying.
            if self._recorded().phase == "promoted" != self._first_phase:
                raise Promoted(f"cell {self._pair.standby} has been promoted")

    def _round(self, name: str, *, has_lock: bool) -> None:
        """Have the primary judge the standby's link, decide who has the turn, and report the progress.

        An empty `name` gives up the turn. `has_lock` says that no other follower of this standby runs on this machine.
        """
        pair, voters, link, trouble = self._pair, self._voters, self._link, self._trouble
        if voters is None:
            self.obstacle = Judgement(problem=self._voters_problem)
            self._say(f"waiting: {self._voters_problem}")
            return
        if (running := self._running) is None:
            return
        asked = link or Link(0, "")
        standings = self._connections.call_all(voters, Control.follow_check(Question(pair.history, *asked)))
        judged = judge(standings, len(voters.servers), voters.needed, asked.through, running.service or pair.service)
        statuses = [standing.status for standing in standings.values()]
        told = [status for status in statuses if status and status.history == pair.history]
        # The shift by one makes the result -1, rather than 0, if too few servers have had a report.
        self.copied = reached((status.copied + 1 for status in told if status.follower), voters.needed) - 1
        if judged.is_detached:
            self.obstacle = judged
            self.stop.set()
        elif rival := name and (rival_of(name, standings, voters.needed) if has_lock else "on this machine"):
            self._has_turn.clear()
            found = [Judgement(False, status.refusal, status.problem) for status in told]
            self.obstacle = next((stated for stated in found if found.count(stated) >= voters.needed), Judgement())
            self._say(f"waiting: the follower {rival} is at work")
        else:
            self._has_turn.set()
            self._judged = judged = judged if link else Judgement()
            self.obstacle = obstacle = judged if judged.refusal or not trouble.problem else trouble
            if link or trouble.problem or not name:
                place = (asked.through, asked.digest if judged.is_confirmed else "")
                runs, words = tuple(standing.run for standing in standings.values()), obstacle.problem[:TEXT_LENGTH_MAX]
                progress = Progress(
                    pair.history,
                    pair.standby,
                    name,
                    *place,
                    runs,
                    obstacle.refusal,
                    words,
                    judged.has_ended,
                    running.images,
                )
                self._connections.call_all(voters, Control.follow_report(progress))
                self._say(_state_text(pair, obstacle) if name else self._said)

    def _say(self, text: str) -> None:
        if text != self._said:
            self._said = text
            self._report(text)


def assure(primary: Connections, voters: Voters, standby: Connections, pair: Pair, link: Link) -> None:
    """Give or withdraw an `Assurance`. The standby is asked first, so the position covers all that it may have lost."""
    found = standby.call_all(standby.everyone, Control.follow_check(Question("", 0, ""))).values()
    standings = primary.call_all(voters, Control.follow_check(Question(pair.history, *link)))
    if assurance := assurance_for(found, standings, voters.needed):
        standby.call_all(standby.everyone, Control.follow_assure(assurance))


def retire(
    primary: Config, pair: Pair, limit_s: float, *, drains: bool = False, is_forced: bool = False
) -> tuple[dict[int, int], list[int]]:
    """Make the primary's servers refuse clients for good. Return their positions, and those that may still serve."""
    with contextlib.closing(Connections(primary, limit_s)) as servers:
        positions = servers.call_all(
            servers.everyone, Control.follow_retire(history=pair.history, drains=drains), limit_s
        )
        codes = {server: why.code if isinstance(why, RequestRefused) else "" for server, why in servers.errors.items()}
        if len(positions) < fault_model(primary.cell).confirmations and not is_forced:  # It may be a new cell.
            return positions, [server for server, code in codes.items() if code not in ("no_effect", "not_found")]
        # A server that has lost its disk knows of no standby, but serves the same history as the others.
        blank = Voters(tuple(server for server, code in codes.items() if code == "no_effect"), 1)
        positions |= servers.call_all(
            blank, Control.follow_retire(history=pair.history, drains=drains, name=pair.standby), limit_s
        )
    return positions, [server for server in codes if server not in positions]


def is_followed_here(standby: Config) -> bool:
    """Return whether a follower of this standby runs on this machine."""
    with standby.path.open() as file:
        return not lock(file.fileno(), wait=False)


def follower_name(cell_file: Path) -> str:
    """Return a name that outlasts a restart, so that a follower need not wait for its own lease.

    Followers with one name lock the same file, or are one unit, whose directory systemd recreates for each start.
    """
    unit = os.environ.get("RUNTIME_DIRECTORY", "")
    is_unit = unit and cell_file.resolve().is_relative_to(unit)
    return f"{socket.gethostname()}/{Path(unit).name if is_unit else cell_file.stat().st_ino}"


def _state_text(pair: Pair, obstacle: Judgement) -> str:
    if obstacle.refusal:
        return f"refused: {obstacle.problem}; run `spare standby detach`, and create the standby again"
    return f"waiting: {obstacle.problem}" if obstacle.problem else f"cell {pair.standby} follows {pair.primary}"
