"""A cell of containers for a wrapped site, in any mode."""

from contextlib import AbstractContextManager
from pathlib import Path

from images.catalog import Catalog, Image
from replica_manager.config.loader import load
from replica_manager.deploy.machine.cell import (
    LocalCell,
)
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.services.site import Site
from tests.vm.probe_cell import ProbeCell
from tests.vm.vm_cell import new_cell_file, require_equal_states, write_cell

REPLACEABLE = 'server = "replaceable"\n'
"""The first line of a description whose server is not to be kept."""


def site_cell(
    directory: Path, catalog: Catalog, site: Site, mode: str = "spare", driver: str = "lxc"
) -> AbstractContextManager[ProbeCell]:
    if mode == "spare":
        sections = {"limits": {"request_bytes_max": 64 << 20}, "drills": {"enabled": True}}
    else:
        sections = {"limits": {"request_bytes_max": 6_000_000}, "byzantine": {"checkpoint_slots": 10}}
    if site.description.has_rules:
        sections["gateway"] = {"address": f"127.0.0.1:{free_port()}", "service": site.directory}
    file = write_cell(new_cell_file(directory), site.build(catalog), driver, cell={"mode": mode}, **sections)
    return ProbeCell(file).running()


def address_of(cell: LocalCell) -> str:
    return cell.client_addresses[0].text


def require_undisturbed(cell: LocalCell) -> None:
    """No replica has differed or been lost, and all four have equal states."""
    require_equal_states(cell)
    assert cell.events("request_disputed", "domain_gone", "domain_suspected", "internal_error") == []


def write_site_file(file: Path, image: Image) -> None:
    """Write the file of a cell of child processes. If the file exists, change only its image, as an operator would."""
    if file.exists():
        file.write_text(file.read_text().replace(load(file).service.image, image.image_id))
    else:
        write_cell(file, image, "subprocess", gateway={"address": f"127.0.0.1:{free_port()}"})
