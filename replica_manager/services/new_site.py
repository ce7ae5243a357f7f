"""Creates the files of a new site from a shipped description."""

import os
import re
import tomllib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from exec_wrapper.errors import UsageError
from exec_wrapper.stores.sql_servers import locale_name
from images.services.compiler import source_files
from images.services.gateway import GATEWAY_DIRECTORY_NAME, SIGNING_KEY, public_keys, secret_names
from images.services.schema import DESCRIPTION_FILE, OWNER_PASSWORD, TEMPLATES
from images.services.secrets import SECRETS_DIRECTORY_NAME, ensure_secrets
from replica_manager.config.byzantine_rules import POSTGRES_CLIENT, REQUEST_BYTES_LIMIT
from replica_manager.services.description_check import CELL_FILE, load_description
from replica_manager.services.errors import ServiceError
from replica_manager.system.manual import locate_pages

_CELL_NAME_CHARACTERS_MAX: Final = 24
POSTGRES_PORT: Final = 6432
"""In the suggested commands. Port 5432 is often taken on a machine that has `psql`."""
NFS_PORT: Final = 2049

_CELL_START: Final = """\
# A cell on this machine: two servers and a witness, which tolerate one fault.
# docs/reference/configuration.md lists every key; `spare cell check` finds mistakes.
[cell]
name = "{cell}"

[service]
# Built from service.toml by `spare image build .`
image = "{image}"\
"""
_DOMAIN_SECTIONS: Final = """
[hypervisor]
# "libvirt": virtual machines. "lxc": containers, faster and less isolated.
driver = "{driver}"
{isolation}"""
_CELL: Final = f"""\
{_CELL_START}
listen = "http"
# Correct replicas of an unmodified service may differ now and then.
determinism = "best-effort"

[http]
# Tell the service each client's address and scheme, and remove forged ones.
forwarded_headers = true
# List the machines that run `spare proxy` or a load balancer.
# trusted_proxies = ["192.0.2.0/24"]
# For HTTPS, see docs/operate/address.md.
# tls_certificate = "certificate.pem"
# tls_key = "key.pem"
{_DOMAIN_SECTIONS}
[limits]
# The largest upload: 64 MiB.
request_bytes_max = 67108864

[timeouts]
# A replica that is this much slower than another one is suspected.
stall_start_ms = 2000
"""
_RESTART_TIME: Final = """\
# In a dispute, a passive replica must start the application and vote within this time.
stall_max_ms = 120000
"""
_DATABASE_CELL: Final = f"""\
{_CELL_START}
# The proxy wraps its clients' statements in HTTP requests.
listen = "http"
# If correct replicas disagree on a statement, only its transaction fails.
determinism = "best-effort"
# Queries that a replica executes at the same time.
lanes = 4
# false: every transaction is serializable. true: transactions write at the same time, with PostgreSQL's own
# isolation levels, which suits applications that were written for PostgreSQL. Restart the proxy after a change.
concurrent_writers = false
# Without concurrent writers, a slow transaction that reads and then writes may have to retry after SQLSTATE 40001.
# If the application cannot retry, set readers_keep_turn = true. Writers then wait for such a transaction.
# As in service.toml, for a proxy on a host that lacks the image.
request_timeout_s = {{timeout_s}}
{_DOMAIN_SECTIONS}
[limits]
# Large transactions and results travel in parts of up to 4 MiB.
request_bytes_max = {REQUEST_BYTES_LIMIT}

[updates]
# A passive replica may need minutes for a bulk load or a new index.
applied_timeout_ms = {{timeout_s}}000

[timeouts]
# A replica that is this much slower than another one is suspected. The limit grows after slow statements.
stall_start_ms = 5000
stall_max_ms = 300000
# A replica that loads a snapshot builds its indexes at the end.
state_ms = {{timeout_s}}000
"""
_NFS_CELL: Final = f"""\
{_CELL_START}
# Only the proxy connects to the servers.
listen = "framed"
{_DOMAIN_SECTIONS}
[timeouts]
# A replica that is this much slower than another one is suspected. Removing a large file takes time.
stall_start_ms = 5000
"""
_CLIENTS: Final = """
[byzantine]
# `spare deploy` starts a proxy as the first client. `spare proxy --{client}-listen` is the second.
clients = ["proxy", "{client}"]
"""
SWAP_PER_DOMAIN_MEMORY: Final = 4
_SWAP: Final = """
[resources]
# Passive replicas give their memory back through a swap file, which then holds the service's data and secrets.
# Keep it at {factor} times a domain's memory_mib; see docs/install.md#passive-replicas.
swap_mib = {size_mib}
# A host gets no swap file if it has this much swap space already, or is unsuitable for one.
swap_optional = true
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
    """Whether `spare deploy` starts a gateway at `url`, so that `proxy_command` is not needed."""
    keeps_server: bool | None = None
    """None if the service is a database or a file server."""

    @property
    def proxy_command(self) -> str:
        """The command that serves the cell at `url`."""
        return f"spare proxy --listen {urlsplit(self.url).netloc}"


def _withdrawn(declaration: re.Match[str]) -> str:
    """A copy gets other code than the example, so only its owner can declare its server replaceable."""
    return re.sub(r"(?m)^(?=server|reads)", "# ", declaration[0])


def create_site(
    directory: Path,
    template: str,
    driver: str,
    adapt: Callable[[str], str] = str,
    url: str = "",
    locale: str | None = None,
) -> NewSite:
    """Write the shipped description `template`, its files, a cell file and secrets into `directory`.

    `adapt` may change the text of the cell file, which describes a cell on this machine. `url` and `locale` replace
    those of the description.

    Raises:
        ServiceError: one of these files exists, or the locale is unsuitable; nothing was written.
        OSError: the directory cannot be written.
    """
    source = TEMPLATES / template
    service = load_description(source / DESCRIPTION_FILE)
    # A catalog may be shared, and `spare deploy` must not take the image of a site with another front key.
    image = f"{cell_name(directory, template)}-{service.name}" if service.nfs else service.name
    cell = (_NFS_CELL if service.nfs else _DATABASE_CELL if service.served_database else _CELL).format(
        cell=cell_name(directory, template),
        image=image,
        driver=driver,
        isolation=_isolation(driver),
        timeout_s=service.request_timeout_s,
    )
    contents = {directory / path.relative_to(source): path.read_bytes() for path in source_files(source)}
    cell = with_swap(adapt(cell), service.memory_mib)
    description = locate_pages(contents[directory / DESCRIPTION_FILE].decode())
    description = description.replace(f'name = "{service.name}"', f'name = "{image}"', 1)
    client = "nfs" if service.nfs else POSTGRES_CLIENT if service.served_database else ""
    description = re.sub(r'(?m)^server = "replaceable"\n(reads = .*\n)?', _withdrawn, description)
    if url and not client:
        description = _with_url(description, url)
    if locale is not None:
        description = _with_locale(description, locale)
    contents[directory / DESCRIPTION_FILE] = description.encode()
    given = tomllib.loads(cell)["cell"]
    has_gateway = service.has_rules and "kind" not in given  # hosts have another default
    cell += _CLIENTS.format(client=client) if client and "mode" in given and "kind" not in given else ""
    cell += _GATEWAY.format(address=urlsplit(service.url).netloc) if has_gateway else ""
    contents[directory / CELL_FILE] = locate_pages(cell).encode()
    require_absent(contents)
    for path in contents:
        path.parent.mkdir(parents=True, exist_ok=True)
    for path, content in contents.items():
        with path.open("xb") as file:
            file.write(content)
    secrets = directory / SECRETS_DIRECTORY_NAME
    own = secrets / GATEWAY_DIRECTORY_NAME
    wanted = [secrets / name for name in service.secrets]
    if service.has_rules:
        wanted.append(own / SIGNING_KEY)
    generated = [path for path in wanted if not path.exists()]
    ensure_secrets(secrets, service.secrets)
    if service.has_rules:
        public_keys(secrets)
    missing = tuple(own / name for name in secret_names(service) if not (own / name).exists())
    is_kept = None if client else load_description(directory / DESCRIPTION_FILE).is_kept
    return NewSite((*contents, *generated), url or service.url, missing, has_gateway, is_kept)


def with_swap(text: str, memory_mib: int) -> str:
    """Make the text of a new cell ask for swap space, if the cell has hosts and passive replicas of this size."""
    cell = tomllib.loads(text)["cell"]
    if cell.get("kind") != "hosts" or cell.get("mode", "spare") not in ("spare", "rebft", "reminbft"):
        return text
    section = _SWAP.format(factor=SWAP_PER_DOMAIN_MEMORY, size_mib=SWAP_PER_DOMAIN_MEMORY * memory_mib)
    return text.replace("\n[hypervisor]\n", f"{section}\n[hypervisor]\n", 1)


def require_absent(paths: Iterable[Path]) -> None:
    """Raise `ServiceError` if one of the files of a new site exists."""
    if existing := [str(path) for path in paths if os.path.lexists(path)]:
        verb = "exists" if len(existing) == 1 else "exist"
        raise ServiceError(f"{', '.join(existing)} already {verb}; nothing was written.", "Name another directory.")


def container_cell(name: str, driver: str, address: str, adapt: Callable[[str], str] = str) -> str:
    """Return the file of a cell for the image `name`. On one machine, `spare deploy` alone serves it at `address`."""
    cell = adapt(_CELL.format(cell=name, image=name, driver=driver, isolation=_isolation(driver)) + _RESTART_TIME)
    if "kind" not in tomllib.loads(cell)["cell"]:
        cell += _GATEWAY.format(address=address) + "always = true\n"
    return locate_pages(cell)


def _isolation(driver: str) -> str:
    return 'isolation = "none"\n' if driver == "subprocess" else ""


def client_steps(template: str, domain: str = "") -> list[str]:
    """Like `database_steps`, but for an NFS server they lead to a mount."""
    if (nfs := load_description(TEMPLATES / template / DESCRIPTION_FILE).nfs) is None:
        return database_steps(template, domain)
    if domain:
        return [mount_command(domain, NFS_PORT, nfs.export)]
    return [
        f"spare proxy --nfs-listen 127.0.0.1:{NFS_PORT}  # keeps running; continue in another terminal",
        mount_command("127.0.0.1", NFS_PORT, nfs.export),
    ]


def mount_command(host: str, port: int, export: str) -> str:
    """Return the Linux command that mounts an export without asking a portmapper."""
    host = f"[{host}]" if ":" in host else host
    options = f"vers=3,proto=tcp,port={port},mountport={port},mountproto=tcp,nosuid,nodev"
    return f"mount -t nfs -o {options} {host}:{export} /mnt"


def database_steps(template: str, domain: str = "") -> list[str]:
    """Return the commands that lead from a running cell to a `psql` prompt; none if `template` serves no database.

    `domain` is the name of the cell's front, if it has one.
    """
    if (name := load_description(TEMPLATES / template / DESCRIPTION_FILE).served_database) is None:
        return []
    psql = f"PGPASSWORD=$(cat {SECRETS_DIRECTORY_NAME}/{OWNER_PASSWORD}) psql"
    if domain:
        tls = "sslmode=verify-full sslrootcert=/etc/ssl/certs/ca-certificates.crt"
        return [f"{psql} 'host={domain} user={name} {tls}'"]
    return [
        f"spare proxy --postgres-listen 127.0.0.1:{POSTGRES_PORT}  # keeps running; continue in another terminal",
        f"{psql} -h 127.0.0.1 -p {POSTGRES_PORT} -U {name}",
    ]


def _with_url(description: str, url: str) -> str:
    if "url" in tomllib.loads(description):  # top-level keys come first
        return re.sub(r"(?m)^url = .*", f'url = "{url}"', description, count=1)
    return re.sub(r"(?m)^name = .*", f'\\g<0>\nurl = "{url}"', description, count=1)


def _with_locale(description: str, locale: str) -> str:
    if "postgresql" not in tomllib.loads(description):
        raise ServiceError("this template has no PostgreSQL database; nothing was written.", "Omit --locale.")
    try:
        setting = f'locale = "{locale_name(locale)}"'
    except UsageError as error:
        raise ServiceError(f"{error}; nothing was written.", "Correct --locale.") from error
    comment = "# How text is sorted. A backup loads only under the locale with which it was taken."
    return re.sub(r"(?m)^\[postgresql\].*", f"\\g<0>\n{comment}\n{setting}", description, count=1)


def cell_name(directory: Path, fallback: str) -> str:
    """Name the cell after its directory, so that two sites on one machine have different cells."""
    name = re.sub(r"[^a-z0-9]+", "-", directory.resolve().name.lower()).lstrip("-0123456789")
    return name[:_CELL_NAME_CHARACTERS_MAX].rstrip("-") or fallback
