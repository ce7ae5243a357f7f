"""Live members move to new hosts, and a new cell gets its supplies before the former one stops."""

import json
import time
from pathlib import Path

import pytest

from images.programs import add_program
from tests.hosts.test_deployment import STATE, UNITS, Site
from tests.hosts.testbed import Bed, wait_for

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(3600)]

INCOMING = "/var/lib/spare/images/.incoming"


def test_nothing_stops_before_its_successor_is_prepared(bed: Bed, tmp_path: Path, package: Path) -> None:
    site = Site(bed, tmp_path, package)
    (alpha, beta, gamma), (delta,) = site.hosts, bed.start("delta")
    site.run("deploy")
    site.fetch(alpha, "t1")
    move, text = ("server", "replace", "1", "--host", delta.address, "--yes"), site.file.read_text()
    gamma.run(f"systemctl stop {UNITS[2]}")
    site.refuse("would stop the cell", *move)
    gamma.run(f"systemctl start {UNITS[2]}")
    wait_for("a whole cell", lambda: alpha.attempt("spare status").returncode == 0)

    processes, began_s = site.processes(), time.time()
    delta.write(INCOMING, "a file in place of a directory")
    assert "cannot copy images" in site.run(*move, code=1)
    assert (site.processes(), site.file.read_text()) == (processes, text)
    delta.run(f"rm {INCOMING}")
    output = site.run(*move)
    assert output.index("installed release") < output.index("stopped server 1") < output.index("started server 1")
    site.hosts[1] = delta
    assert (site.fetch(delta), site.processes()[::2]) == ("t1", processes[::2])
    events = json.loads(site.run("events", "--all", "--severity", "warning", "-n", "1000", "-o", "json"))["events"]
    assert {one["kind"] for one in events if one["at_us"] >= began_s * 1e6} <= {"host_overloaded"}
    beta.run(f"test -s {STATE}/s1/agreement.db; test -s {STATE}/s1/replaced")
    assert beta.attempt(f"systemctl is-enabled {UNITS[1]} spare-renew.timer").stdout.split() == ["disabled"] * 2
    assert beta.attempt("spare server run --id 1").returncode == 7

    (tmp_path / "program" / "news").write_text("another image")
    add_program(site.images, "tokens", tmp_path / "program")
    processes = site.processes()
    delta.write(INCOMING, "a file in place of a directory")
    assert "cannot copy images" in site.run("deploy", "--fresh", "--yes", code=1)
    assert (site.processes(), site.fetch(alpha)) == (processes, "t1")
    delta.run(f"rm {INCOMING}")
    output = site.run("deploy", "--fresh", "--yes")
    assert output.rindex("copied tokens") < output.index("stopped witness 0")
    assert site.fetch(delta) == ""
