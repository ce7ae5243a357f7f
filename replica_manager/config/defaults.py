"""Fills in the defaults that depend on other values or on the image, and makes paths absolute."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from agreement.identifiers import MemberId
from images.manifest import Manifest, stored_image_name
from replica_manager.config.address_plan import AddressPlan, Endpoint, plan_addresses
from replica_manager.config.backup_rules import is_remote
from replica_manager.config.findings import Report
from replica_manager.config.schema import (
    BackupSection,
    CellSection,
    Config,
    HypervisorSection,
    ServerSection,
    WitnessSection,
)
from replica_manager.protocol.modes import mode_of
from replica_manager.system.directories import shared_directory
lazy from images.catalog import Catalog
lazy from images.errors import ImageError
lazy from images.releases import may_keep_stale_data

MIB = 1024 * 1024
LOOPBACK_PUBLIC_PORT = 7100
"""With `network = "loopback"`, server `i` accepts clients on this port + i. The ports below work the same way."""
LOOPBACK_PRIVATE_PORT = 7200
LOOPBACK_WITNESS_PORT = 7250
LOOPBACK_ADMIN_PORT = 7300
LOOPBACK_FRAMED_PORT = 7400
PROXY_DEADLINE_S: Final = 30.0
"""The shortest default, which also applies to a service without a timeout."""
TPM_DEVICE: Final = "/dev/tpmrm0"
TPM_CHECKPOINT_SLOTS: Final = 10
"""A proposal lists its server's statements since the last checkpoint. This keeps that list near 1 kB."""
STOPPED_REFRESH_UPDATES, STOPPED_REFRESH_BYTES = 5_000, 32 * MIB
"""Each refresh of a stopped passive replica costs a boot. These many updates still take only seconds to apply."""
_TIMEOUT: Final = ("service", "request_timeout_s")
_LIMIT: Final = ("timeouts", "execution_limit_ms")
_UNANSWERED: Final = ("timeouts", "unanswered_ms")
_INTERVAL: Final = ("recovery", "interval_s")


def complete(config: Config, path: Path) -> Config:
    """Return `config`, which was read from `path`, with all computed defaults filled in.

    Relative paths are resolved against the file's directory. A one-machine cell without `[[server]]` or `[[witness]]`
    sections gets default ones.
    """
    directory = path.resolve().parent
    cell = _complete_cell(config.cell, directory)
    service = replace(
        config.service,
        command=_complete_command(config.service.command, directory),
        record=_absolute(config.service.record, directory),
    )
    hypervisor = replace(config.hypervisor, image_dir=_image_directory(config, directory))
    http = replace(
        config.http,
        tls_certificate=_absolute(config.http.tls_certificate, directory),
        tls_key=_absolute(config.http.tls_key, directory),
    )
    files = {key: _absolute(getattr(config.front, key), directory) for key in ("certificate", "key", "acme_ca_file")}
    completed = replace(
        config,
        front=replace(config.front, **files),
        cell=cell,
        service=service,
        http=http,
        hypervisor=hypervisor,
        alarm=replace(config.alarm, command=_complete_command(config.alarm.command, directory)),
        recovery=replace(config.recovery, host_command=_complete_command(config.recovery.host_command, directory)),
        backup=_complete_backup(config.backup, directory),
        server=[_complete_server(server, config, cell, directory) for server in _servers(config)],
        witness=_witnesses(config, cell),
        path=path.resolve(),
    )
    return _with_addresses(completed) if cell.kind == "one-machine" else completed


def _image_directory(config: Config, directory: Path) -> str:
    """Return the catalog of the cell.

    An image that was built without a configuration is in the data directory. The default falls back to that place if
    it has an image of the cell and there is no catalog beside the file.
    """
    beside = _absolute(config.hypervisor.image_dir, directory)
    if config.hypervisor.image_dir != HypervisorSection().image_dir or os.path.exists(beside):
        return beside
    shared = shared_directory() / "images"
    images = [config.service.image, *(server.image for server in config.server)]
    names = {stored_image_name(name) for name in images if name}
    with suppress(OSError):
        if any(names & {entry, entry.rpartition("-")[0]} for entry in os.listdir(shared)):
            return str(shared)
    return beside


def server_count(cell: CellSection) -> int:
    """Return how many servers the cell has."""
    return cell.servers if cell.servers and cell.is_byzantine else mode_of(cell.mode, cell.f).server_count


def _complete_cell(cell: CellSection, directory: Path) -> CellSection:
    witnesses = 0 if cell.is_byzantine else server_count(cell) - 1
    return replace(
        cell,
        witnesses=witnesses if cell.witnesses is None else cell.witnesses,
        state_dir=_absolute(cell.state_dir, directory),
        runtime_dir=_absolute(cell.runtime_dir or _default_runtime_dir(cell.name), directory),
    )


def _complete_command(command: list[str], directory: Path) -> list[str]:
    """Make the executable's path absolute if it contains a slash. A bare name is left for lookup in `PATH`."""
    if command and "/" in command[0]:
        return [_absolute(command[0], directory), *command[1:]]
    return command


def _servers(config: Config) -> list[ServerSection]:
    if config.server or config.cell.kind != "one-machine":
        return list(config.server)
    return [ServerSection(id=number) for number in range(server_count(config.cell))]


def _witnesses(config: Config, cell: CellSection) -> list[WitnessSection]:
    if config.witness or config.cell.kind != "one-machine":
        return list(config.witness)
    return [WitnessSection(id=number) for number in range(cell.witnesses or 0)]


def _complete_server(server: ServerSection, config: Config, cell: CellSection, directory: Path) -> ServerSection:
    storage = server.storage or [f"{cell.state_dir}/s{server.id}/a", f"{cell.state_dir}/s{server.id}/b"]
    return replace(
        server,
        storage=[_absolute(storage_dir, directory) for storage_dir in storage],
        image=server.image or config.service.image,
        uri=server.uri or config.hypervisor.uri,
        tpm=_absolute(server.tpm, directory) or (TPM_DEVICE if cell.has_tpms and cell.kind == "hosts" else ""),
    )


def _with_addresses(config: Config) -> Config:
    """Return the one-machine cell `config` with automatically assigned addresses."""
    is_loopback = config.cell.network == "loopback"
    try:
        plan = _loopback_plan(config) if is_loopback else plan_addresses(config)
    except ValueError:
        return config  # an id is out of range; `member_rules` reports that
    servers = []
    for server in config.server:
        admin = str(_loopback(LOOPBACK_ADMIN_PORT, server.id)) if is_loopback else ""
        addressed = replace(
            server,
            public_address=server.public_address or str(plan.public[server.id]),
            framed_address=server.framed_address or (str(plan.framed[server.id]) if plan.framed else ""),
            private_address=server.private_address or str(plan.private[MemberId.server(server.id)]),
            admin_address=server.admin_address or admin,
        )
        servers.append(addressed)
    witnesses = [
        replace(witness, private_address=witness.private_address or str(plan.private[MemberId.witness(witness.id)]))
        for witness in config.witness
    ]
    return replace(config, server=servers, witness=witnesses)


def _loopback_plan(config: Config) -> AddressPlan:
    servers = [server.id for server in config.server]
    witnesses = [witness.id for witness in config.witness]
    public = {number: _loopback(LOOPBACK_PUBLIC_PORT, number) for number in servers}
    framed = {number: _loopback(LOOPBACK_FRAMED_PORT, number) for number in servers}
    private = {MemberId.server(number): _loopback(LOOPBACK_PRIVATE_PORT, number) for number in servers}
    private |= {MemberId.witness(number): _loopback(LOOPBACK_WITNESS_PORT, number) for number in witnesses}
    return AddressPlan(public, framed if config.service.listen == "http" else {}, private)


def _loopback(first_port: int, member: int) -> Endpoint:
    return Endpoint("127.0.0.1", first_port + member)


def _default_runtime_dir(name: str) -> str:
    """Return the default `runtime_dir`.

    Root uses the shared directory. Another user does so only if it already holds this cell or is writable, and the
    user's private directory for the cell does not exist.
    """
    user = os.geteuid()
    shared, own = f"{_volatile_root()}/spare", f"/dev/shm/spare-{user}/{name}"  # noqa: S108
    is_shared = os.path.exists(f"{shared}/{name}") or os.access(shared, os.W_OK)
    return f"{shared}/{name}" if user == 0 or (is_shared and not os.path.exists(own)) else own


def _with_home(path: str) -> str:
    try:
        return os.path.expanduser(Path(path))
    except ValueError:
        return path  # not a valid user name; `value_rules` reports that


def _volatile_root() -> str:
    """Return a directory on tmpfs if possible: libvirt syncs a file there whenever it suspends or resumes a domain."""
    mounts = (line.split(b" ") for line in Path("/proc/mounts").read_bytes().split(b"\n"))
    in_memory = {fields[1] for fields in mounts if fields[2:3] == [b"tmpfs"]}
    return "/dev/shm" if b"/run" not in in_memory and b"/dev/shm" in in_memory else "/run"  # noqa: S108


def _complete_backup(rules: BackupSection, directory: Path) -> BackupSection:
    repository = rules.repository if is_remote(rules.repository) else _absolute(rules.repository, directory)
    return replace(rules, directory=_absolute(rules.directory, directory), repository=repository)


def _absolute(path: str, directory: Path) -> str:
    return os.path.normpath(directory / _with_home(path)) if path else path


def derive_defaults(config: Config, report: Report) -> Config:
    """Return `config` with the defaults that follow from other settings."""
    if config.cell.has_tpms and not report.is_given(("byzantine", "checkpoint_slots")):
        config = replace(config, byzantine=replace(config.byzantine, checkpoint_slots=TPM_CHECKPOINT_SLOTS))
    if not config.cell.is_byzantine and mode_of(config.cell.mode, 1).is_baseline:
        config = replace(config, recovery=replace(config.recovery, interval_s=0))  # It would always be overdue.
    return _derive_refreshes(_derive_weight(derive_sizes(config, report), report), report)


def _derive_refreshes(config: Config, report: Report) -> Config:
    """Refresh stopped passive replicas rarely, but leave most of the buffer for the updates during their boot."""
    if config.cell.passive_mode != "stopped":
        return config
    updates = config.updates
    defaults = {
        "refresh_updates_max": min(STOPPED_REFRESH_UPDATES, updates.buffer_entries_max // 4),
        "refresh_bytes_max": min(STOPPED_REFRESH_BYTES, updates.buffer_bytes_max // 4),
    }
    omitted = {key: max(1, value) for key, value in defaults.items() if not report.is_given(("updates", key))}
    return replace(config, updates=replace(updates, **omitted))


def _derive_weight(config: Config, report: Report) -> Config:
    """A file that sets only `cpu_weight_background` means it for recoveries too."""
    given = [report.is_given(("hypervisor", key)) for key in ("cpu_weight_background", "cpu_weight_recovery")]
    if given != [True, False]:
        return config
    weight = config.hypervisor.cpu_weight_background
    return replace(config, hypervisor=replace(config.hypervisor, cpu_weight_recovery=weight))


def derive_sizes(config: Config, report: Report) -> Config:
    """Return `config` with every size limit that the file omits raised enough for the largest request."""

    def at_least(section: str, key: str, needed: int) -> int:
        value: int = getattr(getattr(config, section), key)
        return value if report.is_given((section, key)) else max(value, needed)

    request = config.limits.request_bytes_max
    # The update of an upload is as large as the upload, and the reply may repeat it.
    frame = at_least("limits", "frame_bytes_max", 2 * request + MIB)
    limits = replace(
        config.limits,
        frame_bytes_max=frame,
        lag_bytes_max=at_least("limits", "lag_bytes_max", 8 * frame),
        spool_bytes_max=at_least("limits", "spool_bytes_max", 8 * frame),
    )
    buffer = at_least("updates", "buffer_bytes_max", 4 * frame)
    updates = replace(config.updates, buffer_bytes_max=buffer)
    return replace(config, limits=limits, updates=updates)


_KEPT_HINT = (
    'write mode = "spare" and remove determinism; or write server = "replaceable" in service.toml and build the image '
    "again, which declares that the server keeps no data in memory and does no work between requests"
)


def with_image_defaults(config: Config, path: Path, report: Report) -> Config:
    """Return `config`, which was read from `path`, with the generic adapter's defaults if its images use that adapter.

    Images are looked up in this machine's catalog. If none is found, the ordinary defaults apply.
    """
    completed = complete(config, path)
    manifests = _manifests(completed)
    if not report.is_given(_INTERVAL) and (image := _unfit_for_recoveries(completed, manifests)):
        config = replace(config, recovery=replace(config.recovery, interval_s=0))
        message = f"no recoveries are scheduled, because one could erase data in {image}, an image of 0.5.0 or earlier"
        report.warning(_INTERVAL, message, "set this key once the cell runs a rebuilt image; until then, write 0")
    request_s = max((manifest.request_timeout_s or 0 for manifest in manifests), default=0)
    command_s = max((manifest.command_timeout_s or 0 for manifest in manifests), default=0)
    config = with_service_timeouts(config, request_s, command_s, report)
    if not manifests or not all(manifest.has_generic_adapter for manifest in manifests):
        return config
    service, http = config.service, config.http
    if not report.is_given(("service", "listen")):
        service = replace(service, listen="http")
    elif service.listen != "http":
        message = "the image wraps an HTTP service, and only the HTTP port checks requests and removes forged headers"
        report.error(("service", "listen"), message, 'write listen = "http"')
    if not report.is_given(("service", "determinism")):
        service = replace(service, determinism="best-effort")
    is_fit = config.cell.mode == "spare" and service.determinism == "best-effort"
    if not is_fit and any(manifest.keeps_server is True for manifest in manifests):
        message = 'the image has a kept server, which needs mode = "spare" and determinism = "best-effort"'
        report.error(("service", "image"), message, _KEPT_HINT)
    if not report.is_given(("http", "forwarded_headers")):
        http = replace(http, forwarded_headers=True)
    times = config.timeouts
    if not report.is_given(("timeouts", "stall_max_ms")):  # A dispute waits for passive replicas, which must restart.
        times = replace(times, stall_max_ms=max(times.stall_max_ms, times.execution_limit_ms))
    return replace(config, service=service, http=http, timeouts=times)


def may_keep_server(config: Config) -> bool:
    """Return whether the service has a kept server, or its images are not there to tell."""
    manifests = _manifests(config)
    return any(manifest.keeps_server is True for manifest in manifests) if manifests else not config.service.command


def _manifests(config: Config) -> list[Manifest]:
    names = {image for server in config.server for image in server.images}
    if not names or (config.hypervisor.driver == "subprocess" and config.service.command):
        return []
    catalog = Catalog(Path(config.hypervisor.image_dir))
    found = []
    for name in names:
        with suppress(ImageError, OSError, ValueError):  # the image is on another host, or its boot reports the error
            found.append(catalog.resolve(name, is_fault_injection_allowed=True))
    return [image.manifest for image in found]


def _unfit_for_recoveries(config: Config, manifests: list[Manifest]) -> str:
    """Return the id of an image that the cell may be running, and that must get no recovery unasked; or "".

    The whole catalog counts, because a cell runs the image of its last roll-out, whichever name its file has.
    """
    is_wrapped = any(manifest.has_generic_adapter for manifest in manifests)
    images = Catalog(Path(config.hypervisor.image_dir)).list() if is_wrapped else ()
    return next((image.image_id for image in images if may_keep_stale_data(image)), "")


def with_service_timeouts(config: Config, image_timeout_s: int, command_timeout_s: int, report: Report) -> Config:
    """Return `config` with the timeouts that its file omits. The image's values are 0 if they are unknown.

    Each timeout must outlast the one before it:

        the adapter ends a request          T = request_timeout_s
        a server reports `not_serving`      unanswered_ms = 2 T
        the proxy gives up                  3 T
        a domain is stopped                 execution_limit_ms = 4 T

    A request may wait for one that times out and for the restart after it, and is repeated if a timer has
    disturbed it.
    """
    if report.is_given(_UNANSWERED) and not report.is_given(("timeouts", "slow_request_ms")):
        config = replace(config, timeouts=replace(config.timeouts, slow_request_ms=config.timeouts.unanswered_ms))
    timeout_s = config.service.request_timeout_s or image_timeout_s
    if not timeout_s:
        return config
    if timeout_s < image_timeout_s:
        message = f"{timeout_s} is less than the image's request_timeout_s = {image_timeout_s}"
        report.error(_TIMEOUT, message, f"write {image_timeout_s}, or remove this key")
    timeout_ms, times = 1000 * timeout_s, config.timeouts
    limit_ms = max(4 * timeout_ms, 1000 * command_timeout_s + 2 * timeout_ms)
    if not report.is_given(_LIMIT):
        times = replace(times, execution_limit_ms=max(times.execution_limit_ms, limit_ms))
    elif times.execution_limit_ms < limit_ms:
        complain = report.error if times.execution_limit_ms <= timeout_ms else report.warning
        message = f"a domain may be stopped before its adapter has ended a request (request_timeout_s = {timeout_s})"
        complain(_LIMIT, message, f"write at least {limit_ms}, or remove this key")
    if not report.is_given(_UNANSWERED):
        times = replace(times, unanswered_ms=max(times.unanswered_ms, 2 * timeout_ms))
    elif times.unanswered_ms <= timeout_ms:
        message = f"a request that ends within request_timeout_s = {timeout_s} can raise the alarm not_serving"
        report.warning(_UNANSWERED, message, "remove this key, unless that is intended")
    return replace(config, service=replace(config.service, request_timeout_s=timeout_s), timeouts=times)


def proxy_deadline_s(config: Config) -> float:
    """Return the default of `spare proxy --deadline-s`."""
    return max(PROXY_DEADLINE_S, 3.0 * config.service.request_timeout_s)
