"""When a background domain gets a full CPU weight."""

import pytest

from replica_manager.core.execution.starvation import Starvation
from replica_manager.protocol.identifiers import DomainId

DOMAIN = DomainId("s0.g2")


@pytest.mark.parametrize(
    ("slowdown", "after_s", "used_s", "starved"),
    [(5.0, 10, 0.2, [DOMAIN]), (5.0, 9, 0.2, []), (5.0, 10, 0.6, []), (2.0, 10, 0.2, [])],
)
def test_a_domain_starves_with_little_cpu_time_on_an_overloaded_host(slowdown, after_s, used_s, starved):
    watch = Starvation()
    assert watch.starved({DOMAIN: 40.0}, slowdown, 100.0) == []
    assert watch.starved({DOMAIN: 40.0 + used_s}, slowdown, 100.0 + after_s) == starved


def test_the_window_begins_again_after_a_suspension():
    watch = Starvation()
    watch.starved({DOMAIN: 40.0}, 5.0, 100.0)
    watch.starved({}, 5.0, 101.0)
    assert watch.starved({DOMAIN: 40.0}, 5.0, 200.0) == []
