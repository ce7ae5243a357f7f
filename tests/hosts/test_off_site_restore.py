"""All hosts are lost, and new ones get the site from a repository on another host."""

import json
import shutil
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.hosts.sites import json_in, token_site, wait_for_status
from tests.hosts.testbed import Bed, Guest, paced
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.needs("restic"), pytest.mark.timeout(3600)]
INTERVAL_S = 5


def test_new_hosts_restore_the_site_to_the_second_before_a_destructive_request(bed: Bed, tmp_path: Path) -> None:
    site, (vault,) = token_site(bed, tmp_path), bed.start("vault")
    section = f'\n[backup]\nrepository = "sftp:root@{vault.address}:/srv/shop"\narchive_interval_s = {INTERVAL_S}\n'
    site.file.write_text(site.file.read_text() + section)
    site.refuse("spare backup --init", "deploy")
    (keys := site.directory / "backup-keys").mkdir()
    shutil.copy(bed.directory / "key", keys / "ssh-key")
    shutil.copy(bed.directory / "known_hosts", keys / "known-hosts")
    site.run("backup", "--init")
    assert site.run("deploy").count("started the archiver") == 2
    alpha, beta, gamma = site.hosts

    def status_of(host: Guest) -> dict[str, float | None]:
        return json.loads(host.attempt("spare status -o json").stdout)["backup"]

    def wait_until_archived(host: Guest) -> float:
        began_s = time.monotonic()

        def is_archived() -> bool:
            waited_s, age_s = time.monotonic() - began_s, status_of(host)["archive_age_s"]
            return age_s is not None and age_s < waited_s

        until(paced(is_archived), "an upload")
        return time.monotonic() - began_s

    def digest(code: int = 0) -> str:
        (found,) = set(json_in(site.run("checkpoint", "-o", "json", code=code))["digests"].values())
        return found

    # Each host's archiver tells both servers what it has done.
    until(paced(lambda: status_of(beta)["backup_age_s"] is not None), "the first backup")
    print(alpha.run("journalctl -u spare-archive@shop -o cat"))
    site.fetch(alpha, "t1")
    print(f"a write was in the repository after {wait_until_archived(beta):.1f} s, with an interval of {INTERVAL_S} s")
    password = (keys / "password").read_text().strip()
    assert password not in (site.directory / "deploy.log").read_text() + alpha.run("journalctl; ps -efww")
    assert gamma.attempt("test -e /etc/spare/cells/shop/backup").returncode

    site.fetch(alpha, "t2")
    alpha.destroy()  # with the archiver that was working
    wait_for_status(beta, 3)
    site.fetch(beta, "t3")
    before = digest(code=3)  # The lost server's disks are unchecked.
    time.sleep(1)
    second = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
    site.fetch(beta, "ruin4")
    wait_until_archived(beta)
    beta.destroy()
    gamma.destroy()

    text, former, site.hosts = site.file.read_text(), site.hosts, bed.start("delta", "epsilon", "zeta")
    for old, new in zip(former, site.hosts, strict=True):
        text = text.replace(old.address, new.address)
    site.file.write_text(text)
    began_s = time.monotonic()
    output = site.run("restore", "--until", second, *site.options, code=3)  # The lost hosts have the authority's key.
    print(f"the restore took {time.monotonic() - began_s:.0f} s")
    assert "POST /ruin4" in output.partition("first update left out")[2].splitlines()[0]
    assert digest() == before
    assert site.fetch(site.hosts[1]).split() == ["t1", "t2", "t3"]

    until(paced(lambda: status_of(site.hosts[0])["backup_age_s"] is not None), "a backup of the new timeline")
    listed = site.ask("backup", "--list")["backups"]
    assert (len({row["timeline"] for row in listed}), {row["load"] for row in listed}) == (2, {"verified"})
    assert "nothing to do" in site.run("deploy")
    site.file.write_text(text.replace(section, ""))
    assert site.run("deploy").count("removed the archiver and its secrets") == 2
