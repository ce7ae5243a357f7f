"""The workstation's lists of the hosts that may have a gateway's or follower's secrets.

Nothing else names such a host once the cell file has dropped it. So each list has a copy, which outlasts its deletion.
"""

from collections.abc import Sequence
from pathlib import Path

from images.typed_text import NotText, decode_text
from replica_manager.config.key_files import MADE
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.system.durable_files import remove_mark, replace_file, sync_directory


def read_hosts(file: Path) -> list[Host]:
    """Return the hosts in `file`, or else in its copy. Raises `OSError` or `DeployError`."""
    for path in (file, _copy_of(file)):
        if path.exists():
            try:
                return [Host.parse(line) for line in decode_text(path.read_bytes()).split()]
            except NotText as error:
                raise DeployError(f"{path} {error}", error.hint) from error
    return []


def write_hosts(file: Path, hosts: Sequence[Host]) -> None:
    """Store the list, or delete it if it is empty. Raises `OSError`."""
    text = "".join(f"{host}\n" for host in hosts)
    for path in (_copy_of(file), file):
        if not hosts and path.exists():
            remove_mark(path)
        elif hosts and not (path.exists() and path.read_text() == text):
            path.parent.mkdir(mode=0o700, exist_ok=True)
            sync_directory(file.parent)
            replace_file(path, text.encode())


def _copy_of(file: Path) -> Path:
    return file.parent / MADE / file.name
