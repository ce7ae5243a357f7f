"""Wrapped services with `pbft` and `rebft`, in containers and behind the proxy. Their determinism is best-effort."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from benchmarks.sites.client import Client, Send, send_to
from benchmarks.sites.flows import DokuWiki, run_flow
from images.catalog import Catalog
from replica_manager.admin.operations import take_checkpoint
from replica_manager.byzantine.recovery import OUTVOTED
from replica_manager.lab.cell import LocalCell, kill_and_wait
from replica_manager.services.site import open_site
from tests.vm.probe_cell import PROBE_SITE, ProbeCell, Writers, repeating
from tests.vm.site_cell import site_cell
from tests.waiting import until

pytestmark = [pytest.mark.vm, pytest.mark.slow, pytest.mark.timeout(1800)]

TIMEOUT_S = 600.0


def sender(cell: LocalCell) -> Send:
    return send_to((cell.client_addresses[0].host, cell.client_addresses[0].port))


def require_equal_states(cell: LocalCell) -> None:
    digests = take_checkpoint(cell.config, TIMEOUT_S).digests
    assert (len(digests), len(set(digests.values()))) == (4, 1)
    assert cell.events("internal_error", "link_shut_out", "domain_misbehaved", "replacement_failed") == []


def test_dokuwiki_serves_a_user_with_rebft(directory: Path, catalog: Catalog) -> None:
    site = open_site("dokuwiki", catalog)
    with site_cell(directory, catalog, site, "rebft") as cell:
        run_flow("dokuwiki", sender(cell), site.secret("admin_password"), upload_bytes=100_000)
        require_equal_states(cell)
        assert cell.events("request_disputed", "domain_gone", "replacement_began") == []


def replace_domain(cell: LocalCell, server: int) -> None:
    cell.call(server, "recover")
    until(lambda: cell.events("domain_replaced"), "the domain is replaced", TIMEOUT_S)


def crash_and_restart(cell: LocalCell) -> None:
    kill_and_wait(cell.processes())
    cell.up()


@pytest.mark.long
@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_dokuwiki_keeps_its_pages_through_a_recovery_and_a_crash(directory: Path, catalog: Catalog, mode: str) -> None:
    site = open_site("dokuwiki", catalog)
    password = site.secret("admin_password")
    with site_cell(directory, catalog, site, mode) as cell:
        with ThreadPoolExecutor() as pool:
            visits = [pool.submit(run_flow, "dokuwiki", sender(cell), password, seed=seed) for seed in "12"]
            replace_domain(cell, 1)
        articles = [visit.result() for visit in visits]
        require_equal_states(cell)
        assert cell.events("request_disputed", "domain_gone") == []
        crash_and_restart(cell)
        reader = DokuWiki(Client(sender(cell)))
        reader.log_in(password)
        for article in articles:
            reader.read(article)
        require_equal_states(cell)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_nondeterministic_pages_harm_no_other_client(directory: Path, catalog: Catalog, mode: str) -> None:
    with site_cell(directory, catalog, open_site(PROBE_SITE, catalog), mode) as cell:
        site = ProbeCell(cell.file)
        site.port = cell.client_addresses[0].port
        writers = Writers(site)
        with repeating(*writers.actions):
            for page, text in [("/noise", "executed; the replicas disagree"), ("/write-noise", "not executed")] * 3:
                status, body = site.fetch(page)
                assert (status, text in body) == (502, True), body
            for number in range(10):
                flipped = site.fetch(f"/flip?token={number}", "POST")
                assert flipped in ((200, f"{number}-0"), (200, f"{number}-1"))
                assert site.fetch("/register") == flipped
        assert writers.errors == []
        assert cell.events("domain_gone") == []
        # A flip outvotes correct domains, and the wall clock decides whether a server's turn has come (rule X9).
        assert {event["data"]["reason"] for event in cell.events("replacement_began")} <= {OUTVOTED}
        crash_and_restart(cell)
        assert site.fetch("/register") == flipped
        writers.require_exactly_what_was_acknowledged()
        require_equal_states(cell)
