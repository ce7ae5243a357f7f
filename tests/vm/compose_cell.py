"""A cell that is made from a compose file as the manual describes."""

import json
import shutil
import subprocess
import tomllib
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from images.catalog import Catalog
from replica_manager.deploy.machine.cell import config_text, spare_command
from replica_manager.deploy.machine.loopback_ports import free_port
from tests.containers.local_images import registry
from tests.vm.probe_cell import ProbeCell
from tests.vm.site_cell import REPLACEABLE
from tests.vm.vm_cell import STALL_START_MS, cell_name

PASSWORD = "not-the-default-4711"


@contextmanager
def compose_cell(
    site: Path,
    catalog: Catalog,
    image: Path,
    services: Mapping[str, Mapping[str, Any]],
    driver: str = "lxc",
    mode: str = "spare",
    prepare: Callable[[Path], None] = lambda _site: None,
    is_kept: bool = True,
) -> Iterator[ProbeCell]:
    """The cell file is edited for a busy machine with other cells.

    Args:
        services: those without an image get `image`, and a volume at /data.
        prepare: does what the operator does before the build, such as a rehearsal.
        is_kept: if false, the server is declared replaceable. The description has no other edit.
    """
    directory = site.parent
    (site / "var").mkdir(parents=True)
    (site / "var/images").symlink_to(catalog.directory)
    with registry(directory / "registry") as served:
        # The catalog remembers what a name stood for, and an earlier registry may have had the same port.
        own = {"image": served.push(image, f"application:{uuid.uuid4().hex}"), "volumes": ["data:/data"]}
        described = {name: one if "image" in one else {**own, **one} for name, one in services.items()}
        (directory / "compose.yaml").write_text(json.dumps({"services": described, "volumes": {"data": {}}}))
        spare(directory, "service", "new", site.name, "--from", "compose.yaml")
        document = tomllib.loads((site / "spare.toml").read_text())
        document["cell"] |= {"name": cell_name(), "mode": mode, "state_dir": "state"}
        document["hypervisor"] |= {"driver": driver, "image_dir": catalog.directory, "cpu_weight_background": 1.0}
        document["timeouts"] |= {"boot_ms": 900_000, "stall_start_ms": STALL_START_MS}
        document["gateway"]["address"] = f"127.0.0.1:{free_port()}"
        document["drills"] = {"enabled": mode == "spare"}
        (site / "spare.toml").write_text(config_text(document))
        if not is_kept:
            (site / "service.toml").write_text(REPLACEABLE + (site / "service.toml").read_text())
        prepare(site)
        spare(site, "image", "build", ".")
    try:
        with ProbeCell(site / "spare.toml").running() as cell:
            yield cell
    finally:
        for built in catalog.directory.glob(f"{site.name}-*"):
            shutil.rmtree(built)


def ask_gateway(cell: ProbeCell, target: str, method: str = "GET") -> str:
    """Return the body of a reply that must be a success."""
    status, body = cell.fetch(target, method, port=int(cell.config.gateway.address.rpartition(":")[2]))
    assert status == 200, body
    return body


def spare(directory: Path, *words: str) -> None:
    done = subprocess.run(spare_command(*words), cwd=directory, capture_output=True, text=True)
    print(f"$ spare {' '.join(words)}\n{done.stdout}{done.stderr}")
    assert done.returncode == 0
    assert PASSWORD not in done.stdout + done.stderr
