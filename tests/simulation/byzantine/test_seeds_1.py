"""Seeds 100 to 199 of the Byzantine simulation."""

import pytest

from tests.simulation.byzantine.seeds import check_seeds


@pytest.mark.slow
def test_random_byzantine_runs_keep_every_rule() -> None:
    check_seeds(range(100, 200))
