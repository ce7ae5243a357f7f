"""The back end of two one-machine cells of processes with one restic repository, operated by the command line."""

import contextlib
import dataclasses
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from replica_manager.deploy.machine.cell import kill_and_wait
from replica_manager.deploy.machine.cleanup import find_marked
from replica_manager.system.processes import wait_for
from tests.operations.live_cell import REPOSITORY
from tests.restores.local import LocalWorld
from tests.restores.premises import traces_in
from tests.restores.record import Names
from tests.restores.service import request_for
from tests.restores.site import Site
from tests.restores.steps import GIVEN_UP, OTHER, Step
from tests.restores.vault import Vault
from tests.restores.world import KILLED, STUCK, Reply, Result

COMMAND_S, EXPECTED_S, UNEXPECTED_S = 180.0, 90.0, 1.5
STEADY_S, RETURN_S = 3.0, 30.0


class RealWorld(LocalWorld):
    """A `World`."""

    def __init__(self, directory: Path, vault: Vault, mode: str, determinism: str) -> None:
        super().__init__(directory, vault, mode, determinism)
        self._vault = vault
        self._followers: dict[str, subprocess.Popen] = {}
        self._former_records: dict[Path, str] = {}
        self._before_backup: dict[str, bytes] | None = None

    def close(self) -> None:
        """A failed run may have left files that no command accepts, so no command is needed to end the processes."""
        for cell in OTHER:
            self._stop_follower(cell)
        for site in self.sites.values():
            for directory in (site.paths.runtime_dir, site.premises.home / "run"):
                while processes := find_marked(dataclasses.replace(site.paths, runtime_dir=directory)):
                    kill_and_wait(processes)

    def run(self, step: Step, meanwhile: Callable[[], object]) -> Result:
        if step.command == "standby follow":
            self._stop_follower(step.cell)
            self._followers[step.cell] = self._start(step, None)
            return Result(0, "")
        if step.command == "backup":
            self._before_backup = dict(self._vault.files)
        choices, records = self.choices(), self._records()
        with tempfile.NamedTemporaryFile("a") as file, self._start(step, file) as process:
            end_s = time.monotonic() + COMMAND_S
            try:
                said = Path(file.name).read_text
                if step.fault == GIVEN_UP:
                    wait_for(lambda: process.poll() is not None or "is held" in said(), RETURN_S, 0.05)
                    process.kill()
                    process.wait()
                elif step.fault == "kill_server":
                    wait_for(lambda: process.poll() is not None or " s] " in said(), RETURN_S, 0.01)
                    kill_and_wait(self._server_1(step.cell))
                while (code := process.poll()) is None and time.monotonic() < end_s:
                    meanwhile()
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        process.wait(0.3)
            finally:
                process.kill()
            output = re.sub(rf"\b([ab])-{os.getpid()}\b", r"\1", Path(file.name).read_text())
        if code == KILLED and step.fault != GIVEN_UP:
            self._await_steady_members()
        if choices != self.choices():
            self._former_records = records if code == 0 else {}
        return Result(STUCK if code is None else code, output)

    def _await_return(self, cell: str) -> None:
        if self.sites[cell].config.cell.restart == "always" and self.members(cell):
            wait_for(self.sites[cell].is_whole, RETURN_S, 0.2)

    def _await_steady_members(self) -> None:
        before = list(map(self.members, OTHER))
        if wait_for(lambda: list(map(self.members, OTHER)) != before, STEADY_S, 0.1):
            self._await_steady_members()

    def _start(self, step: Step, output) -> subprocess.Popen:
        site = self.sites[step.cell]
        return subprocess.Popen(
            [sys.executable, "-m", "tests.restores.mortal", str(step.kill_point), *self._prepare(step)],
            cwd=site.file.parent,
            env={**os.environ, **site.environment, "PYTHONPATH": str(REPOSITORY), "PYTHONUNBUFFERED": "1"},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )

    def _stop_follower(self, cell: str) -> None:
        if process := self._followers.pop(cell, None):
            process.kill()
            process.wait()

    def suffer(self, step: Step) -> None:
        site = self.sites[step.cell]
        state, kept = site.paths.state_dir, site.directory / "copy"
        match step.text:
            case "lose_disks":
                kill_and_wait(site.processes())
                site.down()
                shutil.rmtree(state, ignore_errors=True)
            case "copy_files" | "put_back":
                source, target = (state, kept) if step.text == "copy_files" else (kept, state)
                site.down()
                shutil.rmtree(target, ignore_errors=True)
                if source.exists():
                    shutil.copytree(source, target)
            case "stop_server" | "lose_server" | "stop_majority":
                names = ("server 1", "server 2", "witness 0")[: 3 if step.text == "stop_majority" else 1]
                kill_and_wait([one.identity for one in site.records() if one.name in names])
                if step.text == "lose_server":
                    shutil.rmtree(site.paths.state("server", 1), ignore_errors=True)
            case "stop_follower":
                self._stop_follower(step.cell)
            case "outdate_records":
                self._outdate_records(site)
            case "lose_records":
                self._former_records = {}
                for role in ("standby", "primary"):
                    (site.directory / f"spare.{role}.json").unlink(missing_ok=True)
            case "roll_back":
                self._vault.files = dict(self._before_backup or self._vault.files)
            case _:
                self._suffer_incident(step.cell, step.text)

    def _outdate_records(self, site: Site) -> None:
        own = {file: text for file, text in self._former_records.items() if file.parent == site.directory}
        if any(own.values()):
            for file, text in own.items():
                file.unlink(missing_ok=True)
                if text:
                    file.write_text(text)
        self._former_records = {}

    def write(self, cell: str, name: str, *, is_expected: bool) -> Reply | None:
        if not self.members(cell):
            return None
        try:
            (reply,) = self.sites[cell].send(request_for(name), patience_s=EXPECTED_S if is_expected else UNEXPECTED_S)
        except TimeoutError, AssertionError:  # The latter is any outcome other than an answer.
            return None
        sequence, _, executor, *names = reply.decode().split()
        self._last_writes[cell] = name, int(sequence)
        return Reply(executor, int(sequence), Names(names))

    def status(self, cell: str) -> dict:
        return json.loads(self.sites[cell].spare("status", "-o", "json")[1] or "{}")

    def saved(self, cell: str) -> Names:
        site = self.sites[cell]
        timelines = set(re.findall(r"\d{8}T\d{6}Z", site.run("backup", "--list").output))
        restored = (site.restored("--timeline", one)[0] or () for one in timelines)
        return traces_in(self._exported).union(*restored)

    def programs(self, cell: str) -> dict[int, set[str]]:
        found: dict[int, set[str]] = {}
        for process in self.sites[cell].processes():
            with contextlib.suppress(OSError):  # The process has ended.
                words = Path(f"/proc/{process.pid}/cmdline").read_text()
                if match := re.search(r"/s(\d+)\.g\d+\.sock\0[\w.]+\0(/[^\0]+)\0--directory", words):
                    file = Path(match[2], "version")
                    found.setdefault(int(match[1]), set()).add(file.read_text() if file.exists() else "")
        return found

    def is_followed(self, cell: str) -> bool:
        return cell in self._followers and self._followers[cell].poll() is None

    def eventually(self, condition: Callable[[], object]) -> bool:
        return wait_for(condition, EXPECTED_S, 0.5)
