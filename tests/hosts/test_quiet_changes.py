"""A cell of release 0.2.0 is upgraded and reconfigured under load, and only a real crash is loud.

`pytest -s` prints the slowest reply during the changed setting, and with a killed leader.
"""

import json
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.hosts.test_life_on_hosts import Cell, Load, desk  # noqa: F401
from tests.hosts.testbed import Bed, Guest, wait_for

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(3600)]

RELEASE_0_2_0 = "80131387"


@pytest.fixture
def released_package(tmp_path: Path) -> Path:
    """The package of release 0.2.0, built from the history of this repository."""
    tree = tmp_path / "released"
    subprocess.run(
        ["git", "clone", "--quiet", "--no-checkout", "--shared", Path(__file__).parents[2], tree], check=True
    )
    subprocess.run(["git", "-C", tree, "checkout", "--quiet", RELEASE_0_2_0], check=True)
    command = [sys.executable, tree / "packaging" / "build_deb.py", "--version", "0.2.0", "--output", tmp_path]
    return Path(subprocess.run(command, cwd=tree, stdout=subprocess.PIPE, text=True, check=True).stdout.strip())


def slowest_during(load: Load, work: Callable[[], object]) -> float:
    count = len(load.requests())
    work()
    load.require_progress()
    return max(duration_s for _, _, duration_s in load.requests()[count:])


def noise(cell: Cell, since_s: float) -> list[str]:
    """Return the events above `info`, which include all alarms. The load of this machine is not the cell's doing."""
    events = json.loads(cell.desk.run(f"cd {cell.name}; spare events --all --severity warning -n 1000 -o json"))
    recent = [one for one in events["events"] if one["at_us"] >= since_s * 1e6]
    return [one["text"] for one in recent if one["kind"] != "host_overloaded"]


def test_planned_work_on_hosts_is_quiet(
    bed: Bed,
    desk: Guest,  # noqa: F811
    package: Path,
    released_package: Path,
    tmp_path: Path,
) -> None:
    cell, load = Cell(desk, "shop", bed.start("alpha", "beta", "gamma")), Load(desk, tmp_path / "load")
    cell.spare(f"deploy --package {bed.share(released_package)}")
    cell.start_proxy()
    deploy = f"deploy --package {bed.share(package)}"
    with load.running():
        upgrade_s = slowest_during(load, lambda: cell.spare(deploy))
        assert cell.ask("status")["version"] == 5

        began_s, before = time.time(), cell.processes()
        desk.run("printf '[updates]\\nrefresh_updates_max = 50\\n' >> shop/spare.toml")
        assert "reloaded server 0" in cell.spare(deploy)
        cell.servers[0].run("systemctl reload spare-server@0")
        cell.witness.run("systemctl reload spare-witness@0")
        assert cell.processes() == before

        desk.run("printf '[timeouts]\\nlag_ms = 20000\\n' >> shop/spare.toml")
        planned_s = slowest_during(load, lambda: cell.spare(deploy))
        assert (set(cell.processes()) & set(before), noise(cell, began_s)) == (set(), [])

        def crash() -> None:
            leader = next(row["server"] for row in cell.ask("status")["servers"] if row["is_leader"])
            cell.servers[leader].run(f"systemctl kill --signal=KILL spare-server@{leader}")
            wait_for("the alarms of a crash", lambda: noise(cell, began_s))
            cell.wait_for_status(0)

        crashed_s = slowest_during(load, crash)
        print(f"slowest reply: upgrade {upgrade_s:.2f} s, changed setting {planned_s:.2f} s, crash {crashed_s:.2f} s")

        cell.witness.destroy()
        (cell.witness,) = bed.start("delta")
        cell.spare(f"witness replace 0 --host {cell.witness.address} --package {bed.share(package)} --yes")
        assert [text for text in noise(cell, began_s) if "without a complete log" in text] == []
    assert set(cell.tokens()) == {token for token, _, _ in load.requests()}
