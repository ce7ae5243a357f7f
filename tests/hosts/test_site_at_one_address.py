"""A wrapped site on three hosts, behind its floating address. The other deployments are long tests."""

from pathlib import Path

import pytest

from tests.hosts.front import DOMAIN, self_signed_front
from tests.hosts.guestbook import Guestbook
from tests.hosts.testbed import Bed, paced
from tests.waiting import until

pytestmark = [pytest.mark.netns, pytest.mark.timeout(1800)]


def test_a_wrapped_site_survives_the_loss_of_the_host_that_holds_its_address(bed: Bed, tmp_path: Path) -> None:
    front = self_signed_front(Guestbook(bed, tmp_path))
    assert f"the site is at https://{DOMAIN}/" in front.site.run("deploy")
    until(paced(lambda: front.fetch("/")), "the site")
    assert front.fetch("/t1", "--data", "") == "added"
    (holder,) = front.holders()
    front.cut_power(holder, "/")
    assert front.fetch("/t2", "--data", "") == "added"
    assert front.fetch("/").split() == ["first", "t1", "t2"]
    assert front.holders() == [host for host in front.site.hosts[:2] if host != holder]
