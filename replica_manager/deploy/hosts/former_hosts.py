"""Takes the keys from the host that a member has left. Its data stays, because it may be needed.

A revocation shuts the member's own key out. In the mode `spare`, a server's host also has the authority's key, with
which it could certify a new one. Such a host is therefore remembered, and tried again, until it has been reached.
"""

from hashlib import sha256
from pathlib import Path
from typing import Any

from agreement.identifiers import MemberId
from images.manifest import file_digest
from replica_manager.admin.fault_model import fault_model
from replica_manager.config.key_files import OPERATORS_AUTHORITY, member_files
from replica_manager.config.paths import CellPaths, key_directory
from replica_manager.config.schema import Config
from replica_manager.config.signing_files import party_directory
from replica_manager.deploy.errors import HostsFailed
from replica_manager.deploy.hosts.cell_file import Host, sections, title
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.host_keys import AUTHORITY_KEY
from replica_manager.deploy.hosts.layout import host_config
from replica_manager.deploy.hosts.names import HostNames
from replica_manager.deploy.hosts.playbook import Report, run_former_host_tasks
from replica_manager.deploy.interface import Options
from replica_manager.system.durable_files import make_mark, remove_mark, sync_directory
from replica_manager.system.path_checks import complete_glob

DIRECTORY = "member-hosts"
"""In the workstation's key directory: an empty file `MEMBER,DESTINATION` for each host with a member's keys."""


def remember_hosts(config: Config) -> None:
    """Note the members' present hosts, before the cell file names others."""
    (directory := key_directory(config) / DIRECTORY).mkdir(mode=0o700, exist_ok=True)
    sync_directory(directory.parent)
    for member, section in sections(config).items():
        make_mark(directory / f"{member},{Host.of(section)}")


def clear_former_hosts(config: Config, text: str, options: Options, report: Report) -> bool:
    """Erase the keys on the hosts that members have left. Return False if one remains that can pose as a member.

    `config` is the cell file as the workstation reads it, and the cell runs with its `text`.
    """
    remember_hosts(config)
    present, is_clear = {member: Host.of(section) for member, section in sections(config).items()}, True
    for mark in complete_glob(key_directory(config), f"{DIRECTORY}/[sw][0-9]*,*"):
        name, _, destination = mark.name.partition(",")
        member, host = (MemberId.server if name[0] == "s" else MemberId.witness)(int(name[1:])), Host.parse(destination)
        if present.get(member) == host:
            continue
        try:
            if member not in present or present[member].name != host.name:  # or else only the user has changed
                layout = _layout(config, text, member, host)
                run_former_host_tasks(host, layout, Request(str(config.path)), options, report)
        except HostsFailed as error:
            if member.is_server and not fault_model(config.cell).liars_max:
                report(f"warning: {host.name} keeps the authority's key, and can pose as any member: {error}")
                report(f"each `spare deploy` tries to erase it; if that host no longer exists, delete {mark}")
                is_clear = False
                continue
            report(f"note: the keys of {title(member)} stay on {host.name}, but the cell no longer accepts them")
        remove_mark(mark)
    return is_clear


def _layout(local: Config, text: str, member: MemberId, host: Host) -> dict[str, Any]:
    """Return the `layout` of the role's operation `disown`. Digests tell a host what is whose, and reveal no key."""
    config = host_config(text, Path(local.hypervisor.image_dir)) or local
    keys, there, names = key_directory(local), CellPaths.of(config).keys, HostNames.of(config)

    def digests(files: list[Path]) -> dict[str, str]:
        return {str(there / file.name): file_digest(file) for file in files if file.exists()}

    staying = [other for other, section in sections(config).items() if Host.of(section).name == host.name]
    servers = [other for other in sections(config) if other.is_server]
    has_server = any(other.is_server for other in staying)
    # Only present hosts have this file. The key alone would not tell, if another workstation has replaced it.
    cell_file = {str(names.cell_file): sha256(text.encode()).hexdigest()}
    return {
        "of_cell": digests([keys / OPERATORS_AUTHORITY, keys / AUTHORITY_KEY]),
        "of_member": digests([member_files(keys, member).key]) | ({} if staying else cell_file),
        "of_servers": digests([member_files(keys, server).key for server in servers]),
        "member": {
            "units": [names.member_unit(member), *[names.unit("logs")] * (not staying)],
            "secrets": [str(member_files(there, member).key), str(party_directory(there, str(member)))],
        },
        "server": {
            "units": [] if has_server else [*names.timers, names.unit("archive")],
            "secrets": [] if has_server else [str(there / AUTHORITY_KEY), str(names.directory / "backup")],
        },
    }
