"""Compares the CPU time of Gitea in a cell of containers with that of Gitea alone.

As root: `python -m tests.vm.gitea PROGRAM`. Debian has no Gitea, so PROGRAM names a build with SQLite.
"""

import json
import os
import subprocess
import sys
import tarfile
import time
import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import quantiles
from tempfile import TemporaryDirectory

from exec_wrapper.adapters.http import process_table
from exec_wrapper.adapters.http.exchange import accepts_connections
from images.catalog import Catalog
from images.overlay import PROJECT_ROOT
from replica_manager.deploy.machine.loopback_ports import free_port
from tests.vm.gitea_client import Client
from tests.vm.kept_applications import gitea
from tests.vm.probe_cell import ProbeCell
from tests.waiting import until

VISIT_REQUESTS, COST_ROUNDS, IDLE_S = 40, 7, 30


def new_client(port: int, work: Path, name: str) -> Client:
    (work / name).mkdir()
    return Client(port, work / name)


@contextmanager
def alone(image: Path, site: Path, work: Path) -> Iterator[tuple[int, Callable[[], float]]]:
    """Run the unchanged image with the same settings. Provides its port, and its CPU time with that of its children."""
    root, port = work / "alone", free_port()
    root.mkdir()
    with tarfile.open(image) as archive:
        for layer in json.load(archive.extractfile("manifest.json"))[0]["Layers"]:
            subprocess.run(["tar", "-x", "-C", root], input=archive.extractfile(layer).read(), check=True)
    variables = tomllib.loads((site / "service.toml").read_text())["environment"]
    variables |= {"GITEA__server__HTTP_PORT": str(port), "GITEA__server__HTTP_ADDR": "127.0.0.1"}
    variables |= {"PATH": "/usr/sbin:/usr/bin:/bin", "GITEA_WORK_DIR": "/data", "HOME": "/data"}
    variables["GITEA__webhook__PROXY_URL"], variables["GITEA__webhook__PROXY_HOSTS"] = "http://127.0.0.1:1", "**"
    script = 'mount --rbind /dev "$0/dev" && mount -t proc proc "$0/proc" && exec chroot --userspec=app "$0" "$@"'
    command = ["unshare", "--mount", "sh", "-c", script, root, "/entry", "gitea", "web"]

    def used_s() -> float:
        fields = Path(f"/proc/{server.pid}/stat").read_text().rpartition(") ")[2].split()
        return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")

    with (
        (work / "alone.log").open("w") as log,
        subprocess.Popen(command, env=variables, stdout=log, stderr=log) as server,
    ):
        try:
            until(lambda: accepts_connections(f"tcp:127.0.0.1:{port}"), "Gitea listens")
            yield port, used_s
        finally:
            process_table.kill_all([*process_table.descendants(server.pid), server.pid])


def compare_cost(cell: ProbeCell, client: Client, baseline: Client, baseline_s: Callable[[], float]) -> None:
    """Both clients have the same seed, and so make the same requests."""

    def domains_s() -> float:
        rows = (row for server in range(2) for row in cell.ask(server)["domains"] if row["server"] == server)
        return sum(row["cpu_seconds"] for row in rows)

    def cost_ms(one: Client, used_s: Callable[[], float], action: Callable[[Client], object]) -> float:
        before_s, count = used_s(), one.counts["requests"]
        action(one)
        return 1000 * (used_s() - before_s) / (one.counts["requests"] - count)

    for name, action in (
        ("mixed requests", lambda one: one.mix(VISIT_REQUESTS)),
        ("pages", lambda one: [one.view_page() for _ in range(VISIT_REQUESTS)]),
    ):
        costs = [
            (cost_ms(client, domains_s, action), cost_ms(baseline, baseline_s, action)) for _ in range(COST_ROUNDS)
        ]
        ratios = " ".join(f"{one:.2f}" for one in quantiles(wrapped / plain for wrapped, plain in costs))
        means = [sum(column) / COST_ROUNDS for column in zip(*costs, strict=True)]
        print(f"{name}: {means[0]:.0f} ms in the domains, {means[1]:.0f} ms alone; quartiles of the ratio {ratios}")
    before_s = domains_s()
    time.sleep(IDLE_S)
    print(f"an idle replica: {(domains_s() - before_s) / IDLE_S / 4:.1%} of a processor")


def main(program: str) -> None:
    with TemporaryDirectory(dir=PROJECT_ROOT / "var") as directory:
        work, catalog = Path(directory), Catalog(PROJECT_ROOT / "var" / "images")
        work.chmod(0o755)
        with (
            gitea(program, work, catalog, "lxc") as (cell, _),
            alone(work / "app.tar", work / "kept-gitea", work) as (port, used_s),
        ):
            client = new_client(int(cell.config.gateway.address.rpartition(":")[2]), work, "measured")
            compare_cost(cell, client, new_client(port, work, "baseline"), used_s)


if __name__ == "__main__":
    main(*sys.argv[1:])
