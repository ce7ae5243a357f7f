"""Runs one simulated seed, and shortens it if it fails."""

import contextlib
import random
from collections import Counter
from collections.abc import Sequence

from tests.restores.episodes import drawn_episodes
from tests.restores.rules import Checker
from tests.restores.simulated.staged import staged_world
from tests.restores.simulated.world import SimulatedWorld
from tests.restores.steps import Step, drawn_steps

STAGED_EVERY, EPISODE_COUNT = 20, 4


def is_staged(seed: int) -> bool:
    """Return whether a seed runs the real commands on a single cell. That takes longer than the model of a pair."""
    return seed % STAGED_EVERY == STAGED_EVERY - 1


def simulate(seed: int, mode: str = "", steps: Sequence[str] = (), *, shortens: bool = True) -> Counter[str]:
    """The seed chooses the back end. It also chooses the mode and the steps unless they are given."""
    draw = random.Random(seed)
    drawn, on_hosts, count = draw.choice(("spare", "pbft")), draw.random() < 0.25, draw.choice((10, 20, 40))
    mode = mode or drawn
    if steps:
        on_hosts = any("deploy" in step for step in steps) and not any(": cell " in step for step in steps)

    def attempt(given: list[Step] | None) -> tuple[Checker, str, list[str]]:
        with contextlib.ExitStack() as stack:
            log, chance = [], random.Random(seed)
            if is_staged(seed):
                checker = Checker(stack.enter_context(staged_world(chance, mode)), log.append)
                plan = drawn_episodes(draw, checker.cells, EPISODE_COUNT, has_domains=False)
            else:
                checker = Checker(SimulatedWorld(chance, is_byzantine=mode != "spare", on_hosts=on_hosts), log.append)
                options = {"can_wait": mode != "spare", "on_hosts": on_hosts, "has_files": False}
                plan = drawn_steps(draw, checker.cells, count, **options)
            try:
                for step in plan if given is None else given:
                    checker.take(step)
            except AssertionError as error:
                return checker, str(error) or repr(error), log
        return checker, "", log

    checker, failure, log = attempt(list(map(Step.parse, steps)) or None)
    if not failure:
        return checker.counts
    for width in (8, 3, 1, 2, 1) if shortens else ():
        for index in reversed(range(len(checker.taken))):
            shorter = attempt(checker.taken[:index] + checker.taken[index + width :])
            if shorter[1][:12] == failure[:12]:
                checker, failure, log = shorter
    again = f"--seeds 1 --first {seed} --mode {mode} --steps '{'; '.join(map(str, checker.taken))}'"
    raise AssertionError("\n".join((failure, again, *log)))
