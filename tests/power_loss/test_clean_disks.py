"""A cell under load loses its power in each stage of the work on its clean disks."""

import os
import random
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.harness.environment import PROJECT
from replica_manager.deploy.machine.cell import spare_command
from tests.power_loss.cell import PowerCell, write_cell_file
from tests.power_loss.rounds import DISKS, SUBPROCESS_PACE, PowerLoss, Round
from tests.power_loss.users import Users
from tests.waiting import until

pytestmark = [pytest.mark.disk, pytest.mark.long, pytest.mark.timeout(600)]

STAGES = ("snapshot", "build", "update", "copy", "catch-up")
RECOVERY = "[recovery]\nclean_disk_bytes_min = 1000\nclean_disk_updates_max = 100\n"
COPY = """#!/bin/sh
{cp} "$@" || exit
case "$*" in *.clean-*) ;; *) exit 0 ;; esac
[ "$(cat {gates}/gate)" = copy ] || exit 0
for target; do :; done
truncate --size=10 "$target/state" && sync "$target/state" && touch {gates}/reached
exec tail --pid=$PPID --follow --sleep-interval=0.05 /dev/null
"""
"""A `cp` that leaves a part of a clean disk's copy, and then waits for the end of its server."""


@pytest.fixture
def cell(determinism: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[PowerCell]:
    with tempfile.TemporaryDirectory(prefix="spare-") as name:
        directory = Path(name)
        (directory / "gate").touch()
        (directory / "cp").write_text(COPY.format(cp=shutil.which("cp"), gates=directory))
        (directory / "cp").chmod(0o700)
        monkeypatch.setenv("PATH", f"{directory}:{os.environ['PATH']}")
        file = directory / "cell.toml"
        write_cell_file(file, f"power-{os.getpid()}", "subprocess", "sync", 500, directory, 20)
        command = f'determinism = "{determinism}"\ncommand = ["env", "PYTHONPATH={PROJECT}", "GATES={directory}", '
        text = file.read_text().replace("command = [", command)
        text = text.replace("exec_wrapper.examples.key_value", "tests.power_loss.gated_service")
        file.write_text(text.replace("[hypervisor]\n", f"{RECOVERY}[hypervisor]\ncpu_weight_background = 1.0\n"))
        cell = PowerCell(file)
        try:
            yield cell
        finally:
            cell.down(purge=True)


def spare(cell: PowerCell, *words: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(spare_command(*words, "-c", str(cell.file)), stdin=subprocess.DEVNULL)


def recover(cell: PowerCell) -> bool:
    command = spare_command("recover", "-c", str(cell.file))
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode == 0 or "another recovery" in done.stderr, done.stderr
    return done.returncode == 0


def has_clean_disks(cell: PowerCell) -> bool:
    rows = [row for server in cell.servers for row in cell.ask(server).get("clean_disks", ())]
    return len(rows) == 4 and all(row["age_s"] is not None for row in rows)


class CutInStage(PowerLoss):
    """The cut comes when a process is at the gate."""

    bring_about: Callable[[Users], None]
    users: Users

    def _cut_under_load(self, row: Round, users: Users, chance: random.Random) -> None:
        self.users, users.void = users, None if self._cell.config.service.determinism == "strict" else []
        with users.at_work(self._cell.among_clients):
            users.wait_for(self._pace.tokens_min, 120)
            self.bring_about(users)
            assert self._cell.disk_count == DISKS
            self._cell.cut_power(chance)
        self._cell.file.with_name("gate").write_text("")


@pytest.mark.parametrize("determinism", ["strict", "best-effort"])
@pytest.mark.parametrize("stage", STAGES)
def test_a_power_cut_loses_no_write_and_later_clones_have_the_right_state(cell: PowerCell, stage: str) -> None:
    gate, reached, commands = cell.file.with_name("gate"), cell.file.with_name("reached"), []

    def bring_about(users: Users) -> None:
        until(lambda: all(cell.ask(one)["version"]["cell"] >= 7 for one in cell.servers), "version 7")
        gate.write_text(stage if stage in ("snapshot", "build") else "")
        cell.checkpoint()
        if not gate.read_text():
            until(lambda: has_clean_disks(cell), "the clean disks")
            gate.write_text(stage)
        if stage in ("copy", "catch-up"):
            commands.append(spare(cell, "recover"))
        until(reached.exists, stage)
        users.wait_for(users.acknowledged + 1, 120)

    game = CutInStage(cell, replace(SUBPROCESS_PACE, client_count=2, tokens_min=200), 5, print)
    game.bring_about = bring_about
    game.go_up()
    try:
        row = game.play(1, "load")
    finally:
        for command in commands:
            command.kill()
            command.wait()
    assert row.is_right, row

    # A clone whose disk lacks updates fails, and its disk is then rebuilt.
    cloned: set[tuple[int, int]] = set()
    for _ in range(6):
        until(lambda: has_clean_disks(cell), "the clean disks")
        before = cell.newest_events()
        until(lambda: recover(cell), "the end of the recovery that repeats the interrupted one")
        checkpoint = cell.checkpoint()
        assert (checkpoint.is_equal, len(checkpoint.digests)) == (True, 4)
        cloned |= {(one["server"], one["data"]["directory"]) for one in cell.events_since(before, ["domain_cloned"])}
        if len(cloned) == 4:
            break
    print(*cell.events("clean_disk_discarded", "rebuild_failed"), sep="\n")
    assert len(cloned) == 4
    game._require_right(0)
    assert not {token.stored for token in game.users.void or ()} & set(game._stored(0))
    assert not [one for one in cell.events("role_changed") if one["data"]["reason"].startswith("convicted")]
