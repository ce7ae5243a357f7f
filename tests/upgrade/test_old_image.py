"""An operator who has only a backup and an image of release 0.3.0 gets the data back."""

import functools
import json
import shutil
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from benchmarks.sql.cell import SERVICE, cell_document, running_front
from images.catalog import Catalog
from images.overlay import PROJECT_ROOT
from replica_manager.deploy.machine.cell import LocalCell, config_text, spare_command, write_config
from replica_manager.services.site import open_site
from replica_manager.system.release import release
from tests.images.conftest import BUILDER
from tests.upgrade.recordings import RECORDED
from tests.upgrade.stored_services import PASSWORD, rows_of
from tests.vm.vm_cell import cell_name

pytestmark = [pytest.mark.vm, pytest.mark.long, pytest.mark.needs(*BUILDER, "psql", "xz", "git", "/usr/bin/python3")]

COMMIT_OF_0_3_0 = "2e26e652"


@pytest.fixture
def place() -> Iterator[Path]:
    """Not below pytest's own directory, which the user of the database cannot enter."""
    path = PROJECT_ROOT / "var" / "vm-tests" / f"old-image-{time.monotonic_ns()}"
    path.mkdir(parents=True)
    yield path
    shutil.rmtree(path)


def build_with_release_0_3_0(tree: Path, catalog: Catalog) -> None:
    """Install that release as its users did, with Debian's Python. A build needs no libvirt."""
    run = functools.partial(subprocess.run, check=True)
    run(["git", "clone", "--quiet", "--no-checkout", "--shared", PROJECT_ROOT, tree])
    run(["git", "checkout", "--quiet", COMMIT_OF_0_3_0], cwd=tree)
    run(["/usr/bin/python3", "-m", "venv", "--without-pip", ".venv"], cwd=tree)
    python = tree / ".venv/bin/python"
    required = tomllib.loads((tree / "pyproject.toml").read_text())["project"]["dependencies"]
    libraries = [one for one in required if not one.startswith("libvirt")]
    run([sys.executable, "-Im", "pip", f"--python={python}", "install", "--quiet", "--no-compile", *libraries])
    run([python, "-m", "replica_manager", "init", "site", "--service", SERVICE], cwd=tree)
    run([python, "-m", "replica_manager", "image", "build", "site", "--directory", catalog.directory], cwd=tree)


def test_the_old_image_dumps_its_backup_and_a_rebuilt_one_serves_it(place: Path) -> None:
    catalog = Catalog(place / "images")
    build_with_release_0_3_0(place / "release", catalog)
    (old,) = catalog.list()
    archive = RECORDED / "version-4/postgresql.tar.xz"
    subprocess.run(["tar", "-xf", archive, "backup.state", "facts.json"], cwd=place, check=True)
    document = cell_document(cell_name(), "spare", "lxc", SERVICE, catalog.directory)
    cell = LocalCell(write_config(place / "spare.toml", config_text(document)))

    def spare(*words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(spare_command(*words), cwd=place, capture_output=True, text=True)

    def succeeds(*words: str) -> None:
        assert (done := spare(*words)).returncode == 0, done.stdout + done.stderr

    for refused in (spare("deploy"), spare("restore", "--yes", "backup.state")):
        assert refused.returncode != 0
        assert f"{old.image_id} was built by a release before 0.5.0" in " ".join(refused.stderr.split())
    assert not Path(cell.config.cell.state_dir).exists()
    succeeds("image", "verify")
    succeeds("service", "dump", "--from", "backup.state", "dump")
    dump = (place / "dump/postgresql.sql").read_text()
    assert [number for number in range(60) if f"\tNote {number}\t" in dump] == list(range(1, 46))

    site = open_site(SERVICE, catalog)
    assert f"spare.release={release()}" in site.build(catalog).cmdline.split()
    try:
        succeeds("restore", "--yes", "backup.state")
        with (
            running_front(cell, site) as front,
            psycopg.connect(f"postgres://app:{PASSWORD}@{front.address.text}/app", autocommit=True) as db,
        ):
            assert rows_of(db) == json.loads((place / "facts.json").read_text())["rows"]
    finally:
        cell.down(purge=True)
