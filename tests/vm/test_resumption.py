"""A server that was killed resumes with its own disks, under every driver (docs/internals/rules.md, L15)."""

from collections.abc import Callable
from pathlib import Path

import pytest

from benchmarks.sites.client import Client, send_to
from benchmarks.sites.flows import Article, visit
from images.catalog import Catalog, Image
from replica_manager.lab.cell import kill_and_wait
from replica_manager.lab.cleanup import find_domains
from replica_manager.services.site import open_site
from tests.vm.framed_users import framed_users
from tests.vm.ledger import Ledger
from tests.vm.site_cell import address_of, site_cell
from tests.vm.vm_cell import OperatedCell, VmCell, running
from tests.waiting import BOOT_TIMEOUT_S, until

pytestmark = [pytest.mark.vm, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(3600)]


def miss_and_resume(cell: OperatedCell, write: Callable[[], None]) -> None:
    write()
    kill_and_wait([cell.manager_process(1), *find_domains(cell.paths, 1).values()])  # child processes are not listed
    write()
    until(lambda: not cell.is_live(1, observer=0), "the cell goes on without server 1")
    cell.spare("server", "join", "1")
    until(lambda: cell.is_whole() and not cell.status(0)["repair"], "redundancy is restored", BOOT_TIMEOUT_S)
    own = [one for one in cell.events("domain_resumed", "filling_began") if one["server"] == 1]
    assert [one["kind"] for one in own] == ["domain_resumed"] * 2
    assert all(one["data"]["updates"] for one in own)
    write()


@pytest.mark.parametrize("driver", ["libvirt", "lxc", "subprocess"])
def test_a_strict_cell(directory: Path, catalog: Catalog, key_value_image: Image, driver: str) -> None:
    sections = f'[service]\nimage = "{key_value_image.image_id}"\nlisten = "framed"\n'
    with running(VmCell(directory, "t-resumed", catalog.directory, sections, driver=driver)) as cell:
        ledger = Ledger(cell)
        with framed_users(cell) as users:
            miss_and_resume(cell, lambda: ledger.write(users, 60))
        ledger.require()


def test_a_best_effort_cell_with_a_database_and_files(directory: Path, catalog: Catalog) -> None:
    site, articles = open_site("wordpress", catalog), map(Article.of, ("before", "missed", "after"))
    with site_cell(directory, catalog, site) as started:
        cell = OperatedCell(started.file)

        def write() -> None:
            client = Client(send_to(cell.client_addresses[0]), f"http://{address_of(cell)}")
            visit("wordpress", client, site.secret("admin_password"), next(articles))

        miss_and_resume(cell, write)
        digests = cell.ask_spare("checkpoint")["digests"]
        assert (len(digests), len(set(digests.values()))) == (4, 1)
