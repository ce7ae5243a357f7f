"""Fills in the defaults that depend on other values, and makes paths absolute."""

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from agreement.identifiers import MemberId
from images.image_names import stored_image_name
from replica_manager.config.address_plan import plan_addresses
from replica_manager.config.schema import CellSection, Config, HypervisorSection, ServerSection, WitnessSection
from replica_manager.protocol.modes import mode_of
from replica_manager.system.directories import shared_directory

LOOPBACK_PUBLIC_PORT = 7100
"""With `network = "loopback"`, server `i` accepts clients on this port + i. The ports below work the same way."""
LOOPBACK_PRIVATE_PORT = 7200
LOOPBACK_WITNESS_PORT = 7250
LOOPBACK_ADMIN_PORT = 7300
LOOPBACK_FRAMED_PORT = 7400


def complete(config: Config, path: Path) -> Config:
    """Return `config`, which was read from `path`, with all computed defaults filled in.

    Relative paths are resolved against the file's directory. A one-machine cell without `[[server]]` or `[[witness]]`
    sections gets default ones.
    """
    directory = path.resolve().parent
    cell = _complete_cell(config.cell, directory)
    service = msgspec.structs.replace(
        config.service,
        command=_complete_command(config.service.command, directory),
        record=_absolute(config.service.record, directory),
    )
    hypervisor = msgspec.structs.replace(config.hypervisor, image_dir=_image_directory(config, directory))
    http = msgspec.structs.replace(
        config.http,
        tls_certificate=_absolute(config.http.tls_certificate, directory),
        tls_key=_absolute(config.http.tls_key, directory),
    )
    completed = msgspec.structs.replace(
        config,
        cell=cell,
        service=service,
        http=http,
        hypervisor=hypervisor,
        alarm=msgspec.structs.replace(config.alarm, command=_complete_command(config.alarm.command, directory)),
        backup=msgspec.structs.replace(config.backup, directory=_absolute(config.backup.directory, directory)),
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
    names = {stored_image_name(name) for name in (config.service.image, *(one.image for one in config.server)) if name}
    with suppress(OSError):
        if any(names & {entry, entry.rpartition("-")[0]} for entry in os.listdir(shared)):
            return str(shared)
    return beside


def server_count(cell: CellSection) -> int:
    """Return how many servers the cell has."""
    return cell.servers if cell.servers and cell.is_byzantine else mode_of(cell.mode, cell.f).server_count


def _complete_cell(cell: CellSection, directory: Path) -> CellSection:
    witnesses = 0 if cell.is_byzantine else server_count(cell) - 1
    return msgspec.structs.replace(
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
    return msgspec.structs.replace(
        server,
        storage=[_absolute(storage_dir, directory) for storage_dir in storage],
        image=server.image or config.service.image,
        uri=server.uri or config.hypervisor.uri,
    )


def _with_addresses(config: Config) -> Config:
    """Return the one-machine cell `config` with automatically assigned addresses."""
    if config.cell.network == "loopback":
        is_framed_apart = config.service.listen == "http"
        servers = [_on_loopback(server, is_framed_apart=is_framed_apart) for server in config.server]
        witnesses = [_witness_on_loopback(witness) for witness in config.witness]
        return msgspec.structs.replace(config, server=servers, witness=witnesses)
    try:
        plan = plan_addresses(config)
    except ValueError:
        return config  # an id is out of range; `member_rules` reports that
    return msgspec.structs.replace(
        config,
        server=[
            msgspec.structs.replace(
                one,
                public_address=one.public_address or str(plan.public[one.id]),
                framed_address=one.framed_address or (str(plan.framed[one.id]) if plan.framed else ""),
                private_address=one.private_address or str(plan.private[MemberId.server(one.id)]),
            )
            for one in config.server
        ],
        witness=[
            msgspec.structs.replace(
                one, private_address=one.private_address or str(plan.private[MemberId.witness(one.id)])
            )
            for one in config.witness
        ],
    )


def _on_loopback(server: ServerSection, *, is_framed_apart: bool) -> ServerSection:
    framed = _loopback(LOOPBACK_FRAMED_PORT, server.id) if is_framed_apart else ""
    return msgspec.structs.replace(
        server,
        public_address=server.public_address or _loopback(LOOPBACK_PUBLIC_PORT, server.id),
        framed_address=server.framed_address or framed,
        private_address=server.private_address or _loopback(LOOPBACK_PRIVATE_PORT, server.id),
        admin_address=server.admin_address or _loopback(LOOPBACK_ADMIN_PORT, server.id),
    )


def _witness_on_loopback(witness: WitnessSection) -> WitnessSection:
    address = witness.private_address or _loopback(LOOPBACK_WITNESS_PORT, witness.id)
    return msgspec.structs.replace(witness, private_address=address)


def _loopback(first_port: int, member: int) -> str:
    return f"127.0.0.1:{first_port + member}"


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
        return path  # not a valid user name; `effects` reports that


def _volatile_root() -> str:
    """Return a directory on tmpfs if possible: libvirt syncs a file there whenever it suspends or resumes a domain."""
    mounts = (line.split() for line in Path("/proc/mounts").read_text().splitlines())
    in_memory = {fields[1] for fields in mounts if fields[2] == "tmpfs"}
    return "/dev/shm" if "/run" not in in_memory and "/dev/shm" in in_memory else "/run"  # noqa: S108


def _absolute(path: str, directory: Path) -> str:
    return os.path.normpath(directory / _with_home(path)) if path else path
