"""A site runs under load with frequent recoveries, backups and renewals, and nothing grows beyond its bound.

It lasts two hours, or `SPARE_TEST_SOAK_S` seconds. `pytest -s` prints the figures; each sample is appended to
`samples.jsonl` in `tmp_path`.
"""

import json
import os
import shutil
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import tomlkit

from tests.hosts import growth
from tests.hosts.front import acme_front, load_on
from tests.hosts.pebble import Pebble
from tests.hosts.sites import Site, token_site
from tests.hosts.testbed import Bed, Guest, paced
from tests.hosts.token_site import OVERWRITING
from tests.waiting import until

DURATION_S = float(os.environ.get("SPARE_TEST_SOAK_S", "7200"))
RECOVERY_S, BACKUP_S, ARCHIVE_S, RENEWAL_S, KEEP_LAST = 30, 60, 10, 120, 2
SAMPLE_S = min(15.0, DURATION_S / 36)
UNITS = "spare-server@* spare-witness@* spare-gateway@* spare-haproxy@* spare-keepalived@* spare-archive@* spare-logs@*"
SUBJECTS = ("spare-server@0.service:manager", "spare-server@0.service:domains", "spare-haproxy@shop.service:haproxy")
"""Processes that the samples of the first host must see."""

pytestmark = [pytest.mark.release, pytest.mark.alone, pytest.mark.netns, pytest.mark.timeout(DURATION_S + 3600)]


def accelerate(site: Site, vault: Guest) -> None:
    document: Any = tomlkit.parse(site.file.read_text())
    document["recovery"] = {"interval_s": RECOVERY_S}
    document["limits"] = {"log_entries_max": 2000}
    schedule = {"interval_s": BACKUP_S, "archive_interval_s": ARCHIVE_S}
    retention = {"keep_last": KEEP_LAST, "keep_daily": 0, "keep_weekly": 0}
    document["backup"] = {"repository": f"sftp:root@{vault.address}:/srv/shop", **schedule, **retention}
    site.file.write_text(tomlkit.dumps(document))
    (keys := site.directory / "backup-keys").mkdir()
    shutil.copy(site.bed.directory / "key", keys / "ssh-key")
    shutil.copy(site.bed.directory / "known_hosts", keys / "known-hosts")
    site.run("backup", "--init")


def repeat(work: Callable[[], object], interval_s: float, end_s: float, has_failed: threading.Event) -> int:
    """Run `work` at this interval until `end_s`, and return how often. A failure also ends the other loops."""
    count = 0
    try:
        while (began_s := time.monotonic()) < end_s and not has_failed.is_set():
            work()
            count += 1
            has_failed.wait(max(0.0, min(began_s + interval_s, end_s) - time.monotonic()))
    except BaseException:
        has_failed.set()
        raise
    return count


def test_nothing_grows_without_a_bound(bed: Bed, tmp_path: Path, pebble: Pebble) -> None:
    site, (vault,) = token_site(bed, tmp_path), bed.start("vault")
    front = acme_front(site, pebble)
    accelerate(site, vault)
    site.run("deploy")
    alpha, program = site.hosts[0], bed.share(Path(growth.__file__))
    samples: dict[str, list[growth.Sample]] = {name: [] for name in bed.guests}
    times_s: list[float] = []

    def sample() -> None:
        times_s.append(time.monotonic())
        for name, host in bed.guests.items():
            samples[name].append(json.loads(host.run(f"python3 -I {program}")))
        with (tmp_path / "samples.jsonl").open("a") as file:
            print(json.dumps({name: own[-1] for name, own in samples.items()}), file=file)

    def renew() -> None:
        assert "server-0, server-1, witness-0" in alpha.run("spare keys renew --always --require-all")
        site.certificate("renew")
        load.requests()  # a failed request ends the run now

    def starts() -> list[list[str]]:
        """A restart would hide a leak."""
        return [sorted(one.split()) for one in site.show(f"set -f; systemctl show --value -p InvocationID {UNITS}")]

    def backups() -> list[int]:
        return [row["number"] for row in site.ask("backup", "--list")["backups"]]

    load, has_failed = load_on(front, OVERWRITING.decode()), threading.Event()
    with load.running(), ThreadPoolExecutor() as pool:
        until(paced(lambda: front.status()["backup"]["backup_age_s"] is not None), "the first backup")
        started, orders, end_s = starts(), pebble.orders, time.monotonic() + DURATION_S
        sample()
        assert {f"memory {subject}" for subject in SUBJECTS} <= samples[alpha.name][0].keys()
        renewing = pool.submit(repeat, renew, RENEWAL_S, end_s, has_failed)
        try:
            repeat(sample, SAMPLE_S, end_s, has_failed)
            done = Counter(renewals=renewing.result())
        finally:
            print(f"the lowest values in each sixth of the run, in MiB, from {tmp_path / 'samples.jsonl'}:")
            print(*growth.floor_table(samples), sep="\n", flush=True)
        managers: dict[str, list[int]] = {}
        for own in samples.values():
            since_s = [at_s - times_s[0] for at_s in times_s]
            managers |= growth.manager_growth(own, since_s, hours=int(DURATION_S // growth.HOUR_S))
        for key, rises in managers.items():
            print(f"{key}: growth in each hour, in MiB:", *(f"{rise / growth.MIB:.1f}" for rise in rises), flush=True)
        load.require_progress()
    kept, status = backups(), front.status()
    events = json.loads(alpha.run("spare events --kind recovery_complete -n 1 -o json"))["events"]
    done.update(backups=max(kept), recoveries=events[-1]["data"]["number"])
    print(f"in {DURATION_S:.0f} s: {len(load.requests())} requests, none failed; {dict(done)}")
    found = [f"{name}: {line}" for name, own in samples.items() for line in growth.find_growth(own, done.total())]
    found += growth.find_manager_growth(managers)
    assert not found, "\n".join(found)
    assert starts() == started

    # The run proves something only if the work was done, and the samples saw it.
    assert len(managers) == 2
    assert done["recoveries"] >= DURATION_S / (4 * RECOVERY_S)
    assert done["backups"] > DURATION_S / (4 * BACKUP_S)
    assert len(kept) <= KEEP_LAST + 1
    assert status["backup"]["archive_age_s"] < 2 * BACKUP_S
    assert pebble.orders - orders >= 2 * done["renewals"] > 0
    for subject in SUBJECTS:
        assert min(growth.floors(samples[alpha.name], f"memory {subject}")) > 0
