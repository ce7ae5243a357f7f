"""The invariants hold under random faults, and each removed rule breaks one."""

import re

import pytest

from tests.simulation.outside.canaries import REMOVALS
from tests.simulation.outside.run import EVENTS, RATES, Options, run_seed
from tests.simulation.outside.shop import Violation
from tests.tiers import release

QUICK_REMOVALS = ("G3-no-hold", "G8-prefix-not-applied", "G9-no-signature")


@pytest.mark.slow
@pytest.mark.parametrize("count", [200, release(5000)])
def test_the_invariants_hold_and_every_event_occurs(count: int) -> None:
    assert set(EVENTS) - {event for seed in range(count) for event in run_seed(seed)["events"]} == set()


def test_a_seed_repeats_exactly() -> None:
    first: list[str] = []
    second: list[str] = []
    assert run_seed(7, first.append) == run_seed(7, second.append)
    assert first == second != []


@pytest.mark.long
def test_500_orders_under_faults() -> None:
    """Long outages of the gateways are left out, so that most of the orders get as far as their payment."""
    rates = {fault: rate / 30 for fault, rate in RATES.items() if "pause" not in fault and fault != "all gateways die"}
    result = run_seed(1, options=Options(500, 300, 900_000, 2, rates, has_cold_replica=False))
    assert {"rewind", "forged message", "killed gateway", "power cut", "effect abandoned"} <= set(result["events"])
    assert result["paid"] > 300


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in QUICK_REMOVALS else pytest.mark.long) for name in REMOVALS]
)
def test_the_checker_notices_a_removed_rule(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    remove, expected = REMOVALS[name]
    remove(monkeypatch)
    for seed in range(1000):
        try:
            run_seed(seed)
        except Violation as violation:
            if re.search(expected, str(violation)):
                return
        except AssertionError:
            pass  # The ledger's own checks do not count.
    pytest.fail(f"no seed has shown: {expected}")


def test_a_poll_that_expires_a_request_and_a_call_of_a_daemon_keeps_the_changes_of_the_request() -> None:
    run_seed(936)
