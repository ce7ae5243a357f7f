"""What a run with different software, and with swapped images, is blamed for."""

from typing import Any

import pytest

from benchmarks.heterogeneous import problems_of

SERVER_IMAGES = {"s0": "rubis-mariadb-1", "s1": "rubis-postgres-1"}
SWAPPED = {"s0.g3": "rubis-postgres-1", "s0.g4": "rubis-postgres-1", "s1.g3": "rubis-mariadb-1"}


def report(**changes: Any) -> dict[str, Any]:
    """Return the report of a good run, with changes."""
    return {
        "settings": {"swaps": True},
        "server_images": SERVER_IMAGES,
        "domain_images": {"s0.g1": "rubis-mariadb-1", "s1.g1": "rubis-postgres-1", **SWAPPED},
        "failed_interactions": 0,
        "modifying_requests": 12,
        "disagreements": {},
        "checkpoints": [{"point": 7, "is_equal": True, "digests": {"s0.g3": "a", "s1.g3": "a"}}],
        "swap": {"outcome": "complete", "halted": "", "left_out": {}, "seconds": 1.0, "domain_images": SWAPPED},
        **changes,
    }


def test_a_good_run_has_no_problem() -> None:
    """A run without a swap has no problem either."""
    assert problems_of(report()) == []
    assert problems_of(report(settings={"swaps": False}, swap={})) == []


@pytest.mark.parametrize(
    ("changes", "word"),
    [
        ({"swap": {}}, "not swapped"),
        ({"swap": {**report()["swap"], "outcome": "rolled back"}}, "rolled back"),
        ({"swap": {**report()["swap"], "domain_images": {"s0.g3": "rubis-mariadb-1"}}}, "s0.g3 runs rubis-mariadb-1"),
        ({"domain_images": {"s1.g2": "rubis-mariadb-1"}}, "s1.g2 booted the wrong image rubis-mariadb-1"),
        ({"failed_interactions": 1}, "1 interactions failed"),
        ({"disagreements": {"vote_diverged": 2}}, "vote_diverged"),
        ({"modifying_requests": 0}, "no request changed"),
        (
            {"checkpoints": [{"point": 7, "is_equal": False, "digests": {"s0.g3": "a", "s1.g3": "b"}}]},
            "differ at position 7",
        ),
        ({"checkpoints": [{"point": 7, "is_equal": True, "digests": {"s0.g3": "a"}}]}, "no domain of s1"),
    ],
)
def test_every_problem_is_named(changes: dict[str, Any], word: str) -> None:
    """One line for each."""
    (problem,) = problems_of(report(**changes))
    assert word in problem
