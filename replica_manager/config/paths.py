"""The locations of a cell's files and sockets, and the marker files that say who owns a directory.

Persistent files are below `state_dir`. Files that are needed only while the processes run are below `runtime_dir`.
"""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from agreement.identifiers import MemberId
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.system.directories import data_directory
from replica_manager.system.durable_files import make_mark

OWNER_MARK = ".spare-cell"
"""Marks a directory that `spare deploy` created. Cell state is deleted only from marked directories."""
SERVED_MARK = ".spare-served"
"""Marks the state directory of a cell that has served. Its logs may contain acknowledged requests."""
BOOTSTRAP_MARK = ".spare-bootstrap"
"""Marks the state directory until a new cell was seen to serve. It is empty if the cell may begin empty."""
CATCHING_UP_MARK = ".spare-catching-up"
"""Marks the state directory from a start after a crash until the cell serves. The disks may lag behind the logs."""
FORMER_PREFIX = "former-"
"""Begins the names of the logs and disks that `former_state` keeps while a new cell loads a state file."""
SOCKET_PATH_BYTES_MAX = 107
"""Source: unix(7). `sun_path` holds 108 bytes, including the terminating NUL."""

HYPERVISOR_DIRECTORY = "hv"
"""Name of a server's libvirt directory, below its runtime directory."""

MemberKind = Literal["server", "witness", "proxy"]


@dataclass(frozen=True, slots=True)
class CellPaths:
    """The files of one cell on this machine."""

    state_dir: Path
    runtime_dir: Path

    @classmethod
    def of(cls, config: Config) -> CellPaths:
        """Return the paths of a loaded (complete) configuration."""
        return cls(Path(config.cell.state_dir), Path(config.cell.runtime_dir))

    def runtime(self, kind: MemberKind, member: int) -> Path:
        """Return the directory of a member's sockets; mode 0700."""
        return self.runtime_dir / f"{kind[0]}{member}"

    def state(self, kind: MemberKind, member: int) -> Path:
        """Return the directory of a member's persistent files."""
        return self.state_dir / f"{kind[0]}{member}"

    def state_disk(self, kind: MemberKind, member: int) -> Path:
        """Return the disk image that is mounted on the member's state directory if `state_disk_mib` is set."""
        return self.state_dir / f"{kind[0]}{member}.ext4"

    def pause_mark(self, server: int) -> Path:
        """Return the file that keeps a server paused. It is not in the server's state, so a bootstrap leaves it."""
        return self.state_dir / f".spare-paused-s{server}"

    def window_note(self, server: int) -> Path:
        """Return the file with a server's window of vulnerability. A bootstrap renews no host, so it leaves that."""
        return self.state_dir / f".spare-window-s{server}"

    def standby_notes(self, server: int) -> Path:
        """Return the file that exists while a server of the default mode belongs to a standby."""
        return self.state("server", server) / "applier" / "notes.json"

    def control_socket(self, server: int) -> Path:
        """Return the socket on which the server accepts operator commands."""
        return self.runtime("server", server) / "control.sock"

    def member_socket(self, member: MemberId) -> Path:
        """Return the control socket of a server or witness."""
        return self.runtime("server" if member.is_server else "witness", member.number) / "control.sock"

    def maintenance_mark(self, member: MemberId) -> Path:
        """Return the file that a member leaves after a planned stop, and that its next process removes."""
        return self.state("server" if member.is_server else "witness", member.number) / "planned-stop"

    def software_tpm(self, server: int) -> Path:
        """Return the socket of the `swtpm` that a one-machine cell starts for a server."""
        return self.runtime_dir / "tpms" / f"s{server}"

    def hypervisor_root(self, server: int) -> Path:
        """Return the root of the server's private libvirt: `qemu:///embed`, or a libvirtd for containers."""
        return self.runtime("server", server) / HYPERVISOR_DIRECTORY

    @property
    def log_directory(self) -> Path:
        """The directory of the event files, the audit logs, and the output of processes and domains."""
        return self.state_dir / "log"

    def log(self, kind: MemberKind, member: int) -> Path:
        """Return the file that receives the member's standard output and standard error."""
        return self.log_directory / f"{kind}-{member}.log"

    def console(self, domain: str) -> Path:
        """Return the file that receives the domain's console output."""
        return self.log_directory / f"{domain}.console"

    def event_file(self, server: int) -> Path:
        """Return the server's event file, which has one JSON document per line."""
        return self.log_directory / f"events-{server}.jsonl"

    def audit_log(self, server: int) -> Path:
        """Return the server's audit log: a hash chain of role and membership changes."""
        return self.log_directory / f"audit-{server}.log"

    def audit_head(self, server: int) -> Path:
        """Return the file that names the last audit record known to be on disk."""
        return self.log_directory / f"audit-{server}.head"

    def audit_files(self, member: MemberId) -> tuple[Path, Path]:
        """Return the audit log and the head file of a server or witness."""
        log = self.audit_log(member.number)
        log = log if member.is_server else log.with_name(f"witness-{log.name}")
        return log, log.with_suffix(".head")

    def member_event_file(self, member: MemberId) -> Path:
        """Return the event file of a server or witness."""
        return self.event_file(member.number) if member.is_server else self.witness_event_file(member.number)

    def witness_event_file(self, witness: int) -> Path:
        """Return the witness's event file."""
        return self.log_directory / f"witness-events-{witness}.jsonl"

    @property
    def supervisor_log(self) -> Path:
        """The file that receives the supervisor's standard output and standard error."""
        return self.log_directory / "keeper.log"

    @property
    def supervisor_event_file(self) -> Path:
        """The supervisor's event file."""
        return self.log_directory / "keeper-events.jsonl"

    @property
    def supervisor_record(self) -> Path:
        """The file that identifies the supervisor process."""
        return self.runtime_dir / "keeper.json"

    @property
    def gateway_settings(self) -> Path:
        """The rules and secrets of a one-machine cell's gateway. The file exists only while there is a gateway."""
        return self.runtime("proxy", 0) / "gateway.json"

    @property
    def keys(self) -> Path:
        """The directory of the cell's keys and certificates; mode 0700."""
        return self.state_dir / "keys"

    @property
    def saved_digests(self) -> Path:
        """The directory with the digests of saved machines, unless the image catalog is trusted with them."""
        return self.state_dir / ".spare-saved"

    @property
    def processes(self) -> Path:
        """The directory with one record per started member process."""
        return self.runtime_dir / "processes"

    @property
    def start_mark(self) -> Path:
        """The file that exists until a command has started everything that belongs to the cell."""
        return self.runtime_dir / "starting"

    def longest_socket(self, server: int, driver: str) -> str:
        """Return the longest socket path that the server will use, allowing for five-digit domain generations."""
        runtime = self.runtime("server", server)
        if driver == "libvirt":
            # libvirt's own monitor socket, below the root of the embedded driver.
            return f"{runtime}/hv/lib/qemu/domain-99999-s{server}.g99999/monitor.sock"
        if driver == "lxc":
            # The server's private libvirtd. Its read-only socket has the longest name.
            return f"{runtime}/hv/sock/libvirt-sock-ro"
        return f"{runtime}/s{server}.g99999.sock"


def key_directory(config: Config) -> Path:
    """Return the directory in which commands keep keys: `keys/` next to the cell file, or else the members' own.

    If both have a certificate authority, a cell of hosts uses the first, and a one-machine cell the second.
    """
    beside, own = config.path.parent / "keys", CellPaths.of(config).keys
    has_beside, has_own = (os.path.exists(directory / "authority.crt") for directory in (beside, own))
    if config.cell.kind == "hosts":
        return beside if has_beside or (beside.is_dir() and not has_own) else own
    return beside if has_beside and not has_own else own


def tpm_path(config: Config, server: int) -> str:
    """Return the device or socket of a server's TPM."""
    given = next(section.tpm for section in config.server if section.id == server)
    return given or str(CellPaths.of(config).software_tpm(server))


def image_directory(config: Config) -> Path:
    """Return `image_dir`, or on a workstation the catalog in the data directory that `spare deploy` uses.

    A workstation has `keys/` next to the cell file. Creating `image_dir` there would hide the deployed images.
    """
    own, shared = Path(config.hypervisor.image_dir), data_directory().absolute() / "images"
    if config.cell.kind != "hosts" or own.is_dir() or not (config.path.parent / "keys").is_dir():
        return own
    wanted = {server.image for server in config.server}
    is_shared = any(wanted & {path.name, path.name.rpartition("-")[0]} for path in shared.glob("*-*"))
    return shared if is_shared else own


def saved_digests_of(config: Config, paths: CellPaths, server: int) -> Path | None:
    """Return where a server keeps the digests of its saved machines, or None if the catalog is trusted with them."""
    directory = paths.saved_digests
    if config.cell.kind == "hosts":
        return directory / f"s{server}"
    return directory if config.approval.public_key else None


def slot_of(config: Config) -> int:
    """Return the number that keeps the cell apart from others on its hosts. One machine has no slots."""
    return config.cell.slot if config.cell.kind == "hosts" else 0


def upgrade_record(config: Config) -> Path:
    """Return the file that describes an unfinished upgrade of the service. A workstation has no `state_dir`."""
    if config.cell.kind == "hosts":
        return config.path.with_suffix(".upgrade.json")
    return Path(config.cell.state_dir) / ".spare-upgrade.json"


def marks_directories(config: Config) -> bool:
    """Return whether the cell puts `OWNER_MARK` into its directories. If not, a marker there is another cell's."""
    return config.cell.kind == "one-machine"


def is_marked(directory: Path) -> bool:
    """Return whether a cell created `directory`. Check this before deleting anything in it.

    Raises:
        ProcessError: the marker cannot be read, so the directory might belong to another cell.
    """
    mark = directory / OWNER_MARK
    try:
        mark.read_bytes()
    except FileNotFoundError, NotADirectoryError:
        return False
    except OSError as error:
        hint = "check whether its disk has failed; `spare deploy --stop` still stops the cell"
        raise ProcessError(f"{mark} cannot be read: {error.strerror}", hint) from error
    return True


def is_provisional(config: Config) -> bool:
    """Return whether the cell's state comes from an unfinished replacement, which the next start would undo."""
    state_dir = Path(config.cell.state_dir)
    return (
        config.cell.kind == "one-machine"
        and (state_dir / (FORMER_PREFIX + SERVED_MARK)).exists()
        and not (state_dir / SERVED_MARK).exists()
    )


def require_not_provisional(config: Config) -> None:
    """Raise `ProcessError` if the state may yet be undone. A backup of it would pass for the cell's newest state."""
    if is_provisional(config):
        raise unfinished_replacement(config)


def unfinished_replacement(config: Config) -> ProcessError:
    """Return the error for a command that cannot work while the cell's former state is hidden."""
    return ProcessError(
        f"a restore, import or upgrade of cell {config.cell.name} has not finished",
        "wait for it; if it was interrupted, run `spare deploy` first",
    )


def mark_served(state_dir: Path) -> None:
    """Record durably that the cell has served.

    The marker must survive a power cut: without it, the next start would treat the cell as new and discard its logs.
    """
    make_mark(state_dir / SERVED_MARK)
