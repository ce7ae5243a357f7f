"""Issues and revokes the keys with which deployed proxies and gateways reach the servers of the mode `spare`."""

from collections.abc import Callable

from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.pki import proxies
from replica_manager.admin.pki.distribution import distribute
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.playbook import Report

_FILE = "link.pem"


class LinkKeys:
    """The keys of one kind of unit, one for each host."""

    def __init__(self, config: Config, kind: str, report: Report, *, is_dry_run: bool) -> None:
        """`kind` begins the names of the keys."""
        self._config, self._kind, self._report, self._is_dry_run = config, kind, report, is_dry_run

    def options(self, host: Host, credential: Callable[[str], str]) -> tuple[list[str], dict[str, bytes]]:
        """Return the arguments and the files that give a unit its key. `credential` gives the path of a file."""
        if fault_model(self._config.cell).has_membership:  # A client's TLS key is among its signing files.
            return [], {}
        name, directory = proxies.proxy_name(host.name, self._kind), key_directory(self._config)
        if self._is_dry_run:
            file = next((proxy.file for proxy in proxies.list_proxies(directory) if proxy.name == name), None)
        else:
            file = proxies.ensure_proxy_key(directory, self._config.cell.name, name)
        return ["--link-key", credential(_FILE)], {_FILE: file.read_bytes() if file else b""}

    def revoke(self, host: Host) -> None:
        """Revoke the key of a host that no longer runs the unit, if it has one."""
        name, directory = proxies.proxy_name(host.name, self._kind), key_directory(self._config)
        if not self._is_dry_run and proxies.key_of(directory, name):
            proxies.revoke_proxy_key(directory, self._config.cell.name, name)
            if distribute(self._config):
                self._report(f"warning: not all members know that the key of {host.name} is revoked; deploy again")
