"""A site runs under load with frequent recoveries, backups and renewals, and nothing grows beyond its bound.

It lasts an hour, or `SPARE_TEST_SOAK_S` seconds. `pytest -s` prints the figures; the samples stay in `tmp_path`.
"""

import json
import os
import shutil
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import tomlkit

from tests.hosts import growth
from tests.hosts.pebble import Pebble
from tests.hosts.test_deployment import Site
from tests.hosts.test_front import load_on, pebble, token_front  # noqa: F401
from tests.hosts.test_site_certificate import certificate
from tests.hosts.testbed import Bed, Guest, wait_for
from tests.hosts.token_site import OVERWRITING

DURATION_S = float(os.environ.get("SPARE_TEST_SOAK_S", "3600"))
RECOVERY_S, BACKUP_S, ARCHIVE_S, RENEWAL_S, KEEP_LAST = 30, 60, 10, 120, 2
SAMPLE_S = min(15.0, DURATION_S / 36)
UNITS = "spare-server@* spare-witness@* spare-gateway@* spare-haproxy@* spare-keepalived@* spare-archive@* spare-logs@*"

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(DURATION_S + 3600)]


def accelerate(site: Site, vault: Guest) -> None:
    document: Any = tomlkit.parse(site.file.read_text())
    document["recovery"] = {"interval_s": RECOVERY_S}
    document["limits"]["log_entries_max"] = 2000
    schedule = {"interval_s": BACKUP_S, "archive_interval_s": ARCHIVE_S}
    retention = {"keep_last": KEEP_LAST, "keep_daily": 0, "keep_weekly": 0}
    document["backup"] = {"repository": f"sftp:root@{vault.address}:/srv/shop", **schedule, **retention}
    site.file.write_text(tomlkit.dumps(document))
    (keys := site.directory / "backup-keys").mkdir()
    shutil.copy(site.bed.directory / "key", keys / "ssh-key")
    shutil.copy(site.bed.directory / "known_hosts", keys / "known-hosts")
    site.run("backup", "--init")


def repeat(work: Callable[[], object], interval_s: float, end_s: float) -> int:
    """Run `work` at this interval until `end_s`, and return how often."""
    count = 0
    while (began_s := time.monotonic()) < end_s:
        work()
        count += 1
        time.sleep(max(0.0, min(began_s + interval_s, end_s) - time.monotonic()))
    return count


def test_nothing_grows_without_a_bound(bed: Bed, tmp_path: Path, package: Path, pebble: Pebble) -> None:  # noqa: F811
    site, (vault,) = Site(bed, tmp_path, package), bed.start("vault")
    front = token_front(site, pebble)
    accelerate(site, vault)
    site.run("deploy")
    alpha, program = site.hosts[0], bed.share(Path(growth.__file__))
    samples: dict[str, list[growth.Sample]] = {name: [] for name in bed.guests}

    def sample() -> None:
        for name, host in bed.guests.items():
            samples[name].append(json.loads(host.run(f"python3 -I {program}")))
        (tmp_path / "samples.json").write_text(json.dumps(samples))

    def renew() -> None:
        assert "server-0, server-1, witness-0" in alpha.run("spare keys renew --always --require-all")
        certificate(site, "renew")

    def starts() -> list[list[str]]:
        """A restart would hide a leak."""
        return [sorted(one.split()) for one in site.show(f"set -f; systemctl show --value -p InvocationID {UNITS}")]

    def backups() -> list[int]:
        return [row["number"] for row in json.loads(site.run("backup", "--list", "-o", "json"))["backups"]]

    load = load_on(front, OVERWRITING.decode())
    with load.running(), ThreadPoolExecutor() as pool:
        wait_for("the first backup", lambda: front.status()["backup"]["backup_age_s"] is not None)
        started, orders, end_s = starts(), pebble.orders, time.monotonic() + DURATION_S
        renewing = pool.submit(repeat, renew, RENEWAL_S, end_s)
        repeat(sample, SAMPLE_S, end_s)
        done = Counter(renewals=renewing.result())
        load.require_progress()
    kept, status = backups(), front.status()
    events = json.loads(alpha.run("spare events --kind recovery_complete -n 1 -o json"))["events"]
    done.update(backups=max(kept), recoveries=events[-1]["data"]["number"])
    print(f"in {DURATION_S:.0f} s: {len(load.requests())} requests, none failed; {dict(done)}")
    for name, own in samples.items():
        for key in sorted(key for key in own[-1] if "spare" in key or "/srv" in key):
            before, after = growth.floors(own, key)
            print(f"{name}: {key}: {before} -> {after}\n" * (before != after), end="")
    found = [f"{name}: {line}" for name, own in samples.items() for line in growth.find_growth(own, done.total())]
    assert (found, starts()) == ([], started)

    # The run proves something only if the work was done, and the samples saw it.
    assert done["recoveries"] >= DURATION_S / (4 * RECOVERY_S)
    assert done["backups"] > DURATION_S / (4 * BACKUP_S)
    assert len(kept) <= KEEP_LAST + 1
    assert status["backup"]["archive_age_s"] < 2 * BACKUP_S
    assert pebble.orders - orders >= 2 * done["renewals"] > 0
    for subject in ("spare-server@0.service:domains", "spare-haproxy@shop.service:haproxy"):
        assert min(growth.floors(samples[alpha.name], f"memory {subject}")) > 0
