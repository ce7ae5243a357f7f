"""The dashboard's history against real cells: what it counts, and when it forgets."""

import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from replica_manager.api.watcher import Watcher
from tests.operations.live_cell import COMMAND, REPOSITORY
from tests.replica_manager.proxy.web_cell import fetch, spare_proxy

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]


def test_the_history_outlasts_a_restart_but_not_a_purge(make_cell):
    cell = make_cell(rest="[drills]\nenabled = true")
    cell.ok("cell", "up")
    with Watcher(cell.config) as watcher:

        def wait_for_service():
            cell.wait("the dashboard sees the cell down", lambda: watcher.cell().guarantee.level != "ok")
            cell.ok("cell", "up")
            cell.wait("the dashboard sees the cell", lambda: watcher.cell().guarantee.level == "ok")

        with ThreadPoolExecutor() as pool:
            drill = pool.submit(cell.ok, "drill", "lie", "--yes")
            cell.wait("a dispute", lambda: bool(cell.put_and_get() and watcher.disputes))
            drill.result()
        cell.ok("cell", "down", "--yes")
        wait_for_service()
        assert watcher.disputes
        cell.ok("undeploy", "--purge", "--yes")
        wait_for_service()
        cell.wait("the new cell's events", lambda: bool(watcher.events))
        assert (watcher.disputes, [event for event in watcher.events if event.is_drill]) == ({}, [])
        assert watcher.samples[0].at_us == watcher.cell().history_since_us


def test_requests_that_the_proxy_gives_up_are_errors(make_cell):
    command = COMMAND.replace('["', f'["env", "PYTHONPATH={REPOSITORY}", "', 1)
    lines = 'listen = "http"\n' + command.format(python=sys.executable, service="tests.operations.counting_site")
    cell = make_cell(service_lines=lines, is_http=True)
    cell.ok("cell", "up")
    with spare_proxy(cell.file) as proxy, Watcher(cell.config) as watcher, ThreadPoolExecutor(5) as pool:
        cell.wait("a sample", lambda: watcher.samples[-1].errors_per_s is not None)
        assert list(pool.map(lambda _: fetch(proxy.address, "/process", "POST")[0], range(5))) == [504] * 5
        cell.wait("the deadline as a latency", lambda: any(one.latency_p99_ms == 30_000 for one in watcher.samples))
        cell.wait("the end of the errors", lambda: watcher.samples[-1].latency_p99_ms is None)
        assert sum(one.errors_per_s or 0 for one in watcher.samples) == pytest.approx(5, abs=0.1)
