"""A static Go server in an image that has nothing else."""

import subprocess
from pathlib import Path

import pytest

from exec_wrapper.adapters.go.patching import RELEASES
from images.catalog import Catalog
from replica_manager.deploy.machine.cell import spare_command
from tests.containers.local_images import TOOLS, write_image
from tests.go_releases import SITE, built
from tests.vm.compose_cell import ask_gateway, compose_cell
from tests.vm.disturbances import survive_disturbances
from tests.waiting import until

pytestmark = [pytest.mark.vm, pytest.mark.long, pytest.mark.needs(*TOOLS), pytest.mark.timeout(3600)]


def rehearse(site: Path) -> None:
    command = spare_command("service", "rehearse", "--no-trials", "--crawl", "3", "--path", "/save?note")
    report = subprocess.run(command, cwd=site, capture_output=True, text=True).stdout
    assert "no divergences, no warnings; ready" in report


@pytest.mark.parametrize("driver", ["lxc", pytest.param("libvirt", marks=pytest.mark.release)])
def test_it_survives_a_lie_a_recovery_and_a_restart(directory: Path, catalog: Catalog, driver: str) -> None:
    work, saved = directory / driver, []
    work.mkdir()
    image = write_image(work / "app.tar", {"server": built(SITE, RELEASES[-1]).read_bytes()}, Cmd=["/server"])
    web = {"ports": ["8080:8000"], "environment": {"ADDRESS": "tcp::8000", "NOTES": "/data"}}
    with compose_cell(work / "plain-go", catalog, image, {"web": web}, driver, prepare=rehearse) as cell:

        def visit() -> None:
            for path in ("/clock", "/maps", "/goroutines", "/files", "/select", "/pipes"):
                ask_gateway(cell, path, "POST")
            saved.append(ask_gateway(cell, "/tokens").replace(" ", "-"))
            ask_gateway(cell, f"/save?{saved[-1]}", "POST")
            until(lambda: ask_gateway(cell, "/saved").split() == saved, "the timer has saved the note")

        survive_disturbances(cell, visit)
        assert len(set(saved)) == len(saved)
        assert "go_program: /server (go1." in cell.spare("image", "show", "plain-go")
