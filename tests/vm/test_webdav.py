"""Real WebDAV clients use the example `webdav`, and Apache's own module, in a cell."""

import random
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from images.catalog import Catalog
from replica_manager.lab.cell import LocalCell
from replica_manager.services.site import open_site
from tests.vm.site_cell import address_of, require_undisturbed, site_cell, spare
from tests.waiting import BOOT_TIMEOUT_S, until

pytestmark = [pytest.mark.vm, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1800)]

CORRUPT = """
import mmap, sys
file = open(sys.argv[1], "r+b")
content = mmap.mmap(file.fileno(), 0)
content[0] ^= 1
print("corrupted", flush=True)
sys.stdin.read()
"""
"""Changes a file as a failing disk would: until the mapping is closed, no event lets the store undo it."""


def run_litmus(cell: LocalCell, directory: Path, *credentials: str) -> None:
    command = ["litmus", "-k", f"http://{address_of(cell)}/", *credentials]
    output = subprocess.run(command, cwd=directory, capture_output=True, timeout=BOOT_TIMEOUT_S).stdout
    assert sum(map(int, re.findall(rb"(\d+) passed", output))) == 104, output.decode(errors="replace")


def test_apache_passes_litmus(directory: Path, catalog: Catalog, tmp_path: Path) -> None:
    with site_cell(directory, catalog, open_site(Path(__file__).with_name("apache_dav"), catalog)) as cell:
        run_litmus(cell, tmp_path)
        require_undisturbed(cell)


@pytest.mark.parametrize("mode", ["spare", "pbft", "rebft"])
def test_the_example_passes_litmus_during_a_recovery(
    directory: Path, catalog: Catalog, tmp_path: Path, mode: str
) -> None:
    site = open_site("webdav", catalog)
    with site_cell(directory, catalog, site, mode) as cell, ThreadPoolExecutor() as pool:
        recovery = pool.submit(spare, cell, "recover")
        while not recovery.done():
            run_litmus(cell, tmp_path, "admin", site.secret("admin_password"))
        recovery.result()
        run_litmus(cell, tmp_path, "admin", site.secret("admin_password"))
        require_undisturbed(cell)


def test_rclone_reads_back_its_files_although_one_replica_is_corrupted(
    directory: Path, catalog: Catalog, tmp_path: Path
) -> None:
    site, source = open_site("webdav", catalog), random.Random(1)
    for number in range(20):
        (tmp_path / f"file {number}").write_bytes(source.randbytes(source.choice([100, 50_000, 3_000_000])))
    with site_cell(directory, catalog, site) as cell:
        password = subprocess.check_output(["rclone", "obscure", site.secret("admin_password")], text=True).strip()
        remote = f":webdav,url='http://{address_of(cell)}/',user=admin,pass={password}:copy"
        rclone = ["rclone", "--config", "", "--retries", "1", "--low-level-retries", "1"]
        subprocess.run([*rclone, "copy", tmp_path, remote], check=True, timeout=BOOT_TIMEOUT_S)
        spare(cell, "checkpoint")  # Ends the run of reads, during which the store is mounted read-only.
        enter = ["nsenter", "--all", "--root", "--wd", "--target", str(cell.domain_process("s0.g1").pid)]
        intruder = [*enter, "python3", "-c", CORRUPT, "/var/lib/webdav/files/copy/file 7"]
        with subprocess.Popen(intruder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            assert process.stdout.readline() == b"corrupted\n"
            subprocess.run([*rclone, "check", "--download", tmp_path, remote], check=True, timeout=BOOT_TIMEOUT_S)
        disputes = until(lambda: cell.events("request_disputed"), "the corruption is noticed")
        assert {domain for event in disputes for domain in event["data"]["dissenters"]} == {"s0.g1"}
