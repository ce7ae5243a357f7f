"""Removes a cell from its hosts. The role's module `spare_removal` checks each host, and deletes what is listed."""

import base64
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import msgspec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from images.manifest import file_digest, stored_image_name
from replica_manager.admin.operations import prepare_stop
from replica_manager.admin.pki.keys import load_certificate
from replica_manager.config.loader import read_text
from replica_manager.config.paths import CellPaths, key_directory
from replica_manager.config.schema import Config
from replica_manager.deploy.catalog_users import forget_user, with_catalog
from replica_manager.deploy.errors import DeployError, HostUnreachable
from replica_manager.deploy.hosts.archivers import host_keys_directory
from replica_manager.deploy.hosts.cell_file import Host, sections, sections_on
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.followers import HOST_FILE
from replica_manager.deploy.hosts.front.gateways import INSTALLED_FILE
from replica_manager.deploy.hosts.host_keys import AUTHORITY_KEY
from replica_manager.deploy.hosts.host_lists import read_hosts
from replica_manager.deploy.hosts.host_lock import locking_hosts
from replica_manager.deploy.hosts.layout import host_config, referenced_files, require_deployable
from replica_manager.deploy.hosts.names import CELL_UNITS, HostNames
from replica_manager.deploy.hosts.playbook import Report, run_removal
from replica_manager.deploy.hosts.sharing import SYSTEMD, claims_of
from replica_manager.deploy.hosts.workstation import catalog_directory
from replica_manager.deploy.interface import Options
from replica_manager.deploy.member_files import MEMBER_ENTRY
from replica_manager.records.standby_pair import role_file
from replica_manager.state.backups.restic import KEY_FILES, keys_directory
from replica_manager.state.presence import record_presence

STATE_ENTRIES = r"[sw]\d+(\.former-cell-.*)?|log|import\.state|\.spare-.*"
"""What members and deployments create in `state_dir`, apart from `keys`. Nothing else is deleted there."""
_MACHINE_ID = Path("/etc/machine-id")


def undeploy(
    config: Config,
    options: Options,
    report: Report,
    *,
    purge: bool = False,
    left_out: Collection[str] = (),
    dry_run: bool = False,
) -> bool:
    """Stop the cell, and remove its units, settings and secrets from its hosts. Return whether there were any.

    Nothing is changed unless every host can be reached and belongs to this cell. Backups are never deleted.

    Args:
        config: the loaded cell file.
        options: how to reach the hosts.
        report: receives the progress.
        purge: also delete the service's data, the members' keys and logs, and the images.
        left_out: hosts that are not contacted.
        dry_run: only report what would be done.

    Raises:
        DeployError: the removal was refused, or a step failed.
    """
    layouts = removal_layouts(config, purge=purge)
    if unknown := sorted(set(left_out) - layouts.keys()):
        raise DeployError(f"the cell has no host {unknown[0]}", f"its hosts are {', '.join(layouts)}")
    hosts = {name: host for name, host in _hosts(config).items() if name not in left_out}
    if not hosts:
        raise DeployError("every host is left out", "name only those that are lost")
    with locking_hosts(config, options, dry_run=dry_run, left_out=left_out):
        if not (purge or dry_run):
            prepare_stop(config, report)
        try:
            has_steps = run_removal(hosts, layouts, Request(str(config.path), dry_run=dry_run), options, report)
        except HostUnreachable as error:
            without = " ".join(f"--without {name}" for name in error.hosts)
            raise DeployError(str(error), f"check that the host is up; if it is lost, add {without}") from error
    if purge and not dry_run:
        record_presence(config, report, has_state=False)
        forget_user(with_catalog(config, catalog_directory(Request(str(config.path)), config)))
    for name in left_out:
        report(f"warning: {name} was left out. If it returns, it still has the cell's units, keys and data")
    return has_steps


def _hosts(config: Config) -> dict[str, Host]:
    """Return the SSH destinations of the members' hosts, and of those that run only a gateway, front or follower."""
    hosts = {section.host: Host.of(section) for section in sections(config).values()}
    known = {*hosts, *(host.name for host in hosts.values())}
    files = [key_directory(config) / name for name in (INSTALLED_FILE, HOST_FILE)]
    others = [host for file in files for host in read_hosts(file)]
    return hosts | {host.name: host for host in others if host.name not in known}


def removal_layouts(local: Config, *, purge: bool) -> dict[str, dict[str, Any]]:
    """Return the `layout` argument of the module for each host. `local` is the cell file as this machine reads it.

    Raises:
        DeployError: this is no cell of hosts, or this machine is not its workstation.
    """
    text, keys = str(read_text(local.path)), key_directory(local)
    config = host_config(text, Path(local.hypervisor.image_dir)) or local
    require_deployable(config, text)
    # The keys prove that the hosts' data is this cell's, and they are the copy that remains.
    if keys == CellPaths.of(config).keys or not (keys / "authority.crt").exists():
        hint = "run the command on the workstation, in the directory from which the cell was deployed"
        raise DeployError(f"the cell's keys are not in {local.path.parent / 'keys'}", hint)
    public = load_certificate(keys / "authority.crt").public_key()
    names, beside = HostNames.of(config), local.path.parent
    copies = {names.cell_file.parent / path: beside / path for path in referenced_files(config)}
    copies[CellPaths.of(config).keys / AUTHORITY_KEY] = keys / AUTHORITY_KEY
    secrets = {host_keys_directory(config) / name: keys_directory(local) / name for name in KEY_FILES}
    copies |= secrets
    common = {
        "cell": names.cell,
        "purge": purge,
        "swap_file": names.swap_file,
        "authority": base64.b64encode(public.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).decode(),
        "workstation": _MACHINE_ID.read_text() if _MACHINE_ID.exists() else "",
        "copies": {str(there): file_digest(here) for there, here in copies.items() if here.is_file()},
        "gateway_cell_file": str(names.directory / "gateway/cell.toml"),
        "member_cell_files": [str(HostNames(names.cell, slot).cell_file) for slot in (0, 1)],
        "server_addresses": [server.private_address for server in config.server],
        "repository_secrets": [*map(str, secrets)],
    }
    return {name: common | _layout(config, name) for name in _hosts(local)}


def _layout(config: Config, host: str) -> dict[str, Any]:
    """Return the units and paths to remove from one host, and details of its members if it has any."""
    names = HostNames.of(config)
    paths = [*map(str, names.directories)]
    members = sections_on(config, host)
    if not members:  # the names of slot 0 may belong to another cell there
        return {"units": {"other": [unit.format(names.cell) for unit in CELL_UNITS]}, "paths": paths, "member": None}
    units = {
        "other": names.units,
        "witnesses": [names.member_unit(member) for member in members if not member.is_server],
        "servers": [names.member_unit(member) for member in members if member.is_server],
        "slice": [names.slice],
    }
    paths += [f"{names.run_prefix(member)}.toml" for member in members]
    paths.append(str(role_file(names.cell, names.cell_file)))
    own = CellPaths.of(config)
    runtimes = [own.runtime("server", member.number) for member in members if member.is_server]
    details = {
        "sockets": [str(path.relative_to(own.runtime_dir) / "control.sock") for path in runtimes],
        "cell_file": str(names.cell_file),
        "claims_file": str(names.claims_file),
        "claims": msgspec.to_builtins(claims_of(config, host)),
        "state_entries": STATE_ENTRIES,
        "member_entries": MEMBER_ENTRY,
        "images": "|".join(_image_patterns(config)),
    }
    return {"units": units, "paths": [f"{SYSTEMD}/{names.slice}", *paths], "member": details}


def _image_patterns(config: Config) -> Iterator[str]:
    """Yield patterns for every version of the images that the cell file names."""
    for image in sorted({stored_image_name(name) for server in config.server for name in server.images}):
        yield rf"{re.escape(re.sub('-[0-9a-f]{12,}$', '', image))}-[0-9a-f]{{12}}(\.lock)?"
