"""A cell of containers for a wrapped site, in any mode."""

import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from images.catalog import Catalog
from replica_manager.admin.operations import take_checkpoint
from replica_manager.lab.cell import (
    LocalCell,
    byzantine_members,
    config_text,
    loopback_members,
    spare_command,
    write_config,
)
from replica_manager.lab.loopback_ports import free_port
from replica_manager.services.site import Site
from tests.waiting import BOOT_TIMEOUT_S

CELL = """\
[cell]
name = "t-site-{process}"
mode = "{mode}"
network = "loopback"
state_dir = "state"
restart = "never"
[service]
image = "{image}"
listen = "http"
[hypervisor]
driver = "lxc"
image_dir = "{images}"
cpu_weight_background = 1.0
[limits]
request_bytes_max = {request_bytes_max}
[timeouts]
boot_ms = 600_000
stall_start_ms = 2000
"""


@contextmanager
def site_cell(directory: Path, catalog: Catalog, site: Site, mode: str = "spare") -> Iterator[LocalCell]:
    place = directory / str(time.monotonic_ns())
    place.mkdir()
    if mode == "spare":
        bytes_max, members = 64 << 20, "[drills]\nenabled = true\n" + loopback_members(is_http=True)
    else:
        bytes_max, members = 6_000_000, byzantine_members(is_http=True, checkpoint_slots=10)
    if site.description.has_rules:
        members += config_text({"gateway": {"address": f"127.0.0.1:{free_port()}", "service": site.directory}})
    image = site.build(catalog).image_id
    text = CELL.format(
        process=os.getpid(), mode=mode, image=image, images=catalog.directory, request_bytes_max=bytes_max
    )
    cell = LocalCell(write_config(place / "cell.toml", text + members))
    try:
        cell.up()
        yield cell
    finally:
        cell.down(purge=True)


def address_of(cell: LocalCell) -> str:
    return cell.client_addresses[0].text


def spare(cell: LocalCell, *words: str, code: int = 0) -> str:
    done = subprocess.run(
        spare_command(*words, "-c", str(cell.file)), capture_output=True, text=True, timeout=BOOT_TIMEOUT_S
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def require_undisturbed(cell: LocalCell) -> None:
    """No replica has differed or been lost, and all four have equal states."""
    digests = take_checkpoint(cell.config, BOOT_TIMEOUT_S).digests
    assert cell.events("request_disputed", "domain_gone", "domain_suspected", "internal_error") == []
    assert (len(digests), len(set(digests.values()))) == (4, 1)
