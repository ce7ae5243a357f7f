"""The commands of docs/serve/nfs.md lead to voted files, in a cell of containers."""

import json
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.demo.nfs import TEXT, running_proxy
from images.catalog import Catalog
from replica_manager.client.nfs_client import NfsClient, NfsError, over_tcp
from replica_manager.config.loader import load
from replica_manager.deploy.machine.cell import LocalCell, spare_command
from replica_manager.deploy.machine.loopback_ports import free_port
from tests.tiers import release
from tests.vm.vm_cell import cell_name

pytestmark = [pytest.mark.vm, pytest.mark.long, pytest.mark.timeout(1800)]

NOBODY = 65534


def spare(directory: Path, *words: str, is_refused: bool = False) -> str:
    done = subprocess.run(spare_command(*words), cwd=directory, capture_output=True, text=True, check=False)
    print(done.stderr + done.stdout)
    assert bool(done.returncode) == is_refused
    return done.stderr if is_refused else done.stdout


def edit(file: Path, old: str, new: str) -> None:
    file.write_text(file.read_text().replace(old, new))


@pytest.mark.parametrize("mode", ["spare", release("pbft"), release("rebft")])
def test_a_new_site_serves_files_with_its_settings(directory: Path, catalog: Catalog, mode: str) -> None:
    site, port = directory / cell_name(), free_port()
    spare(directory, "init", site.name, "--service", "nfs", "--mode", mode, "--driver", "lxc")
    edit(site / "service.toml", "quota_mib = 512", "quota_mib = 1")
    edit(site / "service.toml", '"/files"', '"/srv/shared"')
    edit(site / "service.toml", "[nfs]", "[nfs]\nrevision = 1")
    edit(site / "spare.toml", "[hypervisor]", "[hypervisor]\ncpu_weight_background = 1.0")
    (layers := catalog.directory / ".layers").mkdir(parents=True, exist_ok=True)
    (site / "var/images").mkdir(parents=True)
    (site / "var/images/.layers").symlink_to(layers)
    with ExitStack() as stack:
        stack.callback(spare, site, "cell", "down", "--purge", "--yes")
        spare(site, "cell", "up")
        stack.enter_context(running_proxy(LocalCell(load(site / "spare.toml")), f"127.0.0.1:{port}"))
        exchange = stack.enter_context(over_tcp("127.0.0.1", port))
        with pytest.raises(NfsError):
            NfsClient(exchange, "/files")
        root = NfsClient(exchange, "/srv/shared", uid=0, gid=0)
        assert root.getattr(root.write_file("note", b"kept")).uid == NOBODY
        with pytest.raises(NfsError, match="No space left"):
            root.write_file("large", b"x" * (2 << 20))
        assert root.read_file("note") == b"kept"
        assert f"of {8 << 20} bytes" in spare(site, "service", "quota", str(8 << 20))
        handle = root.write_file("larger", b"x" * (3 << 20))
        assert "disk_mib = 8192" in spare(site, "service", "quota", str(1 << 30), is_refused=True)

        edit(site / "service.toml", '"/srv/shared"', '"/srv/other"')
        edit(site / "service.toml", "root_squash = true", "root_squash = false")
        edit(site / "service.toml", "revision = 1", "revision = 2")
        spare(site, "image", "build", ".")
        assert "upgrade" in spare(site, "image", "roll", "--yes", is_refused=True)
        spare(site, "service", "upgrade", "--yes")
        # The proxy has ended with the cell's network namespaces.
        stack.enter_context(running_proxy(LocalCell(load(site / "spare.toml")), f"127.0.0.1:{port}"))
        root = NfsClient(stack.enter_context(over_tcp("127.0.0.1", port)), "/srv/other", uid=0, gid=0)
        assert root.getattr(handle).size == 3 << 20
        assert root.getattr(root.write_file("own", b"")).uid == 0
        assert root.read_file("note") == b"kept"
        assert f"of {8 << 20} bytes" in spare(site, "service", "quota")


@pytest.mark.parametrize(("mode", "driver"), [("spare", "lxc"), release("pbft", "lxc"), release("rebft", "subprocess")])
def test_a_falsified_file_is_outvoted(directory: Path, catalog: Catalog, mode: str, driver: str) -> None:
    words = ["--mode", mode, "--driver", driver, "--cell-name", cell_name(), "--images", str(catalog.directory)]
    report = json.loads(spare(directory, "demo", "--service", "nfs", *words, "--directory", mode, "-o", "json"))
    assert (report["lie"]["seen_texts"], report["problems"]) == ([TEXT], [])
