"""The only module that imports libvirt: wraps its blocking calls, runs its event thread and translates its errors.

Any call here may block indefinitely, so it runs in a worker thread of `LibvirtSession`. The callbacks run in libvirt's
event thread.

Source: libvirt, "API reference" (virDomain, virEvent).
"""

import functools
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

# libvirt reads this variable on import. Without it, the embedded driver logs every start, and every error that it also
# raises, to stderr. An operator who wants those lines can set the variable.
os.environ.setdefault("LIBVIRT_LOG_OUTPUTS", "4:file:/dev/null")

import libvirt

from replica_manager.hypervisor.embedded_root import on_one_processor
from replica_manager.hypervisor.interface import DomainState, HypervisorError, HypervisorUnavailable

LifecycleCallback = Callable[[str, str, DomainState, str], None]
"""Receives the domain's name and UUID, its new state, and libvirt's reason."""

EMBEDDED_URI: Final = "qemu:///embed"

KEEPALIVE_INTERVAL_S: Final = 2
KEEPALIVE_COUNT: Final = 3
"""A daemon that has been silent for 8 s counts as lost."""

_DESCRIPTORS_SINCE: Final = 9_000_000

_STATE_OF: Final = {
    libvirt.VIR_DOMAIN_RUNNING: DomainState.RUNNING,
    libvirt.VIR_DOMAIN_BLOCKED: DomainState.RUNNING,
    libvirt.VIR_DOMAIN_PAUSED: DomainState.SUSPENDED,
    libvirt.VIR_DOMAIN_PMSUSPENDED: DomainState.SUSPENDED,
}
"""Every other libvirt state maps to `STOPPED`."""

_STATE_AFTER: Final = {
    libvirt.VIR_DOMAIN_EVENT_STARTED: DomainState.RUNNING,
    libvirt.VIR_DOMAIN_EVENT_RESUMED: DomainState.RUNNING,
    libvirt.VIR_DOMAIN_EVENT_SUSPENDED: DomainState.SUSPENDED,
    libvirt.VIR_DOMAIN_EVENT_PMSUSPENDED: DomainState.SUSPENDED,
    libvirt.VIR_DOMAIN_EVENT_SHUTDOWN: DomainState.STOPPED,
    libvirt.VIR_DOMAIN_EVENT_STOPPED: DomainState.STOPPED,
    libvirt.VIR_DOMAIN_EVENT_CRASHED: DomainState.STOPPED,
}
"""Other events (defined, undefined) are not reported. `SHUTDOWN` counts as stopped because the guest has halted."""

_EVENT_NAMES: Final = ("STARTED", "RESUMED", "SUSPENDED", "PMSUSPENDED", "SHUTDOWN", "STOPPED", "CRASHED")

_REASONS: Final = {
    (getattr(libvirt, f"VIR_DOMAIN_EVENT_{event}"), number): f"{event} {constant.rpartition('_')[2]}".lower()
    for event in _EVENT_NAMES
    for constant, number in vars(libvirt).items()
    if constant.startswith(f"VIR_DOMAIN_EVENT_{event}_")
}
"""Maps an event and its detail to libvirt's names: `stopped crashed`, `suspended ioerror`, `shutdown guest`, …"""

_LOST_CONNECTION: Final = frozenset(
    {
        libvirt.VIR_ERR_NO_CONNECT,
        libvirt.VIR_ERR_INVALID_CONN,
        libvirt.VIR_ERR_RPC,
        libvirt.VIR_ERR_AUTH_FAILED,
    }
)

_HINTS: Final = (
    ("Failed to parse user 'libvirt-qemu'", "install libvirt-daemon-system or create the system user libvirt-qemu"),
    ("Failed to acquire pid file", "another process uses this hypervisor directory; is the server already running?"),
    ("already open with path", "a process can open only one hypervisor directory"),
    ("Failed to connect socket", "is libvirtd running, and may this user connect?"),
    (
        "Cannot access storage file",
        "use libvirt 9.0 or later, or give QEMU's user execute permission on the parent directories",
    ),
    ("no connection driver available", "install libvirt-daemon-driver-qemu"),
)
"""Fragments of the error messages of libvirt 9.0, each with a hint for the operator."""


@dataclass(frozen=True, slots=True)
class Machine:
    """One active domain as libvirt knows it."""

    name: str
    uuid: str
    state: DomainState
    is_disk_full: bool = False
    """Whether QEMU has paused the guest because a write failed on the host. QEMU retries the write on resume."""


@dataclass(frozen=True, slots=True)
class MachineUsage:
    """CPU time and memory as reported by libvirt, for a domain whose process is not visible on this host."""

    cpu_seconds: float
    memory_bytes: int


@dataclass(frozen=True, slots=True)
class DescriptorGroup:
    """Open descriptors of one file, which a domain's XML names with `fdgroup`."""

    name: str
    descriptors: Sequence[int]
    is_writable: bool


class LibvirtConnection:
    """A connection to one libvirt; every method blocks and may be called from any thread."""

    def __init__(self, uri: str, embedded_root: Path | None = None) -> None:
        self.uri = uri
        self.embedded_root = embedded_root
        """The directory of the embedded driver, configured by `prepare_root`. None for other drivers."""
        self._connection: libvirt.virConnect | None = None
        self._callback_id: int | None = None

    def open(self, on_lifecycle: LifecycleCallback, on_lost: Callable[[str], None]) -> None:
        """Connect. Both callbacks are called in libvirt's event thread.

        Raises:
            HypervisorUnavailable: the connection failed. The message has libvirt's error and, if possible, a hint.
        """
        _start_event_thread()
        with _as_hypervisor_error(f"The hypervisor at {self.uri} cannot be opened", HypervisorUnavailable):
            connection = _open(self.uri)
            self._callback_id = connection.domainEventRegisterAny(
                None, libvirt.VIR_DOMAIN_EVENT_ID_LIFECYCLE, _report_lifecycle, on_lifecycle
            )
            connection.registerCloseCallback(_report_close, on_lost)
        with suppress(libvirt.libvirtError):  # in-process drivers do not support keepalive
            connection.setKeepAlive(KEEPALIVE_INTERVAL_S, KEEPALIVE_COUNT)
        self._connection = connection

    def close(self) -> None:
        """Disconnect. Do nothing if the connection is already closed or lost.

        The embedded driver itself stays open until the process exits.
        """
        connection, self._connection = self._connection, None
        if connection is None:
            return
        with suppress(libvirt.libvirtError):
            connection.unregisterCloseCallback()
            if self._callback_id is not None:
                connection.domainEventDeregisterAny(self._callback_id)
            if connection is not _embedded_connection:
                connection.close()

    def probe(self) -> None:
        """Make libvirt probe the hypervisor's capabilities. This takes seconds with a new embedded root."""
        with _as_hypervisor_error(f"The capabilities of {self.uri} cannot be read"):
            self._require().getCapabilities()

    def create(self, name: str, xml: str, files: Sequence[int] = ()) -> None:
        """Create and boot the transient domain that `xml` describes.

        A container's init process inherits the descriptors `files`, numbered from 3. `name` is for error messages.
        """
        with _as_hypervisor_error(f"Domain {name} cannot be started"):
            if self.embedded_root is not None:
                self._undefine_leftover(name)
            if files:
                self._require().createXMLWithFiles(xml, list(files), 0)
            else:
                self._require().createXML(xml, 0)

    def takes_descriptors(self) -> bool:
        """Return whether `create_with_descriptors` works. It needs libvirt 9.0 in both the daemon and the binding."""
        return self.libvirt_version() >= _DESCRIPTORS_SINCE and hasattr(libvirt.virDomain, "FDAssociate")

    def create_with_descriptors(
        self, name: str, xml: str, groups: Sequence[DescriptorGroup], saved: Path | None = None
    ) -> None:
        """Like `create`, for a domain whose disks are passed as file descriptors. With `saved`, restore that file.

        libvirt accepts descriptors only for a defined domain, so the domain is persistent while it starts.
        """
        with _as_hypervisor_error(f"Domain {name} cannot be started"):
            self._undefine_leftover(name)
            domain = self._require().defineXML(xml)
            try:
                for group in groups:
                    flags = libvirt.VIR_DOMAIN_FD_ASSOCIATE_SECLABEL_WRITABLE if group.is_writable else 0
                    domain.FDAssociate(group.name, list(group.descriptors), flags)
                if saved is None:
                    domain.create()
                else:
                    self._require().restore(str(saved))
            finally:
                with suppress(libvirt.libvirtError):  # the next start removes a leftover definition
                    domain.undefine()

    def save(self, name: str, file: Path) -> None:
        """Write the memory and the devices of an active domain to `file`, and stop the domain."""
        with _as_hypervisor_error(f"Domain {name} cannot be saved"):
            self._lookup(name).save(str(file))

    def libvirt_version(self) -> int:
        """Return the version of the daemon or of the embedded driver: 9_000_000 for 9.0.0."""
        with _as_hypervisor_error(f"The version of {self.uri} cannot be read"):
            return int(self._require().getLibVersion())

    def qemu_version(self) -> int:
        """Return the version of the QEMU that libvirt runs: 7_002_001 for 7.2.1."""
        with _as_hypervisor_error(f"The version of QEMU at {self.uri} cannot be read"):
            return int(self._require().getVersion())

    def suspend(self, name: str) -> None:
        """Suspend an active domain, unless it is already suspended."""
        with _as_hypervisor_error(f"Domain {name} cannot be suspended"):
            domain = self._lookup(name)
            if _state(domain) is not DomainState.SUSPENDED:
                domain.suspend()

    def resume(self, name: str) -> None:
        """Resume an active domain, unless it is already running."""
        with _as_hypervisor_error(f"Domain {name} cannot be resumed"):
            domain = self._lookup(name)
            if _state(domain) is DomainState.SUSPENDED:
                domain.resume()

    def destroy(self, name: str) -> None:
        """Stop a domain immediately. Do nothing if it is not active."""
        with _as_hypervisor_error(f"Domain {name} cannot be destroyed"):
            try:
                self._lookup(name).destroy()
            except libvirt.libvirtError as error:
                # libvirt returns OPERATION_INVALID if an inactive persistent domain with this name exists.
                if error.get_error_code() not in (libvirt.VIR_ERR_NO_DOMAIN, libvirt.VIR_ERR_OPERATION_INVALID):
                    raise

    def machines(self) -> list[Machine]:
        """Return all active domains of the connection."""
        with _as_hypervisor_error(f"The domains of {self.uri} cannot be listed"):
            active = self._require().listAllDomains(libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE)
            return list(_machines_of(active))

    def describe(self, name: str) -> str:
        """Return libvirt's XML of an active domain."""
        with _as_hypervisor_error(f"The XML definition of domain {name} cannot be read"):
            return str(self._lookup(name).XMLDesc(0))

    def usage(self, name: str) -> MachineUsage:
        """Return a domain's resource usage as reported by libvirt."""
        with _as_hypervisor_error(f"The resource usage of domain {name} cannot be read"):
            _, _, memory_kib, _, cpu_ns = self._lookup(name).info()
        return MachineUsage(cpu_ns / 1e9, memory_kib * 1024)

    def set_cpu_shares(self, name: str, weight: float, normal: int | None) -> int | None:
        """Set a domain's CPU shares to `weight` times the normal value.

        Args:
            name: An active domain.
            weight: 0 < weight ≤ 1.
            normal: The normal value, as returned by an earlier call. Pass None in the first call, while the domain
                still has the normal value (1024 with cgroup v1, 100 with cgroup v2).

        Returns:
            The normal value, or None if this libvirt cannot set CPU shares because it does not use cgroups.
        """
        try:
            domain = self._lookup(name)
            if normal is None:
                normal = domain.schedulerParameters().get("cpu_shares")
            if normal is None:
                return None
            domain.setSchedulerParameters({"cpu_shares": max(2, round(normal * weight))})
        except libvirt.libvirtError:
            return None
        return normal

    def _undefine_leftover(self, name: str) -> None:
        """Remove the definition that remains if a process is killed during `create_with_descriptors`."""
        with suppress(libvirt.libvirtError):
            self._lookup(name).undefine()

    def _require(self) -> libvirt.virConnect:
        if self._connection is None:
            raise HypervisorUnavailable(f"The hypervisor at {self.uri} is not open.")
        return self._connection

    def _lookup(self, name: str) -> libvirt.virDomain:
        return self._require().lookupByName(name)


_embedded_connection: libvirt.virConnect | None = None
"""The process's connection to its embedded driver, once opened."""


def _open(uri: str) -> libvirt.virConnect:
    """Open a connection, or reuse the existing one to the embedded driver.

    The embedded driver cannot switch to another root. libvirt also registers it again for each connection, and fails
    after about fifteen with "Too many drivers, cannot register QEMU".
    """
    global _embedded_connection
    if not uri.startswith(EMBEDDED_URI):
        return libvirt.open(uri)
    if _embedded_connection is None or _embedded_connection.getURI() != uri:
        with on_one_processor():
            _embedded_connection = libvirt.open(uri)
    return _embedded_connection


def _machines_of(domains: list[libvirt.virDomain]) -> Iterator[Machine]:
    for domain in domains:
        try:
            state, reason = domain.state()
        except libvirt.libvirtError as error:
            if error.get_error_code() != libvirt.VIR_ERR_NO_DOMAIN:
                raise  # the daemon may be exiting while its domains keep running
            continue  # the domain has stopped since it was listed
        is_disk_full = (state, reason) == (libvirt.VIR_DOMAIN_PAUSED, libvirt.VIR_DOMAIN_PAUSED_IOERROR)
        yield Machine(domain.name(), domain.UUIDString(), _STATE_OF.get(state, DomainState.STOPPED), is_disk_full)


def _state(domain: libvirt.virDomain) -> DomainState:
    return _STATE_OF.get(domain.state()[0], DomainState.STOPPED)


@contextmanager
def _as_hypervisor_error(what: str, kind: type[HypervisorError] = HypervisorError) -> Iterator[None]:
    try:
        yield
    except libvirt.libvirtError as error:
        words = str(error.get_error_message() or error)
        hint = next((f" ({hint})" for fragment, hint in _HINTS if fragment in words), "")
        # If the daemon dies during a call, the RPC layer reports "Cannot recv data: Connection reset by peer".
        if error.get_error_code() in _LOST_CONNECTION or error.get_error_domain() == libvirt.VIR_FROM_RPC:
            kind = HypervisorUnavailable
        raise kind(f"{what}: {words.rstrip('.')}{hint}.") from error


@functools.cache
def _start_event_thread() -> None:
    """Run libvirt's process-wide event loop in a thread until the process exits."""
    # Without this handler, libvirt also prints every handled error to stderr.
    libvirt.registerErrorHandler(lambda _context, _error: None, None)
    libvirt.virEventRegisterDefaultImpl()
    threading.Thread(target=_run_events, name="libvirt-events", daemon=True).start()


def _run_events() -> None:
    while True:
        libvirt.virEventRunDefaultImpl()


def _report_close(_connection: object, reason: int, on_lost: Callable[[str], None]) -> None:
    names = {
        libvirt.VIR_CONNECT_CLOSE_REASON_EOF: "libvirt closed the connection",
        libvirt.VIR_CONNECT_CLOSE_REASON_KEEPALIVE: "libvirt does not answer",
        libvirt.VIR_CONNECT_CLOSE_REASON_CLIENT: "this process closed the connection",
    }
    on_lost(names.get(reason, "the connection failed"))


def _report_lifecycle(
    _connection: object, domain: libvirt.virDomain, event: int, detail: int, on_lifecycle: LifecycleCallback
) -> None:
    state = _STATE_AFTER.get(event)
    if state is not None:
        on_lifecycle(domain.name(), domain.UUIDString(), state, _REASONS.get((event, detail), "unknown"))
