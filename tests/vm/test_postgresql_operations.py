"""An operator's commands on a cell that serves PostgreSQL."""

import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.sql.cell import SERVICE, cell_document, running_front
from images.catalog import Catalog
from replica_manager.lab.cell import LocalCell, config_text, spare_command, write_config
from replica_manager.services.site import open_site
from tests.tiers import release
from tests.vm.vm_cell import cell_name

pytestmark = [pytest.mark.vm, pytest.mark.long, pytest.mark.needs("psql")]


@pytest.mark.parametrize("mode", ["spare", release("rebft")])
def test_the_data_survives_an_upgrade_a_restore_and_an_import(directory: Path, catalog: Catalog, mode: str) -> None:
    site, place = open_site(SERVICE, catalog), directory / f"sql-operations-{mode}"
    document = cell_document(cell_name(), mode, "lxc", site.build(catalog).image_id, catalog.directory)
    cell = LocalCell(write_config(place / "spare.toml", config_text(document)))

    def spare(*words: str, script: str = "") -> None:
        done = subprocess.run(spare_command(*words), input=script, cwd=place, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr

    with cell.running():
        with running_front(cell, site) as front:
            front.sql("CREATE TABLE t (id serial PRIMARY KEY); INSERT INTO t DEFAULT VALUES")
            if mode == "spare":  # The other modes run commands only in an upgrade.
                spare("service", "run", "--stdin", "psql", script="ALTER ROLE app PASSWORD 'lost'")
                assert replace(front, password="lost").sql("TABLE t") == "1"
        change = "ALTER TABLE t ADD n int DEFAULT 7; ALTER ROLE app PASSWORD 'new'"
        spare("service", "upgrade", "--yes", "--run", f'psql -c "{change}"')
        spare("backup", "backups")
        cell.down(purge=True)
        spare("restore", "--yes", "backups")
        with running_front(cell, site) as front:
            assert replace(front, password="new").sql("INSERT INTO t DEFAULT VALUES; TABLE t") == "1|7\n2|7"
        spare("service", "dump", "dump")
        cell.down(purge=True)
        spare("service", "import", "--yes", "dump")
        with running_front(cell, site) as front:  # A dump has no roles, so the password is the initial one.
            assert front.sql("INSERT INTO t DEFAULT VALUES; TABLE t") == "1|7\n2|7\n3|7"
