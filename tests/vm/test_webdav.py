"""Real WebDAV clients use the example `webdav`, and Apache's own module, in a cell."""

import random
import re
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from images.catalog import Catalog
from replica_manager.services.site import Site, open_site
from tests.tiers import release
from tests.vm.probe_cell import ProbeCell
from tests.vm.site_cell import address_of, require_undisturbed, site_cell
from tests.vm.vm_cell import inside
from tests.waiting import BOOT_TIMEOUT_S, until

pytestmark = [pytest.mark.vm, pytest.mark.long, pytest.mark.needs("litmus", "rclone")]

CORRUPT = """
import mmap, sys
file = open(sys.argv[1], "r+b")
content = mmap.mmap(file.fileno(), 0)
content[0] ^= 1
print("corrupted", flush=True)
sys.stdin.read()
"""
"""Changes a file as a failing disk would: until the mapping is closed, no event lets the store undo it."""


@pytest.fixture(scope="module")
def site(catalog: Catalog) -> Site:
    return open_site("webdav", catalog)


@pytest.fixture(scope="module", params=["spare"])
def cell(request: pytest.FixtureRequest, directory: Path, catalog: Catalog, site: Site) -> Iterator[ProbeCell]:
    with site_cell(directory, catalog, site, request.param) as cell:
        yield cell


def run_litmus(cell: ProbeCell, directory: Path, *credentials: str) -> None:
    command = ["litmus", "-k", f"http://{address_of(cell)}/", *credentials]
    output = subprocess.run(command, cwd=directory, capture_output=True, timeout=BOOT_TIMEOUT_S).stdout
    assert sum(map(int, re.findall(rb"(\d+) passed", output))) == 104, output.decode(errors="replace")


def test_apache_passes_litmus(directory: Path, catalog: Catalog, tmp_path: Path) -> None:
    with site_cell(directory, catalog, open_site(Path(__file__).with_name("apache_dav"), catalog)) as cell:
        run_litmus(cell, tmp_path)
        require_undisturbed(cell)


@pytest.mark.parametrize("cell", ["spare", release("pbft"), release("rebft")], indirect=True)
def test_the_example_passes_litmus_during_a_recovery(cell: ProbeCell, site: Site, tmp_path: Path) -> None:
    with ThreadPoolExecutor() as pool:
        recovery = pool.submit(cell.spare, "recover")
        while not recovery.done():
            run_litmus(cell, tmp_path, "admin", site.secret("admin_password"))
        recovery.result()
        run_litmus(cell, tmp_path, "admin", site.secret("admin_password"))
        require_undisturbed(cell)


def test_rclone_reads_back_its_files_although_one_replica_is_corrupted(
    cell: ProbeCell, site: Site, tmp_path: Path
) -> None:
    victim, source = cell.domain(0, "active"), random.Random(1)
    for number in range(20):
        (tmp_path / f"file {number}").write_bytes(source.randbytes(source.choice([100, 50_000, 3_000_000])))
    password = subprocess.check_output(["rclone", "obscure", site.secret("admin_password")], text=True).strip()
    remote = f":webdav,url='http://{address_of(cell)}/',user=admin,pass={password}:copy"
    rclone = ["rclone", "--config", "", "--retries", "1", "--low-level-retries", "1"]
    subprocess.run([*rclone, "copy", tmp_path, remote], check=True, timeout=BOOT_TIMEOUT_S)
    cell.spare("checkpoint")  # Ends the run of reads, during which the store is mounted read-only.
    intruder = [*inside(cell, victim), "python3", "-c", CORRUPT, "/var/lib/webdav/files/copy/file 7"]
    with subprocess.Popen(intruder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"corrupted\n"
        subprocess.run([*rclone, "check", "--download", tmp_path, remote], check=True, timeout=BOOT_TIMEOUT_S)
    disputes = until(lambda: cell.events("request_disputed"), "the corruption is noticed")
    assert {domain for event in disputes for domain in event["data"]["dissenters"]} == {victim}
