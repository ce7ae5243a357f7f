"""Simulates mail and outside calls: `python -m tests.simulation.outside --seeds 5000`.

An interrupted campaign continues with the same command. `--seed N` replays one seed, and `--trace` prints every stable
request, fault and call of it.
"""

import argparse
import sys
from pathlib import Path

import pytest

from tests.simulation import campaign
from tests.simulation.__main__ import run_campaign
from tests.simulation.outside.canaries import REMOVALS
from tests.simulation.outside.run import EVENTS, draw_options, run_seed


def main() -> int:
    """Return 1 if a seed has failed or an event was too rare, and 130 if interrupted."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=5000, help="how many to run (default 5000)")
    parser.add_argument("--first", type=int, default=0, help="the first seed (default 0)")
    parser.add_argument("--progress", type=Path, default=campaign.ROOT / "var" / "simulation-outside.json")
    parser.add_argument("--seed", type=int, help="replay this seed alone")
    parser.add_argument("--trace", action="store_true", help="with --seed: print what happens")
    parser.add_argument("--without", choices=sorted(REMOVALS), help="with --seed: remove this rule")
    arguments = parser.parse_args()
    if arguments.seed is None:
        if arguments.trace or arguments.without:
            parser.error("--trace and --without need --seed")
        return run_campaign(arguments.progress, arguments.first, arguments.seeds, run_seed, EVENTS)
    print(f"seed {arguments.seed}: {draw_options(arguments.seed)}", flush=True)
    with pytest.MonkeyPatch.context() as patch:
        if arguments.without:
            REMOVALS[arguments.without][0](patch)
        print(run_seed(arguments.seed, print if arguments.trace else None))
    return 0


if __name__ == "__main__":
    sys.exit(main())
