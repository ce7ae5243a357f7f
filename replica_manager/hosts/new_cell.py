"""Creates the directory of a new cell, for a sample image or a service template."""

import os
from collections.abc import Sequence
from pathlib import Path

from images.services.schema import template_names
from replica_manager.admin.services.description_check import CELL_FILE
from replica_manager.admin.services.new_site import cell_name, create_site
from replica_manager.hosts.cell_file import Host, spread
from replica_manager.hosts.errors import DeployError

_CELL = """\
# A cell on this machine: two servers and a witness, which tolerate one fault.
# docs/reference/configuration.md lists every key; `spare cell check` finds mistakes.
[cell]
name = "{cell}"

[service]
image = "{image}"
{service}
[hypervisor]
# "libvirt": virtual machines. "lxc": containers, faster and less isolated.
driver = "{driver}"
{isolation}"""
_RUBIS = """\
listen = "http"
# The time at which the auctions in the image begin.
clock_start_us = 1700000000000000
"""


def create_cell(
    directory: Path,
    service: str,
    driver: str,
    hosts: Sequence[Host],
    exposes_metrics: bool = False,
    mode: str = "spare",
    slot: int = 0,
) -> Sequence[Path]:
    """Write a cell file, and the files of a service template. Return the new files.

    Args:
        directory: created if it is missing.
        service: the name of a sample image or of a template.
        driver: how domains run.
        hosts: empty for a cell on this machine.
        exposes_metrics: whether other machines can reach the members' `admin_address`.
        mode: `spare`, `pbft` or `rebft`.
        slot: the cell's slot on the hosts.

    Raises:
        DeployError, ServiceError: the hosts are unsuitable, or a file exists. Nothing was written.
        OSError: the directory cannot be written.
    """

    def place(text: str) -> str:
        if mode != "spare":
            text = text.replace("two servers and a witness", "four servers", 1)
            text = text.replace("[cell]\n", f'[cell]\nmode = "{mode}"\n', 1)
        return spread(text, hosts, exposes_metrics, slot) if hosts else text

    if service in template_names():
        return create_site(directory, service, driver, place).files
    text = _CELL.format(
        cell=cell_name(directory, service),
        image=service,
        service=_RUBIS if service.startswith("rubis") else "",
        driver=driver,
        isolation='isolation = "none"\n' if driver == "subprocess" else "",
    )
    text, path = place(text), directory / CELL_FILE
    if os.path.lexists(path):
        raise DeployError(f"{path} already exists; nothing was written", "name another directory")
    directory.mkdir(parents=True, exist_ok=True)
    with path.open("x", encoding="utf-8") as file:
        file.write(text)
    return (path,)
