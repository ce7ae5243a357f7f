"""Simulates PostgreSQL sessions: `python -m tests.simulation.sql --seeds 10000`.

An interrupted campaign continues with the same command. `--seed N` replays one seed, and `--trace` prints every
statement, answer and request of it.
"""

import sys

from tests.simulation.command_line import main
from tests.simulation.sql.canaries import REMOVALS
from tests.simulation.sql.run import EVENTS, draw_options, run_seed

if __name__ == "__main__":
    sys.exit(
        main(
            "sql",
            __doc__,
            seeds=10000,
            draw_options=draw_options,
            run_seed=run_seed,
            events=EVENTS,
            removals={name: removal for name, (removal, *_) in REMOVALS.items()},
        )
    )
