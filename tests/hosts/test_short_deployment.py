"""The package is built and deployed to three fresh hosts. The other tests of this directory are long."""

import pytest

from tests.hosts.test_deployment import Site, site

__all__ = ["site"]
pytestmark = [pytest.mark.netns, pytest.mark.slow, pytest.mark.timeout(1800)]


def test_a_deployed_cell_keeps_a_write_when_a_host_loses_power(site: Site) -> None:
    alpha, beta, _ = site.hosts
    site.run("deploy")
    assert site.fetch(alpha, "t1") == "added"
    alpha.cut_power()
    assert site.fetch(beta) == "t1"
