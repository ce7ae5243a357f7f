"""Installs and removes what writes a cell's backups to its repository: `spare backup --schedule` on each server's host.

With `pbft` and `rebft` nothing is installed. A server with the repository's secrets could change or delete backups.
"""

import base64
import hashlib
import json
from pathlib import Path

from replica_manager.admin.fault_model import fault_model
from replica_manager.config.loader import read_text
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts import workstation
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.names import HostNames
from replica_manager.deploy.hosts.playbook import Report, run_archiver_tasks
from replica_manager.deploy.interface import Options
from replica_manager.state.backups.restic import KEY_FILES, PASSWORD, keys_directory
from replica_manager.system.durable_files import make_mark, remove_mark

INSTALLED_MARK = "has-archivers"
"""In the workstation's key directory, while the servers' hosts may have the repository's secrets."""


def host_keys_directory(config: Config) -> Path:
    """Return where a server's host has the secrets of the repository."""
    return HostNames.of(config).directory / "backup"


def archiver_files(config: Config) -> dict[str, bytes]:
    """Return the secrets that the servers' hosts get, by name; none if they write no backups to a repository.

    Raises:
        DeployError: there is no password.
        OSError: a file cannot be read.
    """
    if not config.backup.repository or fault_model(config.cell).liars_max:
        return {}
    keys = keys_directory(config)
    if not (keys / PASSWORD).is_file():
        hint = "for a new repository, run `spare backup --init`; otherwise put its password into that file"
        raise DeployError(f"the repository's password, {keys / PASSWORD}, is missing", hint)
    return {name: (keys / name).read_bytes() for name in KEY_FILES if (keys / name).exists()}


def deploy_archivers(config: Config, request: Request, options: Options, report: Report) -> bool:
    """Make the servers' hosts run the current archiver, or none. Return whether that took a step.

    Raises:
        DeployError: a secret is missing, a host cannot open the repository, or a step has failed.
    """
    files, names = archiver_files(config), HostNames.of(config)
    mark = key_directory(config) / INSTALLED_MARK
    if config.backup.repository and not files:
        report("note: no server may write backups in this mode; keep `spare backup --schedule` running on this machine")
    if not files and not mark.exists():
        return False
    if not request.dry_run:
        make_mark(mark)
    text = " ".join(f"{name}:{base64.b64encode(content).decode()}" for name, content in files.items())
    package = workstation.find_package(request)
    # Only root can read the digest, and root can read the files too.
    inputs = json.dumps([text, str(read_text(config.path)), package.build if package else ""])
    layout = {
        "cell": names.cell,
        "unit": names.unit("archive"),
        "directory": str(host_keys_directory(config)),
        "cache": f"/var/cache/spare-archive/{names.cell}",
        "digest": hashlib.sha256(inputs.encode()).hexdigest() if files else "",
        "may_downgrade": False,
    }
    has_steps = run_archiver_tasks(list(map(Host.of, config.server)), layout, text, request, options, report)
    if not files and not request.dry_run:
        remove_mark(mark)
    return has_steps
