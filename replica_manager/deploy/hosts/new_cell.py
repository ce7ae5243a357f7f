"""Creates the directory of a new cell, for a sample image or a service template."""

import json
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from images.fabric_image import FABRIC_ORDERER
from images.recipe import load_recipe, recipe_names
from images.services.schema import template_names
from replica_manager.config.byzantine_rules import REQUEST_BYTES_LIMIT
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import Host, require_valid, spread
from replica_manager.deploy.hosts.front.gateways import client_name, gateway_hosts
from replica_manager.protocol.modes import TPM_MODES
from replica_manager.services.description_check import CELL_FILE
from replica_manager.services.new_site import NFS_PORT, cell_name, create_site, with_swap
from replica_manager.system.manual import locate_pages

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
_USUAL_MEMORY_MIB = 512
"""Of a domain, for an image that has no recipe here."""
_RUBIS = """\
listen = "http"
# The time at which the auctions in the image begin.
clock_start_us = 1700000000000000
"""
_FABRIC = f"""
[limits]
# Just above the largest envelope: {REQUEST_BYTES_LIMIT >> 20} MiB, which is the most that this mode allows.
request_bytes_max = {REQUEST_BYTES_LIMIT}

[byzantine]
# The proxy of each orderer organization has its own key. `spare deploy` uses the first name on a single machine.
clients = ["proxy", "org1", "org2", "org3"]
"""
_BYZANTINE_UPLOAD = f"""\
# The largest upload: {REQUEST_BYTES_LIMIT >> 20} MiB, which is the most that this mode allows.
request_bytes_max = {REQUEST_BYTES_LIMIT}
"""
_ONLY_FOR_MODE_SPARE = re.compile(r"\[updates\]\n#.*\napplied_timeout_ms = .*\n\n|(#.*\n)?stall_max_ms = .*\n")
LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"
_FRONT = """
# Clients connect here; see docs/operate/address.md#set-up-a-front.
[front]
{domains}{address}{port}{hosts}"""
_ACME = f"""\
# `spare deploy` gets the certificates from Let's Encrypt, and so accepts its terms of service:
# https://letsencrypt.org/repository/. To use your own files, set `certificate` and `key` instead.
acme_directory = "{LETS_ENCRYPT}"
"""


class NewFront(NamedTuple):
    """The options of `spare init` for [front]."""

    domains: Sequence[str]
    address: str = ""
    hosts: Sequence[Host] = ()
    nfs_allow: Sequence[str] = ()
    """If not empty, the front is one for NFS."""


class Placement(NamedTuple):
    """Where a new cell runs. `create_cell` describes the fields."""

    hosts: Sequence[Host]
    exposes_metrics: bool
    mode: str
    slot: int
    front: NewFront | None

    @property
    def url(self) -> str:
        """The site's URL if it has an HTTPS front, or else the empty string."""
        return f"https://{self.front.domains[0]}" if self.front and not self.front.nfs_allow else ""

    def apply(self, text: str, *, is_database: bool = False) -> str:
        """Adapt the text of a new one-machine cell in the default mode."""
        if self.mode in TPM_MODES and '\ndeterminism = "best-effort"' in text:
            message = f"this service needs best-effort determinism, which {self.mode} lacks; nothing was written"
            raise DeployError(message, "use --mode pbft or --mode rebft")
        if self.mode != "spare":
            text = text.replace(
                "two servers and a witness", f"{'three' if self.mode in TPM_MODES else 'four'} servers", 1
            )
            text = text.replace("[cell]\n", f'[cell]\nmode = "{self.mode}"\n', 1)
            text = re.sub(r"# The largest upload: .*\nrequest_bytes_max = .*\n", _BYZANTINE_UPLOAD, text)
            text = _ONLY_FOR_MODE_SPARE.sub("", text)
        if self.hosts:
            text = spread(text, self.hosts, self.exposes_metrics, self.slot)
        return _with_front(text, self.front, is_database=is_database) if self.front else text


def create_cell(
    directory: Path,
    service: str,
    driver: str,
    hosts: Sequence[Host],
    exposes_metrics: bool = False,
    mode: str = "spare",
    slot: int = 0,
    front: NewFront | None = None,
    *,
    concurrent_writers: bool = False,
    locale: str | None = None,
) -> Sequence[Path]:
    """Write a cell file, and the files of a service template. Return the new files.

    Args:
        directory: created if it is missing.
        service: the name of a sample image or of a template.
        driver: how domains run.
        hosts: empty for a cell on this machine.
        exposes_metrics: whether other machines can reach the members' `admin_address`.
        mode: `spare`, or one in which servers may lie.
        slot: the cell's slot on the hosts.
        front: the site's names and address, if it gets a front.
        concurrent_writers: the value of that key, for the template `postgresql`.
        locale: that of the database, for a template with PostgreSQL.

    Raises:
        DeployError, ServiceError: the hosts are unsuitable, or a file exists. Nothing was written.
        OSError: the directory cannot be written.
    """
    placement = Placement(hosts, exposes_metrics, mode, slot, front)

    def place(text: str) -> str:
        if concurrent_writers:
            text = text.replace("concurrent_writers = false", "concurrent_writers = true")
        return placement.apply(text, is_database=service == "postgresql")

    if service in template_names():
        return create_site(directory, service, driver, place, placement.url, locale).files
    if locale is not None:
        raise DeployError(f"the sample {service} has no choice of locale; nothing was written", "omit --locale")
    text = _CELL.format(
        cell=cell_name(directory, service),
        image=service,
        service=_RUBIS if service.startswith("rubis") else "",
        driver=driver,
        isolation='isolation = "none"\n' if driver == "subprocess" else "",
    )
    if service == FABRIC_ORDERER:
        if mode not in ("pbft", "rebft") or front is not None:
            message = f"{service} needs servers that may lie, and no front; nothing was written"
            raise DeployError(message, "use --mode pbft or --mode rebft, without --domain")
        text += _FABRIC
    memory_mib = load_recipe(service).memory_mib if service in recipe_names() else _USUAL_MEMORY_MIB
    text, path = with_swap(place(text), memory_mib), directory / CELL_FILE
    if os.path.lexists(path):
        raise DeployError(f"{path} already exists; nothing was written", "name another directory")
    directory.mkdir(parents=True, exist_ok=True)
    with path.open("x", encoding="utf-8") as file:
        file.write(locate_pages(text))
    return (path,)


def _with_front(text: str, front: NewFront, *, is_database: bool) -> str:
    """Add [front] to the text of a cell of hosts."""
    # The comments of a template describe a cell that clients reach directly.
    text = re.sub(r"# List the machines that run .*\n(#.*\n)*", "", text)
    text += _FRONT.format(
        domains=f"domains = {json.dumps(list(front.domains), ensure_ascii=False)}\n" if front.domains else "",
        address=f"address = {json.dumps(front.address, ensure_ascii=False)}\n" if front.address else "",
        hosts=f"hosts = {json.dumps(list(map(str, front.hosts)))}\n" if front.hosts else "",
        port="postgresql_port = 5432\n" if is_database else "",
    )
    networks = json.dumps(list(front.nfs_allow), ensure_ascii=False)
    text += f"nfs_port = {NFS_PORT}\nnfs_allow = {networks}\n" if front.nfs_allow else _ACME
    if '\nmode = "' in text:
        clients = json.dumps([client_name(number) for number in range(len(front.hosts))])
        text += f"\n[byzantine]\n# The proxy on each front host has its own key.\nclients = {clients}\n"
    elif not front.nfs_allow:
        text = text.replace("# Clients connect to public_address", "# The front connects to framed_address")
    gateway_hosts(require_valid(text))
    return text
