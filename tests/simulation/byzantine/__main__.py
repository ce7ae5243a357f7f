"""Simulates Byzantine cells: `python -m tests.simulation.byzantine --seeds 10000`.

An interrupted campaign continues with the same command. `--seed N` replays one seed, and `--trace` prints every
message and event of it.
"""

import sys

from tests.simulation.byzantine.canaries import REMOVALS
from tests.simulation.byzantine.options import draw_options
from tests.simulation.byzantine.run import run_campaign_seed
from tests.simulation.byzantine.situations import SITUATIONS, campaign_steering
from tests.simulation.command_line import main

if __name__ == "__main__":
    sys.exit(
        main(
            "byzantine",
            __doc__,
            seeds=10_000,
            draw_options=lambda seed: draw_options(seed, **campaign_steering(seed)),
            run_seed=run_campaign_seed,
            events=SITUATIONS,
            removals=REMOVALS,
        )
    )
