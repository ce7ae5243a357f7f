"""The test of a range of seeds. Each range has a file of its own, because test files run in parallel."""

from tests.simulation.byzantine.run import run_seed
from tests.simulation.byzantine.situations import RARE, SITUATIONS


def check_seeds(seeds: range) -> None:
    """Run the seeds, and require that together they reach every situation that is not rare."""
    reached = {situation for seed in seeds for situation in run_seed(seed)["events"]}
    assert set(SITUATIONS) - RARE.keys() - reached == set()
