"""The workers of four job libraries as daemons, from compose files and without a preset."""

from collections import Counter
from itertools import pairwise
from pathlib import Path

import pytest

from images.catalog import Catalog
from tests.containers.local_images import TOOLS
from tests.vm.disturbances import drill_lie, survive_disturbances
from tests.vm.job_cell import LIBRARIES, SOURCES, Client, running
from tests.vm.probe_cell import ProbeCell
from tests.waiting import BOOT_TIMEOUT_S, until

pytestmark = [pytest.mark.vm, pytest.mark.long, pytest.mark.needs(*TOOLS, "npm"), pytest.mark.timeout(3600)]

START_COUNTS = {"spare": 4, "rebft": 7}
"""Huey checks its schedule at each start. With `rebft`, a recovery may stop it for each of the four servers."""
KEPT_START_COUNT = 5
"""The first start, and those after the lie, the two halves of the recovery, and the cell's stop."""


def falsify(cell: ProbeCell) -> str:
    """Drills need the mode `spare`, so change a file of the application in one domain."""
    liar, source = "s1.g1", (SOURCES / "work.py").read_text()
    Path(f"/proc/{cell.domain_pid(liar)}/root/srv/container/app/work.py").write_text(f"{source}# forged\n")

    def is_outvoted() -> bool:
        assert Client(cell).ask("/source") == source
        return bool(cell.events("request_disputed"))

    until(is_outvoted, "the liar is outvoted")
    return liar


@pytest.mark.parametrize(
    ("name", "driver", "mode", "server"),
    [
        *((name, "lxc", "spare", "kept") for name in LIBRARIES),
        ("bullmq", "lxc", "spare", "replaceable"),
        ("huey", "lxc", "rebft", "replaceable"),
        pytest.param("huey", "libvirt", "spare", "kept", marks=pytest.mark.release),
    ],
)
def test_jobs_and_a_schedule_survive_a_lie_a_recovery_and_a_restart(
    directory: Path, catalog: Catalog, name: str, driver: str, mode: str, server: str
) -> None:
    is_kept = server == "kept"
    with running(name, directory / f"{name}-{driver}-{mode}-{server}", catalog, driver, mode, is_kept) as cell:
        client = Client(cell)
        if name == "django":
            client.ask("/?tick=0", "POST")
        survive_disturbances(cell, client.visit, drill_lie if mode == "spare" else falsify)
        client.wait_for(set(client.due))
        last = max(client.due.values())
        until(lambda: max(client.ticks(), default=0) > last, "the schedule goes on", BOOT_TIMEOUT_S)
        jobs, ticks = [one for one in client.done() if one[0] != "tick"], client.ticks()
        print(f"{len(jobs)} jobs; ticks after {[round(b - a, 1) for a, b in pairwise(ticks)]} s")
        assert len(client.due) >= 200
        assert Counter(job for job, _ in jobs) == Counter(client.due.keys())
        assert [job for job, at in jobs if at < client.due[job] - 1] == []
        crashes = {event["data"]["reason"] for event in cell.events("background_skipped")}
        # Beside a replaceable server, the lie may crash the daemon at each of its two changes of roles.
        assert len(crashes) <= (0 if is_kept else 2), crashes
        start_count = KEPT_START_COUNT if is_kept else START_COUNTS[mode]
        assert len(ticks) <= (ticks[-1] - ticks[0]) / LIBRARIES[name].tick_s + start_count
