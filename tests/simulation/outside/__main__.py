"""Simulates mail and outside calls: `python -m tests.simulation.outside --seeds 5000`.

An interrupted campaign continues with the same command. `--seed N` replays one seed, and `--trace` prints every stable
request, fault and call of it.
"""

import sys

from tests.simulation.command_line import main
from tests.simulation.outside.canaries import REMOVALS
from tests.simulation.outside.run import EVENTS, draw_options, run_seed

if __name__ == "__main__":
    sys.exit(
        main(
            "outside",
            __doc__,
            seeds=5000,
            draw_options=draw_options,
            run_seed=run_seed,
            events=EVENTS,
            removals={name: removal for name, (removal, _) in REMOVALS.items()},
        )
    )
