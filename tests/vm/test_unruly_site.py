"""One client makes a service misbehave again and again.  The others see no error, and no domain is replaced."""

import itertools
import os
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from images.catalog import Catalog
from replica_manager.services.site import open_site
from tests.vm.probe_cell import ProbeCell, repeating
from tests.vm.site_cell import require_undisturbed, site_cell, spare
from tests.waiting import until

pytestmark = [pytest.mark.vm, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(7200)]

ROUNDS = int(os.environ.get("SPARE_UNRULY_ROUNDS", "200"))
STATUSES = {"detached": 200, "thread": 200, "daemon": 504, "timer": 200, "deadlock": 504, "fill-store": 507}


def test_the_other_clients_notice_nothing(directory: Path, catalog: Catalog) -> None:
    with site_cell(directory, catalog, open_site(Path(__file__).with_name("unruly_site"), catalog)) as cell:
        site, numbers = ProbeCell(cell.file), itertools.count()
        site.port = cell.client_addresses[0].port

        def work() -> None:
            name = f"own-{next(numbers) % 500}"
            assert site.fetch(f"/write?{name}", "POST")[0] == 200
            status, listing = site.fetch("/")
            assert (status, name in listing.split()) == (200, True)

        with repeating(work):
            for page, status in STATUSES.items():
                for _ in range(ROUNDS):
                    assert site.fetch(f"/{page}?by-{page}", "POST")[0] == status, page
                if page == "timer":
                    until(lambda: cell.events("stray_change"), "a timer has fired")
        assert {name for name in site.fetch("/")[1].split() if name.startswith("by-")} == {"by-detached", "by-thread"}
        strays = [event["data"]["reason"] for event in cell.events("stray_change") if event["server"] == 0]
        assert [(text.split()[0], text.rpartition(": ")[2]) for text in strays] == [("python3", "file by-timer")]
        require_undisturbed(cell)


@pytest.mark.parametrize("mode", ["spare", "pbft"])
def test_a_failed_warm_up_halts_a_roll_out(directory: Path, catalog: Catalog, mode: str) -> None:
    site = open_site(Path(__file__).with_name("unruly_site"), catalog)
    changes = {"name": "unruly-broken", "warm_up": ["/broken"]}
    broken = replace(site, description=msgspec.structs.replace(site.description, **changes)).build(catalog)
    with site_cell(directory, catalog, site, mode) as cell:
        output = " ".join(spare(cell, "image", "roll", "--image", broken.image_id, code=1).split())
        assert "the warm-up request for /broken returned status 500" in output
        assert "this page is broken" in output, "the service's own last lines"
        spare(cell, "checkpoint")
