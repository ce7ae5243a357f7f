"""Servers in four languages that save from a timer, in cells of containers."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from images.catalog import Catalog
from replica_manager.admin.operations import take_checkpoint
from tests.containers.local_images import PYTHON, TOOLS, base_layer, write_image
from tests.late_savers import SAVERS
from tests.vm.compose_cell import ask_gateway, compose_cell
from tests.vm.vm_cell import run_spare
from tests.waiting import BOOT_TIMEOUT_S, until

pytestmark = [pytest.mark.vm, pytest.mark.long, pytest.mark.needs(*TOOLS), pytest.mark.timeout(3600)]

PACKAGES = {"node": ("nodejs",), "python": PYTHON, "ruby": ("ruby",), "java": ("default-jdk-headless",)}


@pytest.mark.parametrize("language", SAVERS)
def test_all_late_saves_are_stored_across_a_recovery(directory: Path, catalog: Catalog, language: str):
    saver, work = SAVERS[language], directory / language
    work.mkdir()
    base = base_layer(*PACKAGES[language], is_installed=language == "java")
    image = write_image(work / "app.tar", base, {saver.file: saver.source}, Cmd=[saver.program, f"/{saver.file}"])
    web = {"ports": ["8080:8000"], "environment": {"PORT": "8000", "NOTES": "/data", "INTERVAL_MS": "2000"}}
    site = work / f"late-{language}"
    with compose_cell(site, catalog, image, {"web": web}) as cell, ThreadPoolExecutor() as pool:
        acknowledged = []

        def save(count: int) -> None:
            for _ in range(count):
                acknowledged.append(f"/{len(acknowledged)}")
                ask_gateway(cell, acknowledged[-1], "POST")

        save(100)
        recovery = pool.submit(run_spare, cell, "recover")
        while not recovery.done():
            save(1)
        recovery.result()
        save(100)
        print(f"{len(acknowledged)} saves")
        until(lambda: acknowledged[-1] in ask_gateway(cell, "/").split())
        assert ask_gateway(cell, "/").split() == acknowledged
        assert cell.events("server_restarting")
        assert len(set(take_checkpoint(cell.config, BOOT_TIMEOUT_S).digests.values())) == 1
        assert cell.events("request_disputed", "stray_change", "internal_error") == []
