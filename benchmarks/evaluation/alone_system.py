"""The unreplicated service as a measured system. It gets its own network namespace if the run has root."""

import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from benchmarks.evaluation.matrix import SystemKey
from benchmarks.evaluation.meter import Component
from benchmarks.evaluation.samples import Refresh
from benchmarks.evaluation.services import Service
from benchmarks.evaluation.system import Bytes
from benchmarks.harness.cell import directory_mark
from benchmarks.harness.usage import traffic_beside
from replica_manager.hypervisor.console import last_words
from replica_manager.lab.cell import NotInTime
from replica_manager.lab.network import namespaces
from replica_manager.protocol.addresses import Address

ResultT = TypeVar("ResultT")
END_TIMEOUT_S = 30.0
LOG = "service.log"


@dataclass(frozen=True)
class AloneSystem:
    """A running unreplicated service. Implements `System`."""

    key: SystemKey
    process: subprocess.Popen[str]
    address: Address
    namespace: str

    @property
    def addresses(self) -> list[Address]:
        """See `System`."""
        return [self.address]

    def among_clients(self, action: Callable[[], ResultT]) -> ResultT:
        """See `System`."""
        return namespaces.call_in(self.namespace, action) if self.namespace else action()

    def components(self) -> list[Component]:
        """See `System`."""
        return [Component("service", "active", 0, self.process.pid, is_family=True)]

    def carried(self) -> Bytes:
        """See `System`."""
        if not self.namespace:
            return Bytes(None, {})
        return Bytes({"service": traffic_beside(self.process.pid)["lo"].sent}, {})

    def refreshes(self, since_us: int) -> list[Refresh]:
        """See `System`."""
        return []

    def is_done(self) -> bool:
        """See `System`. The only instance is done when it has replied."""
        return True

    def wait_until_ready(self) -> None:
        """See `System`."""
        if self.process.poll() is not None:
            raise NotInTime("the unreplicated service has exited")


@contextmanager
def running_alone(key: SystemKey, service: Service, directory: Path, *, has_networks: bool) -> Iterator[AloneSystem]:
    """Start a fresh instance of the service, and stop it when the block ends.

    Raises:
        NotInTime: the service does not start.
    """
    namespace = _namespace_of(directory) if has_networks else ""
    process: subprocess.Popen[str] | None = None
    try:
        if namespace:
            namespaces.create(namespace)
            namespaces.call_in(namespace, _switch_on_loopback)
        process = _start(service, directory, namespace)
        assert process.stdout is not None
        port = process.stdout.readline().strip()
        if not port.isdigit():
            raise NotInTime(f"the unreplicated service did not start: {last_words(directory / LOG)}")
        yield AloneSystem(key, process, Address("127.0.0.1", int(port)), namespace)
    finally:
        if process is not None:
            _end(process)
        if namespace:
            namespaces.delete(namespace)


def remove_alone(directory: Path) -> None:
    """Delete the network namespace that a killed run left. The service itself exits when its stdin is closed."""
    namespaces.delete(_namespace_of(directory))


def _namespace_of(directory: Path) -> str:
    return f"spare-alone-{directory_mark(directory)}"


def _start(service: Service, directory: Path, namespace: str) -> "subprocess.Popen[str]":
    def start() -> "subprocess.Popen[str]":
        with (directory / LOG).open("ab") as log:
            return subprocess.Popen(
                service.alone_command(),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,
            )

    return namespaces.call_in(namespace, start) if namespace else start()


def _end(process: "subprocess.Popen[str]") -> None:
    process.terminate()
    try:
        process.wait(END_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    process.communicate()


def _switch_on_loopback() -> None:
    from replica_manager.lab.network.bridges import links

    with links() as devices:
        devices.switch_on("lo")
