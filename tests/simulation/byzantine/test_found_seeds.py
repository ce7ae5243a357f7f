"""Seeds that have failed in a campaign."""

import pytest

from tests.simulation.byzantine.run import run_seed

FOUND = {
    "the log is cut between what a domain has confirmed and what it was sent": 787,
    "a server skips the slot in which the operator asks for a snapshot": 2579,
    "a domain is replaced in the output that boots it again": 2739,
    "a passive server's buffer fills before its refresh is due": 3599,
    "the only server abstains": 600074,
    "the cell stops before a lower f takes effect": 600406,
    "a sync is lost with the domain": 600757,
    "a snapshot expires before the last request is answered": 600939,
    "a server loses power between storing a skip and reporting it": 617221,
    "a domain restarts so late that its server retries a lethal operation at once": 620127,
    "servers take turns in retrying a lethal operation": 622072,
}


@pytest.mark.long
@pytest.mark.parametrize("case", FOUND)
def test_a_seed_that_has_failed_passes(case: str) -> None:
    """Replacements of outvoted domains, planned stops and reads would change the schedule that leads to the case."""
    run_seed(FOUND[case], has_short_turns=False, has_planned_stops=False, read_think_ms=0)
