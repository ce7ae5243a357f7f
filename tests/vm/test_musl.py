"""CPython and BusyBox on musl, from a container image, in a cell of containers."""

import json
from pathlib import Path

import pymysql
import pytest

from images.catalog import Catalog
from replica_manager.services.site import open_site
from tests.containers import local_images, musl_base
from tests.vm.disturbances import survive_disturbances
from tests.vm.site_cell import site_cell

pytestmark = [pytest.mark.vm, pytest.mark.long, pytest.mark.needs(*local_images.TOOLS, *musl_base.TOOLS)]

DESCRIPTION = """\
name = "musl-notes"
[container]
image = "docker-archive:image.tar"
[mariadb]
database = "notes"
user = "root"
host = "db"
init = ["schema.sql"]
"""
ENTRY_POINT = """#!/bin/sh
case $(cat "$MARIADB_HOME/my.cnf") in *skip-ssl) ;; *) exit 1;; esac
until nc db 3306 </dev/null >/dev/null; do sleep 1; done
exec "$@"
"""


def write_site(site: Path, settings: str) -> Path:
    site.mkdir()
    (site / "service.toml").write_text(settings + DESCRIPTION)
    (site / "schema.sql").write_text("CREATE TABLE notes (id int AUTO_INCREMENT PRIMARY KEY, text text, mark text);")
    files = {
        "entry.sh": ENTRY_POINT,
        "app": Path(__file__).with_name("musl_site"),
        "app/pymysql": Path(pymysql.__file__).parent,
        "data": local_images.directory(1000),
    }
    local_images.write_image(
        site / "image.tar",
        musl_base.musl_layer(),
        files,
        Entrypoint=["/entry.sh"],
        Cmd=["python3", "/app/notes.py"],
        User="1000:1000",
        ExposedPorts={"8000/tcp": {}},
        Volumes={"/data": {}},
    )
    return site


@pytest.mark.parametrize("settings", ["", 'server = "replaceable"\nreads = ["/"]\n'], ids=["kept", "replaceable"])
def test_python_on_musl_survives_a_lie_a_recovery_and_a_restart(
    directory: Path, catalog: Catalog, tmp_path: Path, settings: str
) -> None:
    rows: list[list[str]] = []

    def visit() -> None:
        text = f"note-{len(rows)}"
        status, written = cell.fetch("/?" + text, "POST")
        assert status == 200, written
        assert cell.fetch("/") == (200, written)
        found = json.loads(written)
        rows.append([text, found["rows"][-1][1]])
        assert found["is_musl"]
        assert found["rows"] == rows
        assert sorted(file[0] for file in found["files"]) == sorted(row[0] for row in rows)

    with site_cell(directory, catalog, open_site(write_site(tmp_path / "site", settings), catalog)) as cell:
        survive_disturbances(cell, visit)
