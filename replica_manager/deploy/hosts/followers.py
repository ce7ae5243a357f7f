"""Installs and removes the follower of a standby on hosts.

The follower copies a primary's updates to its standby. It belongs to the standby, and runs with that cell's release. It
decides what the standby applies, so with `pbft` and `rebft` its host must run no server of either cell. It gets no key
of an operator or an authority.
"""

import gzip
import io
import tarfile
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec

from agreement.pbft.membership import FOLLOWER
from replica_manager.admin.byzantine.reconfiguration import refresh_keys
from replica_manager.admin.cell_view import look_at_servers
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.pki.distribution import distribute
from replica_manager.admin.pki.operators import ensure_follower, follower_file, revoke_follower
from replica_manager.config.key_files import DEFAULT_OPERATOR, HANDOVERS, MEMBERSHIP, REVOKED
from replica_manager.config.loader import read_text
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.config.signing_files import party_directory
from replica_manager.deploy.errors import DeployError, HostUnreachable
from replica_manager.deploy.hosts import workstation
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.facts import Package, Request
from replica_manager.deploy.hosts.front.gateways import CREDENTIAL_BYTES_MAX, server_hosts, unit_tasks
from replica_manager.deploy.hosts.front.installation import Unit
from replica_manager.deploy.hosts.host_lists import read_hosts, write_hosts
from replica_manager.deploy.hosts.playbook import Report, run_gateway_tasks
from replica_manager.deploy.interface import Options
from replica_manager.records.standby_pair import StandbyError, as_primary, as_standby, other_cell
from replica_manager.system.path_checks import complete_glob

HOST_FILE = "follower-host"
"""In the standby's key directory: the SSH destination of the host that may have the follower's keys."""


def follower_host(primary: Config, standby: Config) -> Host:
    """Return where the follower runs. Raises `DeployError` if there is no host that can be trusted with it."""
    chosen = standby.standby.follower_host
    if not fault_model(standby.cell).liars_max:
        return Host.parse(chosen) if chosen else Host.of(standby.server[0])
    hint = f'name a host that runs no server: follower_host = "HOST" in [standby] of {standby.path}'
    if not (chosen := chosen or next(iter((*standby.front.hosts, *standby.gateway.hosts)), "")):
        raise DeployError(f'the follower has no host with mode = "{standby.cell.mode}"', hint)
    if (host := Host.parse(chosen)).name in server_hosts(primary) | server_hosts(standby):
        raise DeployError(f"{host.name} runs a server, which could take the follower's key and forge updates", hint)
    return host


def follower_files(primary: Config, standby: Config) -> dict[str, bytes]:
    """Return the follower's copies of the two cells' directories, by path. Raises `OSError`."""
    pair = as_standby(standby)
    assert pair is not None
    # Only a promotion reads this flag. It is set after the follower's start, and is no reason for a restart.
    files = {"standby/spare.primary.json": msgspec.json.encode(msgspec.structs.replace(pair, is_lossless=False))}
    for role, config in (("primary", primary), ("standby", standby)):
        keys = key_directory(config)
        paths = _key_files(config, may_sign=config is standby)
        own = {str(path.relative_to(keys)): path.read_bytes() for path in paths}
        own[DEFAULT_OPERATOR] = follower_file(keys, standby.cell.name).read_bytes()
        revocations = complete_glob(keys / REVOKED, "[!.]*")
        own |= {f"{REVOKED}/{file.name}": b"" for file in revocations}  # only the names are read
        files |= {f"{role}/keys/{name}": content for name, content in own.items()}
        files[f"{role}/spare.toml"] = str(read_text(config.path)).encode()
    return files


def _key_files(config: Config, *, may_sign: bool) -> Iterator[Path]:
    keys = key_directory(config)
    yield keys / "authority.crt"
    if fault_model(config.cell).has_membership:
        yield from (keys / name for name in (MEMBERSHIP, HANDOVERS) if (keys / name).exists())
        yield from party_directory(keys, FOLLOWER).iterdir() if may_sign else ()


def followers_of(config: Config, request: Request, options: Options, report: Report) -> list[Follower]:
    """Return the followers that copy from or to a cell, or that have yet to be removed.

    Raises:
        ConfigError, DeployError, StandbyError: the other cell's file cannot be read, or the host is unsuitable.
    """
    found = []
    if (pair := as_primary(config)) and pair.phase == "following":
        found.append(Follower(config, other_cell(config, pair), request, options, report))
    if (pair := as_standby(config)) and (pair.phase == "following" or read_hosts(key_directory(config) / HOST_FILE)):
        try:
            primary = other_cell(config, pair)
        except StandbyError:
            if pair.phase == "following":
                raise
            primary = None
        found.append(Follower(primary, config, request, options, report))
    return found


class Follower:
    """The follower of one standby. Its methods raise `DeployError`, `KeysError` and `OSError`."""

    def __init__(
        self, primary: Config | None, standby: Config, request: Request, options: Options, report: Report
    ) -> None:
        """`request` is that of the cell that is being deployed. `primary` is None if its directory was deleted."""
        self._primary, self._standby, self._cells = primary, standby, [*filter(None, (primary, standby))]
        self._request, self._options, self._report = request, options, report
        self._mark, self._is_own = key_directory(standby) / HOST_FILE, Path(request.cell_file) == standby.path
        self._phase = pair.phase if (pair := as_standby(standby)) else "detached"
        is_wanted = self._phase == "following" and all(cell.cell.kind == "hosts" for cell in self._cells)
        self._host = follower_host(primary, standby) if primary and is_wanted else None

    def converge(self) -> bool:
        """Install, update or remove the follower, as the standby's phase requires. Return whether that took a step."""
        if self._primary and self._host:
            try:
                return self._deploy(self._primary, self._host)
            except HostUnreachable as error:
                if self._is_own:
                    raise
                self._report(f"warning: the follower was left as it is: {error}")
                return True
        if (host := self._installed()) is None or self._phase in ("creating", "promoting"):
            return False
        if self._phase == "promoted" and self._primary and _may_serve(self._primary):
            self._report(f"note: the follower stays, to stop cell {self._primary.cell.name} if its servers return")
            return self._deploy(self._primary, host)  # its copy of the record must have the promotion
        return self.remove()

    def _deploy(self, primary: Config, host: Host) -> bool:
        name, former = self._standby.cell.name, self._installed()
        if has_moved := former is not None and former.name != host.name:
            if fault_model(self._standby.cell).has_membership and not self._request.dry_run:
                refresh_keys(self._standby, [FOLLOWER], self._report)  # The former host could forge updates.
            self.remove()
        if not self._request.dry_run:
            write_hosts(self._mark, [host])
            for config in self._cells:
                ensure_follower(key_directory(config), config.cell.name, name)
        has_keys = all(follower_file(key_directory(cell), name).exists() for cell in self._cells)
        unit = Unit("follower", {"cells.tar": _archive(follower_files(primary, self._standby) if has_keys else {})}, {})
        # A deployment of the primary must not change the release of a standby's server on that host.
        package = workstation.find_package(self._request) if self._is_own and self._host else None
        return self._run(host, "start", [unit], package) or has_moved

    def remove(self) -> bool:
        """Remove the unit with its keys, and revoke its certificates. Return whether it was installed."""
        if (host := self._installed()) is None:
            return False
        name = self._standby.cell.name
        try:
            self._run(host, "remove", [])
        except HostUnreachable:
            self._report(f"warning: {host.name} cannot be reached; if it returns, disable spare-follower@{name} there")
        if not self._request.dry_run:
            for config in self._cells:
                revoke(config, name, self._report)
            write_hosts(self._mark, [])
        return True

    def _installed(self) -> Host | None:
        return next(iter(read_hosts(self._mark)), None)

    def _run(self, host: Host, action: str, units: list[Unit], package: Package | None = None) -> bool:
        tasks = unit_tasks(self._standby, self._request, action, units, () if units else ("follower",), package)
        return run_gateway_tasks(host, *tasks, self._request, self._options, self._report)[0]


def revoke(config: Config, standby: str, report: Report) -> None:
    """Shut the follower of `standby` out of a cell's management ports. Raises `KeysError`."""
    revoke_follower(key_directory(config), config.cell.name, standby)
    if distribute(config):
        report(f"note: some members of cell {config.cell.name} have yet to learn that the follower's key is revoked")


def _may_serve(former: Config) -> bool:
    """Return whether a server of a former primary may not know of the promotion."""
    if not (pair := as_primary(former)) or pair.phase != "promoted" or pair.is_fenced:
        return False
    answers = look_at_servers(former).answers.values()
    return sum(answer.is_retired for answer in answers) < len(former.server)


def _archive(files: Mapping[str, bytes]) -> bytes:
    """Pack the files as a compressed tar file. Equal files give equal bytes, so only a change restarts the unit."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for name in sorted(files):
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(files[name]), 0o600
            archive.addfile(entry, io.BytesIO(files[name]))
    # Each handover repeats all retired keys. `tar` recognizes the compression.
    if len(packed := gzip.compress(content.getvalue(), mtime=0)) > CREDENTIAL_BYTES_MAX:
        largest = max(files, key=lambda name: len(files[name]))
        message = f"the follower's files exceed systemd's limit of 1 MB; the largest is {largest}"
        raise DeployError(message, "detach the standby, and restore that cell from a backup to shorten its handovers")
    return packed
