"""Measures what an idle worker of BullMQ costs in a cell of containers: `python -m tests.vm.daemon_cost`, as root.

The server is replaceable. The baseline is the same cell with its gateway paused, so that nothing orders a run.
"""

import http.client
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median, quantiles
from tempfile import TemporaryDirectory

from images.catalog import Catalog
from images.overlay import PROJECT_ROOT
from tests.vm.job_cell import Client, running
from tests.vm.probe_cell import ProbeCell

ROUNDS, LOAD_S, IDLE_S, CLIENTS = 11, 3, 30, 4


def start_delay_s(client: Client, job: str) -> float:
    queued_s = float(client.ask(f"/?{job}=0", "POST"))
    client.wait_for({job})
    return dict(client.done())[job] - queued_s


def idle_share(cell: ProbeCell) -> float:
    """Return the share of a processor that the first active replica uses."""

    def used_s() -> float:
        return next(row["cpu_seconds"] for row in cell.ask(0)["domains"] if row["role"] == "active")

    before_s = used_s()
    time.sleep(IDLE_S)
    return (used_s() - before_s) / IDLE_S


def throughput(cell: ProbeCell) -> float:
    """Return the ordered requests per second."""
    end_s, server = time.monotonic() + LOAD_S, cell.client_addresses[0]

    def load(_: int) -> int:
        count, link = 0, http.client.HTTPConnection(server.host, server.port)
        link.auto_open = False  # The address exists only in the clients' network.
        cell.among_clients(link.connect)
        while time.monotonic() < end_s:
            link.request("POST", "/")
            reply = link.getresponse()
            body = reply.read()
            assert reply.status == 200, body
            count += 1
        return count

    with ThreadPoolExecutor(CLIENTS) as pool:
        return sum(pool.map(load, range(CLIENTS))) / LOAD_S


def main() -> None:
    catalog = Catalog(PROJECT_ROOT / "var" / "images")
    with TemporaryDirectory(dir=PROJECT_ROOT / "var") as work:
        Path(work).chmod(0o755)
        with running("bullmq", Path(work), catalog, "lxc", "spare", is_kept=False) as cell:
            (gateway,) = (one.identity.pid for one in cell.records() if one.kind == "proxy")

            def without_runs(measure):
                os.kill(gateway, signal.SIGSTOP)
                try:
                    return measure(cell)
                finally:
                    os.kill(gateway, signal.SIGCONT)

            client = Client(cell)
            delays_s = [start_delay_s(client, f"job-{number}") for number in range(ROUNDS + 1)][1:]
            print(f"a job is done after {median(delays_s):.2f} s, at most after {max(delays_s):.2f} s")
            print(f"an idle replica uses {idle_share(cell):.1%}, and {without_runs(idle_share):.1%} without runs")
            ratios = [throughput(cell) / without_runs(throughput) for _ in range(ROUNDS)]
            print("throughput with runs / without, quartiles:", *(f"{one:.2f}" for one in quantiles(ratios)))


if __name__ == "__main__":
    main()
