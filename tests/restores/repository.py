"""The steps that need real restic, and rules R1 to R5. Each ends with a serving cell whose timeline has a backup."""

import contextlib
import copy
import itertools
import json
import os
import random
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from replica_manager.admin.commands import send_command
from replica_manager.deploy.machine.cell import spare_command
from replica_manager.protocol.control_methods import Control
from tests.operations.live_cell import REPOSITORY
from tests.restores.record import History
from tests.restores.site import Site
from tests.restores.vault import HANG, HANG_S, Vault

STEPS = (
    *("upload", "back_up", "expire", "grow", "schedule", "restore", "drill", "second_cell", "copy_files", "put_back"),
    *("wrong_clock", "damage_snapshot", "damage_data", "damage_index", "roll_back", "lock", "deny", "hang", "slow"),
)
DAY_US = 86_400_000_000


class RepositoryRun:
    def __init__(self, cell: Site, vault: Vault, draw: random.Random, kind: tuple[str, str]) -> None:
        self._directory, self._vault, self._draw, self._kind = cell.directory.parent, vault, draw, kind
        self._numbers = itertools.count()
        self.cell, self._new_machine = cell, self._site("new")
        self._timelines, self._timeline = dict[str, History](), ""
        self._drills: set[str] = set()
        self._copies: list[tuple[Path, History]] = []
        self._is_damaged = self._has_wrong_times = False

    def take(self, steps: Sequence[str]) -> None:
        self.back_up()
        for step in steps:
            print(step, flush=True)
            getattr(self, step)()
            self.check_some_target()
        self.check_verify()

    def _site(self, name: str, prefix: str = "a") -> Site:
        return Site(self._directory / f"{name}{next(self._numbers)}", self._vault, *self._kind, prefix)

    def _write(self, site: Site | None = None, count_max: int = 4) -> None:
        for _ in range(self._draw.randint(1, count_max)):
            (site or self.cell).write(f"w{next(self._numbers)}")

    def _store(self, site: Site, *words: str) -> str:
        """Take a backup, and return its timeline. Damage may fail the test of the archive, and the retention."""
        done = site.run("backup", "-o", "json", *words)
        if done.exit_code and self._is_damaged:
            done = site.run("backup", "-o", "json", *words)
        assert not done.exit_code or (self._is_damaged and "cannot be deleted" in done.output), f"R3: {done.output}"
        site.history.archived_count = len(site.history.writes)
        self._timelines[timeline := json.loads(done.stdout)["timeline"]] = site.history
        return timeline

    # -- checks ------------------------------------------------------------------------------------------------

    def _expect(self, states: list[list[str]], *words: str, rule: str = "") -> None:
        """Restore on a new machine. With `rule`, it must not refuse."""
        shutil.rmtree(self._new_machine.environment["XDG_CACHE_HOME"], ignore_errors=True)
        found, output = self._new_machine.restored(*words)
        assert found is not None or not rule, f"{rule}: the restore has refused: {output}"
        assert found is None or found in states, f"R1: restored {found} instead of one of {states}: {output}"

    def check_live(self) -> None:
        """Beside the running cell, a restore of everything has every write, or warns that it has not."""
        found, output = self.cell.restored()
        history = self.cell.history
        states = history.ends() if "warning: no newer updates" in output else [history.state()]
        assert found is None or found in states, f"R1: restored {found} instead of one of {states}: {output}"

    def check_some_target(self) -> None:
        timeline, history = self._draw.choice(list(self._timelines.items()))
        named, index = ("--timeline", timeline), self._draw.randrange(history.archived_count)
        write, before = history.writes[index], [history.state(index)]
        cases = [
            (history.ends(), *named),
            (self.cell.history.ends(),),
            (before, *named, "--until", str(write.sequence)),
            ([history.state(index + 1)], *named, "--until", str(write.sequence + 1)),
            (before, *named, "--until", write.moment),
        ]
        # A write that only a copy of the files had may be missing from the timeline that was current at its time.
        if not any(write in one.writes[one.archived_count :] for _, one in self._copies):
            # A drill's timeline begins with its backup. An earlier time means the real cell, which was stopped.
            cases.append(([history.state(0)] if timeline in self._drills else before, "--until", write.moment))
        self._expect(*self._draw.choice(cases))

    def check_verify(self) -> None:
        done = self.cell.run("backup", "--verify")
        assert self._is_damaged or not done.exit_code, f"R4: {done.output}"
        self._expect(self.cell.history.ends(), "--timeline", self._timeline, rule="" if done.exit_code else "R2")

    # -- ordinary work -----------------------------------------------------------------------------------------

    def back_up(self, *words: str) -> None:
        self._write()
        self._timeline = self._store(self.cell, *words)

    def expire(self) -> None:
        self.back_up("--keep-last", "1", "--keep-daily", "0", "--keep-weekly", "0")
        self.upload()

    def _upload(self) -> None:
        self._write()
        history, words = self.cell.history, ("backup", "--updates", "--timeline", self._timeline, "-o", "json")
        listed = [json.loads(line)["sequence"] for line in self.cell.must(*words).stdout.splitlines()]
        assert history.writes[-1].sequence in listed, f"R4: {history.writes[-1]} is not among {listed}"
        history.archived_count = len(history.writes)

    def upload(self) -> None:
        self._upload()
        write = self.cell.history.writes[-1]
        until = str(write.sequence)
        until = self._draw.choice((until, until if self._has_wrong_times or self._is_damaged else write.moment))
        self._expect([self.cell.history.state(-1)], "--timeline", self._timeline, "--until", until, rule="R4")

    def grow(self) -> None:
        """Make the state so large that backups share some of restic's blobs."""
        for _ in range(6):
            self.cell.write(f"large{next(self._numbers)}", self._draw.randbytes(400_000))
        self.back_up()

    def schedule(self) -> None:
        """Let the archiver run, also beside a backup."""
        cell = self.cell
        environment = {**os.environ, **cell.environment, "PYTHONPATH": str(REPOSITORY)}
        with subprocess.Popen(spare_command("backup", "--schedule", "-c", str(cell.file)), env=environment) as process:
            try:
                for action in (self._write, self._write, self.back_up, self._write):
                    action()
                    cell.wait("R3: an upload", self._is_uploaded)
            finally:
                process.terminate()
        cell.history.archived_count = len(cell.history.writes)
        self._expect([cell.history.state()], "--timeline", self._timeline, rule="R4")

    def _is_uploaded(self) -> bool:
        return self.cell.call(0, "archive")["pushed_through"] >= self.cell.history.writes[-1].sequence

    # -- other histories ---------------------------------------------------------------------------------------

    def restore(self) -> None:
        self._write()
        history = self.cell.history
        self.cell.must(
            "restore", "--timeline", self._timeline, "--until", str(history.writes[-1].sequence), "--fresh", "-y"
        )
        history.archived_count, self.cell.history = len(history.writes), History(history.state(-1))
        self.back_up()
        self._expect([self.cell.history.state()], "--timeline", self._timeline, rule="R4")

    @contextlib.contextmanager
    def _stopped(self) -> Iterator[None]:
        self.cell.down()
        yield
        self.cell.up()

    def drill(self) -> None:
        self._upload()
        drill = self._site("drill")
        drill.history = History(self.cell.history.state())
        with self._stopped(), contextlib.ExitStack() as stack:
            stack.callback(drill.down, purge=True)
            drill.must("restore", "--timeline", self._timeline, "-y")
            self._write(drill)
            self._drills.add(self._store(drill))
        self._expect([self.cell.history.state()])  # Nothing in the repository shows yet which cell is the real one.
        self._upload()
        self._expect([self.cell.history.state()])

    def second_cell(self) -> None:
        other = self._site("other", f"other{next(self._numbers)}")
        assert other.run("backup", "--verify").exit_code, "R2: a cell without a backup has passed"
        with other.running():
            self._write(other)
            other.must("backup")
            self._write(other)
            other.run("backup", "--keep-last", "1")
            assert other.restored()[0] == other.history.state(), "R4: the second cell"
        self.upload()

    def copy_files(self) -> None:
        self._write()
        with self._stopped():
            place = shutil.copytree(self.cell.directory / "state", self._directory / f"copy{next(self._numbers)}")
        self._copies.append((place, copy.deepcopy(self.cell.history)))

    def put_back(self) -> None:
        """The cell may stay behind the archive, or overtake it."""
        if not self._copies:
            self.copy_files()
            self._upload()
        place, history = self._draw.choice(self._copies)
        with self._stopped():
            shutil.rmtree(self.cell.directory / "state")
            shutil.copytree(place, self.cell.directory / "state")
        self.cell.history = copy.deepcopy(history)
        self._write(count_max=self._draw.choice((1, 20)))
        self.check_live()
        self._heal()

    def wrong_clock(self) -> None:
        """Date writes tomorrow. Only the default mode lets the agreed time go back."""
        if self.cell.config.cell.mode == "spare":
            self._has_wrong_times = True
            self._step_clocks(DAY_US)
            self._draw.choice((self._write, self._write, self.back_up))()
            self._step_clocks(0)
            self.cell.wait("the clocks' acceptance", lambda: not self.cell.run("clock", "accept", "-y").exit_code)
        for action in (self._write, self.back_up):
            action()
            self._upload()
            history = self.cell.history
            self._expect([history.state(-1)], "--timeline", self._timeline, "--until", history.writes[-1].moment)

    def _step_clocks(self, offset_us: int) -> None:
        for server in self.cell.servers:
            send_command(self.cell.config, server, Control.inject({"action": "step-clock", "offset_us": offset_us}))

    # -- faults of the repository ------------------------------------------------------------------------------

    def _heal(self) -> None:
        self.back_up()
        self._upload()
        self._expect([self.cell.history.state()], "--timeline", self._timeline, rule="R3")

    def _damage(self, kind: str) -> None:
        self._upload()
        files, names, self._is_damaged = self._vault.files, self._vault.names(kind), True
        largest, share = max(names, key=lambda one: len(files[one])), self._draw.random()
        name = self._draw.choice((names[-1], names[-2], largest, names[int(share * len(names))]))
        # Nothing in a repository can show that its newest snapshot was deleted; see `roll_back`.
        how = self._draw.choice(("flip", "flip", "cut", "flip" if kind == "snapshots" else "delete"))
        print(f"  {how} {name}")
        if how == "flip":
            self._vault.flip_bit(name, share)
        elif how == "cut":
            files[name] = files[name][: int(share * len(files[name]))]
        else:
            del files[name]
        self.check_verify()
        self.check_some_target()
        self._heal()

    def _forget_ends(self) -> None:
        for timeline, history in self._timelines.items():
            if timeline != self._timeline:
                self._timelines[timeline] = _Shortened(history.imported, list(history.writes), history.archived_count)

    def damage_snapshot(self) -> None:
        self._damage("snapshots")

    def damage_data(self) -> None:
        self._damage("data")

    def damage_index(self) -> None:
        self._damage("index")

    def roll_back(self) -> None:
        """The repository's host is restored from a copy of its own."""
        files = dict(self._vault.files)
        self._upload()
        self._vault.files = files
        assert self.cell.run("backup", "--verify", "--no-load").exit_code, "R2: archived writes are gone"
        self.check_live()
        self._heal()
        self._forget_ends()

    def _work_under_fault(self) -> None:
        self._write()
        self.cell.environment["SPARE_RESTIC_STALL_S"] = "3"
        if self._draw.random() < 0.5:
            self.check_live()
        elif not self.cell.run("backup").exit_code:
            self.cell.history.archived_count = len(self.cell.history.writes)
        del self.cell.environment["SPARE_RESTIC_STALL_S"]
        self._vault.fault = None
        self._expect(self.cell.history.ends(), "--timeline", self._timeline, rule="R3")

    def lock(self) -> None:
        name = self._vault.lock()
        self._work_under_fault()
        assert self._vault.files.pop(name, None), "the lock of a host that may still work was removed"
        self._heal()

    def deny(self) -> None:
        method, kind = self._draw.choice(("GET", "POST", "DELETE")), self._draw.choice(("snapshots", "data", "index"))
        print(f"  {method} {kind}")
        self._vault.fault = lambda asked, path: 403 if asked == method and path.startswith(f"/{kind}/") else None
        self._work_under_fault()
        self._heal()

    def hang(self) -> None:
        """One request gets no answer. It ends at last, so that a command without a time limit fails the run."""
        requests, chosen, began_s = itertools.count(), self._draw.randrange(60), time.monotonic()
        self._vault.fault = lambda *_: HANG if next(requests) == chosen else None
        self._work_under_fault()
        assert time.monotonic() - began_s < HANG_S, "R5: a command has waited until the connection was closed"
        self._heal()

    def slow(self) -> None:
        self._vault.fault = lambda *_: time.sleep(0.05)
        self.upload()
        self._vault.fault = None


class _Shortened(History):
    """A history of which the repository has lost an unknown part."""

    def ends(self) -> list[list[str]]:
        return [self.state(count) for count in range(len(self.writes) + 1)]
