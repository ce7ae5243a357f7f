"""The command line of the simulators that can trace a seed, and replay it without a protocol rule."""

import argparse
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.agreement.pbft.removed_rules import Removal
from tests.simulation import campaign
from tests.simulation.__main__ import run_campaign


def main(
    name: str,
    description: str,
    *,
    seeds: int,
    draw_options: Callable[[int], object],
    run_seed: Callable[..., Any],
    events: Sequence[str],
    removals: Mapping[str, Removal],
) -> int:
    """Return 1 if a seed has failed or one of `events` was too rare, and 130 if interrupted.

    `run_seed` takes a seed, and optionally a function that receives the lines of its trace.
    """
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--seeds", type=int, default=seeds, help=f"how many to run (default {seeds})")
    parser.add_argument("--first", type=int, help="the first seed (default: a new one for each change of the code)")
    parser.add_argument("--progress", type=Path, default=campaign.ROOT / "var" / f"simulation-{name}.json")
    parser.add_argument("--seed", type=int, help="replay this seed alone")
    parser.add_argument("--trace", action="store_true", help="with --seed: print what happens")
    parser.add_argument("--without", choices=sorted(removals), help="with --seed: remove this rule")
    arguments = parser.parse_args()
    if arguments.seed is None:
        if arguments.trace or arguments.without:
            parser.error("--trace and --without need --seed")
        return run_campaign(arguments.progress, arguments.first, arguments.seeds, run_seed, events)
    print(f"seed {arguments.seed}: {draw_options(arguments.seed)}", flush=True)
    with pytest.MonkeyPatch.context() as patch:
        if arguments.without:
            removals[arguments.without](patch)
        print(run_seed(arguments.seed, print if arguments.trace else None))
    return 0
