"""Reads a cell file as the hosts will, and lists what belongs on each of them."""

import os
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from agreement.identifiers import MemberId
from replica_manager.admin.fault_model import fault_model
from replica_manager.config.backup_rules import is_remote
from replica_manager.config.decode import decode
from replica_manager.config.defaults import complete, derive_defaults, with_image_defaults
from replica_manager.config.key_files import REVOKED, member_name
from replica_manager.config.loader import parse
from replica_manager.config.paths import BOOTSTRAP_MARK, SERVED_MARK, CellPaths, tpm_path
from replica_manager.config.schema import Config, ResourcesSection, ServerSection
from replica_manager.config.signing_files import party_directory
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import sections, sections_on
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.names import DATA_DIRECTORY, RUNTIME_DIRECTORY, HostNames
from replica_manager.deploy.hosts.settings import is_fencing
from replica_manager.deploy.hosts.sharing import host_files
from replica_manager.deploy.hosts.toml_version import require_toml_1_0
from replica_manager.protocol.addresses import parse_address
from replica_manager.records import replacement
from replica_manager.records.standby_pair import role_file

DRIVER_PACKAGES = {
    "libvirt": ("qemu-system-x86", "qemu-utils", "libvirt-daemon-system"),
    "lxc": ("libvirt-daemon-system", "libvirt-daemon-driver-lxc"),
    "subprocess": (),
}
DEPARTURE_MARGIN_S = 10
"""Added to `crash_ms`, so that a host that was switched off just before its replacement is not reported as alive."""


def host_config(text: str, catalog: Path) -> Config | None:
    """Return the configuration that a host with the images in `catalog` reads from `text`; None if it is invalid."""
    values, report = parse(text)
    if isinstance(section := values.get("cell"), dict) and "speak_at_most" in section:
        section["max_protocol_version"] = section.pop("speak_at_most")  # The file of a member of 0.5.0 may have it.
    config = decode(values, report)
    if any(finding.severity == "error" for finding in report.findings):
        return None
    here = replace(config, hypervisor=replace(config.hypervisor, image_dir=str(catalog)))
    cell = replace(config.cell, runtime_dir=config.cell.runtime_dir or f"{RUNTIME_DIRECTORY}/{config.cell.name}")
    file = HostNames.of(config).cell_file
    hypervisor = replace(config.hypervisor, image_dir=str(file.parent / config.hypervisor.image_dir))
    config = replace(with_image_defaults(here, file, report), cell=cell, hypervisor=hypervisor)
    return derive_defaults(complete(config, file), report)


def require_deployable(config: Config, text: str) -> None:
    """Refuse a cell file that the package's units cannot run. `config` is the `host_config` of `text`.

    Raises:
        DeployError: with the key to change.
    """
    if config.cell.kind != "hosts":
        raise DeployError("this is a one-machine cell", "for a cell of hosts, see `spare init --hosts`")
    require_toml_1_0(text)
    values, _ = parse(text)
    places = {"state_dir": [values["cell"].get("state_dir", "")]}
    if any(server.image for server in config.server):
        places["image_dir"] = [values.get("hypervisor", {}).get("image_dir", "")]
    places["storage"] = [directory for server in values["server"] for directory in server.get("storage", ())]
    places["record"] = list(filter(None, [values["service"].get("record")]))
    places["[backup] directory"] = list(filter(None, [values.get("backup", {}).get("directory")]))
    repository = values.get("backup", {}).get("repository", "")
    is_on_hosts = repository and not is_remote(repository) and not fault_model(config.cell).liars_max
    places["[backup] repository"] = [repository] if is_on_hosts else []
    for key, directories in places.items():
        if not all(map(os.path.isabs, directories)):
            raise DeployError(f"{key} must be an absolute path on the hosts", f"use one below {DATA_DIRECTORY}")
    program = shlex.split(config.cell.fencing)[0] if is_fencing(config) else ""
    if "/" in program and not os.path.isabs(program):
        raise DeployError(f"servers would not find the fencing command {program}", "use its absolute path on the hosts")
    if not Path(config.cell.runtime_dir).is_relative_to(RUNTIME_DIRECTORY):
        raise DeployError(f"the units need a runtime_dir below {RUNTIME_DIRECTORY}", "remove the key")
    has_daemon = any(server.uri not in ("", "qemu:///embed") for server in config.server)
    has_limits = replace(config.resources, swap_mib=0, swap_optional=False) != ResourcesSection()
    if has_daemon and config.hypervisor.driver == "libvirt" and has_limits:
        raise DeployError("[resources] would not limit the domains of a libvirt daemon", "remove `uri`, or the section")


def referenced_files(config: Config) -> Sequence[Path]:
    """Return the files, relative to the cell file, that servers need. Absolute paths are the operator's to provide."""
    commands = (config.alarm.command, config.service.command)
    # With `pbft` and `rebft`, only proxies serve HTTPS. A server with the site's key could pose as one.
    site = () if fault_model(config.cell).has_proxy else (config.http.tls_certificate, config.http.tls_key)
    paths = map(Path, (*site, *(command[0] for command in commands if command)))
    beside = HostNames.of(config).cell_file.parent
    return list(dict.fromkeys(path.relative_to(beside) for path in paths if path.is_relative_to(beside)))


def import_file(config: Config) -> str:
    """Return where a server keeps the state file during a restore."""
    return f"{config.cell.state_dir}/import.state"


def layout_of(config: Config, request: Request, host: str) -> dict[str, Any]:
    """Return the `layout` argument of the role's module for one host."""
    members = sections_on(config, host)
    is_server = any(member.is_server for member in members)
    names, paths = HostNames.of(config), CellPaths.of(config)
    files = [names.cell_file.parent / path for path in referenced_files(config)] if is_server else []
    backups = [config.backup.directory] if is_server and config.backup.directory else []
    private = [*map(str, (paths.state_dir, paths.keys, paths.keys / REVOKED)), *backups]
    # Servers that may lie get neither the authority's key nor the operator's, so they cannot renew or back up.
    is_trusted = not fault_model(config.cell).liars_max
    signing = [] if is_trusted else [party_directory(paths.keys, str(member)) for member in members]
    private += [str(directory) for own in signing for directory in (own.parent, own)]
    shared = [*(str(file.parent) for file in files), *(_catalog_directories(config) if is_server else ())]
    departing = [member for member in sections(config) if _is_replaced(member, request)]
    return {
        "members": {member_name(member): _member_layout(config, request, member) for member in members},
        "cell": names.cell,
        "cell_file": str(names.cell_file),
        "role_file": str(role_file(names.cell, names.cell_file)),
        "claims_file": str(names.claims_file),
        "host_files": host_files(config, host),
        "log_unit": names.unit("logs"),
        "state_dir": str(paths.state_dir),
        "keys_directory": str(paths.keys),
        "image_dir": config.hypervisor.image_dir,
        "incoming": f"{config.hypervisor.image_dir}/.incoming",
        "import_file": import_file(config),
        "bootstrap_mark": str(paths.state_dir / BOOTSTRAP_MARK),
        "served_mark": str(paths.state_dir / SERVED_MARK),
        "state_digest": request.state_digest,
        "files": [*map(str, files), *([import_file(config)] if request.state_file else ())],
        # Parents come first: a directory that is created along the way would get the mode of its child.
        "directories": sorted({DATA_DIRECTORY, str(names.directory), *private, *shared}),
        "private_directories": private,
        "packages": DRIVER_PACKAGES[config.hypervisor.driver] if is_server else (),
        "swap_file": names.swap_file,
        "swap_mib": config.resources.swap_mib if is_server else 0,
        "swap_optional": config.resources.swap_optional,
        "may_downgrade": bool(request.package),
        "timers": names.timers if is_server and is_trusted else (),
        "archiver": {"unit": names.unit("archive"), "secrets": str(names.directory / "backup")},
        "departing": str(departing[0]) if departing else "",
        "departure_s": config.timeouts.crash_ms / 1000 + DEPARTURE_MARGIN_S if departing and is_trusted else 0,
    }


def _is_replaced(member: MemberId, request: Request) -> bool:
    return request.action == "replace" and member_name(member) == request.member


def _catalog_directories(config: Config) -> Iterator[str]:
    if any(server.image for server in config.server):
        yield config.hypervisor.image_dir
    if config.approval.public_key:
        yield f"{config.hypervisor.image_dir}/approvals"


def _member_layout(config: Config, request: Request, member: MemberId) -> dict[str, Any]:
    section, paths = sections(config)[member], CellPaths.of(config)
    kind: Any = "server" if member.is_server else "witness"
    imports = ["--import", import_file(config), "--digest", request.state_digest] if request.state_file else []
    imports += ["--standby", request.standby] if request.standby else []
    names = HostNames.of(config)
    unit = names.member_unit(member)
    return {
        "unit": unit,
        "run_prefix": names.run_prefix(member),
        "state": str(paths.state(kind, member.number)),
        "storage": section.storage if isinstance(section, ServerSection) else [],
        "socket": str(paths.runtime(kind, member.number) / "control.sock"),
        "pause_mark": str(paths.pause_mark(member.number)) if member.is_server else "",
        "standby_notes": str(paths.standby_notes(member.number)) if member.is_server else "",
        "replaced_mark": str(paths.state(kind, member.number) / replacement.MARK),
        "tpm": tpm_path(config, member.number) if config.cell.has_tpms else "",
        "pcrs": config.byzantine.pcrs,
        "can_leave": member.is_server and not fault_model(config.cell).has_membership,
        "address": parse_address(section.private_address).host,
        "bootstrap_arguments": shlex.join(["--bootstrap", *(imports if member.is_server else ())]),
        "is_replacement": _is_replaced(member, request),
        "is_fenced_if_silent": member.is_server and is_fencing(config),
        "confined_unit": names.periodic_unit("renew") if member.is_server else unit,
        "writable": "" if paths.state_dir.is_relative_to(DATA_DIRECTORY) else config.cell.state_dir,
    }
