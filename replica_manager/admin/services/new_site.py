"""Creates the files of a new site from a shipped description."""

import os
import re
import tomllib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from images.services.compiler import source_files
from images.services.gateway import GATEWAY_DIRECTORY_NAME, SIGNING_KEY, public_keys, secret_names
from images.services.schema import DESCRIPTION_FILE, TEMPLATES
from images.services.secrets import SECRETS_DIRECTORY_NAME, ensure_secrets
from replica_manager.admin.services.description_check import CELL_FILE, load_description
from replica_manager.admin.services.errors import ServiceError

_CELL_NAME_CHARACTERS_MAX: Final = 24

_CELL: Final = """\
# A cell on this machine: two servers and a witness, which tolerate one fault.
# docs/reference/configuration.md lists every key; `spare cell check` finds mistakes.
[cell]
name = "{cell}"

[service]
# Built from service.toml by `spare image build .`
image = "{image}"
listen = "http"
# Correct replicas of an unmodified service may differ now and then.
determinism = "best-effort"

[http]
# Tell the service each client's address and scheme, and remove forged ones.
forwarded_headers = true
# List the machines that run `spare proxy` or a load balancer.
# trusted_proxies = ["192.0.2.0/24"]
# For HTTPS, see docs/front-door.md.
# tls_certificate = "certificate.pem"
# tls_key = "key.pem"

[hypervisor]
# "libvirt": virtual machines. "lxc": containers, faster and less isolated.
driver = "{driver}"
{isolation}
[limits]
# The largest upload: 64 MiB.
request_bytes_max = 67108864

[timeouts]
# A replica that is this much slower than another one is suspected.
stall_start_ms = 2000
"""
_GATEWAY: Final = """
[gateway]
# Clients connect here. The gateway also sends the service's mail and makes its outside calls.
address = "{address}"
"""


@dataclass(frozen=True, slots=True)
class NewSite:
    """The files of a new site, and the URL at which clients will reach it."""

    files: tuple[Path, ...]
    url: str
    missing_secrets: tuple[Path, ...] = ()
    """The API keys and passwords that the operator must provide for the gateway."""
    has_gateway: bool = False
    """Whether `spare cell up` starts a gateway at `url`, so that `proxy_command` is not needed."""

    @property
    def proxy_command(self) -> str:
        """The command that serves the cell at `url`."""
        return f"spare proxy --listen {urlsplit(self.url).netloc}"


def create_site(
    directory: Path, template: str, driver: str, adapt: Callable[[str], str] = str, url: str = ""
) -> NewSite:
    """Write the shipped description `template`, its files, a cell file and secrets into `directory`.

    `adapt` may change the text of the cell file, which describes a cell on this machine. `url` replaces that of the
    description.

    Raises:
        ServiceError: one of these files exists; nothing was written.
        OSError: the directory cannot be written.
    """
    source = TEMPLATES / template
    service = load_description(source / DESCRIPTION_FILE)
    isolation = 'isolation = "none"\n' if driver == "subprocess" else ""
    cell = _CELL.format(cell=cell_name(directory, template), image=service.name, driver=driver, isolation=isolation)
    contents = {directory / path.relative_to(source): path.read_bytes() for path in source_files(source)}
    cell = adapt(cell)
    if url:
        contents[directory / DESCRIPTION_FILE] = _with_url(
            contents[directory / DESCRIPTION_FILE].decode(), url
        ).encode()
    has_gateway = service.has_rules and "kind" not in tomllib.loads(cell)["cell"]  # hosts have another default
    cell += _GATEWAY.format(address=urlsplit(service.url).netloc) if has_gateway else ""
    contents[directory / CELL_FILE] = cell.encode()
    existing = [str(path) for path in contents if os.path.lexists(path)]
    if existing:
        verb = "exists" if len(existing) == 1 else "exist"
        raise ServiceError(f"{', '.join(existing)} already {verb}; nothing was written.", "Name another directory.")
    for path in contents:
        path.parent.mkdir(parents=True, exist_ok=True)
    for path, content in contents.items():
        with path.open("xb") as file:
            file.write(content)
    secrets = directory / SECRETS_DIRECTORY_NAME
    own = secrets / GATEWAY_DIRECTORY_NAME
    wanted = [*(secrets / name for name in service.secrets), *[own / SIGNING_KEY] * service.has_rules]
    generated = [path for path in wanted if not path.exists()]
    ensure_secrets(secrets, service.secrets)
    if service.has_rules:
        public_keys(secrets)
    missing = tuple(own / name for name in secret_names(service) if not (own / name).exists())
    return NewSite((*contents, *generated), url or service.url, missing, has_gateway)


def _with_url(description: str, url: str) -> str:
    if "url" in tomllib.loads(description):  # top-level keys come first
        return re.sub(r"(?m)^url = .*", f'url = "{url}"', description, count=1)
    return re.sub(r"(?m)^name = .*", f'\\g<0>\nurl = "{url}"', description, count=1)


def cell_name(directory: Path, fallback: str) -> str:
    """Name the cell after its directory, so that two sites on one machine have different cells."""
    name = re.sub(r"[^a-z0-9]+", "-", directory.resolve().name.lower()).lstrip("-0123456789")
    return name[:_CELL_NAME_CHARACTERS_MAX].rstrip("-") or fallback
