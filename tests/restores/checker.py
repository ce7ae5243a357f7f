"""Runs one seed on real cells."""

import contextlib
import random
import tempfile
from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from replica_manager.system.processes import wait_for
from tests.restores.episodes import drawn_episodes
from tests.restores.real import RealWorld
from tests.restores.repository import STEPS, RepositoryRun
from tests.restores.rules import Checker
from tests.restores.site import Site
from tests.restores.steps import Step, drawn_steps
from tests.restores.vault import Vault

MODES = ("spare", "pbft", "rebft")
STEP_COUNT, EPISODE_COUNT = 12, 5
REBUILD_S = 15.0


def _lacks_no_clean_disk(site: Site) -> bool:
    return all(row["age_s"] is not None for one in site.servers for row in site.ask(one).get("clean_disks", ()))


def _use_clones(world: RealWorld, checker: Checker, cell: str) -> None:
    """Let clones answer a write. Two recoveries make a clone active, and copy both clean disks."""
    site = world.sites.get(cell)
    if site is None or not world.members(cell) or not site.is_whole():
        return
    before = site.newest_events()
    for _ in range(2):
        wait_for(partial(_lacks_no_clean_disk, site), REBUILD_S, 0.2)
        checker.take(Step(cell, "recover --timeout 30"))
    checker.take(Step(cell, "write"))
    checker.counts["clones"] += len(site.events_since(before, ["domain_cloned"]))


def check(seed: int, mode: str = "", steps: Sequence[str] = (), *, has_clean_disks: bool = False) -> Counter[str]:
    """The seed chooses the mode and the steps unless they are given. Those of the repository come first."""
    draw = random.Random(seed)
    drawn = draw.choice(("spare", *MODES)), draw.choices(STEPS, k=draw.choice((0, 0, 0, STEP_COUNT)))
    mode, determinism = mode or drawn[0], draw.choice(("strict", "best-effort"))
    is_single = not drawn[1] and draw.random() < 0.6
    print(f"seed {seed}: {mode}, {determinism}", flush=True)
    with (
        tempfile.TemporaryDirectory(prefix="spare-") as directory,
        Vault() as vault,
        contextlib.closing(RealWorld(Path(directory), vault, mode, determinism)) as world,
    ):
        for site in world.sites.values() if has_clean_disks and mode == "spare" else ():
            site.use_clean_disks()
        checker, site = Checker(world, partial(print, flush=True)), world.sites["a"]
        if first := [one for one in steps or drawn[1] if one in STEPS]:
            site.up()
            RepositoryRun(site, vault, draw, (mode, determinism)).take(first)
            checker.begin_with(site.history.state())
        given = [Step.parse(one) for one in steps if one not in STEPS]
        plan = drawn_steps(draw, checker.cells, STEP_COUNT, can_wait=mode != "spare")
        for step in given if steps else drawn_episodes(draw, checker.cells, EPISODE_COUNT) if is_single else plan:
            checker.take(step)
            if has_clean_disks and mode == "spare" and step.text == "write":
                _use_clones(world, checker, step.cell)
        unknown = site.premises.unknown_files()
        assert not unknown, f"a purge would take {unknown} for the operator's files; see `member_files`"
    return checker.counts
