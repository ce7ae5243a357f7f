"""One client makes a service misbehave again and again.  The others see no error, and no domain is replaced."""

import itertools
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from images.catalog import Catalog
from replica_manager.services.site import Site, open_site
from tests.tiers import release
from tests.vm.probe_cell import ProbeCell, repeating
from tests.vm.site_cell import require_undisturbed, site_cell
from tests.vm.vm_cell import run_spare

pytestmark = [pytest.mark.vm, pytest.mark.long]

STATUSES = {"detached": 200, "thread": 200, "daemon": 504, "timer": 504, "deadlock": 504, "fill-store": 507}


@pytest.fixture(scope="module")
def site(catalog: Catalog) -> Site:
    return open_site(Path(__file__).with_name("unruly_site"), catalog)


@pytest.fixture(params=["spare"])
def cell(request: pytest.FixtureRequest, directory: Path, catalog: Catalog, site: Site) -> Iterator[ProbeCell]:
    with site_cell(directory, catalog, site, request.param) as cell:
        yield cell


@pytest.mark.alone  # Both replicas must fill their stores within the request timeout.
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("rounds", [5, release(200)])
def test_the_other_clients_notice_nothing(cell: ProbeCell, rounds: int) -> None:
    numbers = itertools.count()

    def work() -> None:
        name = f"own-{next(numbers) % 500}"
        assert cell.fetch(f"/write?{name}", "POST")[0] == 200
        status, listing = cell.fetch("/")
        assert (status, name in listing.split()) == (200, True)

    with repeating(work, pause_s=0.2):
        for page, status in STATUSES.items():
            for _ in range(rounds):
                assert cell.fetch(f"/{page}?by-{page}", "POST")[0] == status, page
    assert {name for name in cell.fetch("/")[1].split() if name.startswith("by-")} == {"by-detached", "by-thread"}
    assert cell.events("stray_change") == []
    require_undisturbed(cell)


@pytest.mark.parametrize("cell", ["spare", release("pbft")], indirect=True)
def test_a_failed_warm_up_halts_a_roll_out(cell: ProbeCell, catalog: Catalog, site: Site) -> None:
    changes = {"name": "unruly-broken", "warm_up": ["/broken"]}
    broken = replace(site, description=msgspec.structs.replace(site.description, **changes)).build(catalog)
    done = run_spare(cell, "image", "roll", "--image", broken.image_id, codes=(1,))
    output = " ".join((done.stdout + done.stderr).split())
    assert "the warm-up request for /broken returned status 500" in output
    assert "this page is broken" in output, "the service's own last lines"
    cell.spare("checkpoint")
