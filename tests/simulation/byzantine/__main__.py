"""Simulates Byzantine cells: `python -m tests.simulation.byzantine --seeds 10000`.

An interrupted campaign continues with the same command. `--seed N` replays one seed, and `--trace` prints every
message and event of it.
"""

import argparse
import sys
from pathlib import Path

import pytest

from tests.simulation import campaign
from tests.simulation.__main__ import run_campaign
from tests.simulation.byzantine.canaries import REMOVALS
from tests.simulation.byzantine.options import draw_options
from tests.simulation.byzantine.run import run_seed
from tests.simulation.byzantine.situations import SITUATIONS


def main() -> int:
    """Return 1 if a seed has failed or a situation was too rare, and 130 if interrupted."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=10_000, help="how many to run (default 10000)")
    parser.add_argument("--first", type=int, default=0, help="the first seed (default 0)")
    parser.add_argument("--progress", type=Path, default=campaign.ROOT / "var" / "simulation-byzantine.json")
    parser.add_argument("--seed", type=int, help="replay this seed alone")
    parser.add_argument("--trace", action="store_true", help="with --seed: print every message and event")
    parser.add_argument("--without", choices=sorted(REMOVALS), help="with --seed: remove this rule")
    arguments = parser.parse_args()
    if arguments.seed is None:
        if arguments.trace or arguments.without:
            parser.error("--trace and --without need --seed")
        return run_campaign(arguments.progress, arguments.first, arguments.seeds, run_seed, SITUATIONS)
    print(f"seed {arguments.seed}: {draw_options(arguments.seed)}", flush=True)
    with pytest.MonkeyPatch.context() as patch:
        if arguments.without:
            REMOVALS[arguments.without](patch)
        print(run_seed(arguments.seed, print if arguments.trace else None))
    return 0


if __name__ == "__main__":
    sys.exit(main())
