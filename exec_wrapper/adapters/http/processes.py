"""Starts, monitors and stops the processes of a service.

They stay in the wrapper's process group, so that a hypervisor driver pauses and kills them together with the wrapper.
Those of a container have their own, as in Docker. Their output goes to the wrapper's standard error.
"""

import logging
import os
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from exec_wrapper.adapters.container.server import Launch, listeners
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.http.exchange import accepts_connections
from exec_wrapper.adapters.http.launcher import Launcher
from exec_wrapper.adapters.http.process_table import descendants, inspect, kill_all, open_paths
from exec_wrapper.errors import AdapterError
from exec_wrapper.protocol.description import KEEPS_DATA_VARIABLE, Process
from exec_wrapper.protocol.image_interface import NOTES_LOGGER

STOP_TIMEOUT_S = 30.0
_POLL_S = 0.02
_REPORT_S = 20.0

_logger = logging.getLogger(NOTES_LOGGER)


class ServiceProcess:
    """One long-running process with its descendants."""

    def __init__(self, spec: Process, launcher: Launcher, tag: int = 0) -> None:
        self.spec = spec
        self.launch: Launch | None = None
        """If set, this is started instead of the command."""
        self.is_stale = False
        """Whether it has started before a change of the stores that it has not made."""
        self._launcher = launcher
        self._tag = tag
        self._child: subprocess.Popen[bytes] | None = None

    def is_running(self) -> bool:
        """Return whether the process has been started and has not exited."""
        return self._child is not None and self._child.poll() is None

    def prepare(self, keeps_data: bool = False) -> None:
        """Create its directories, and remove what an earlier process has left. Raises `StartFailed`."""
        spec, launcher = self.spec, self._launcher
        for directory in spec.directories:
            launcher.make_directory(spec, directory)
        variables = {KEEPS_DATA_VARIABLE: "1" if keeps_data else ""}
        if spec.prepare_command and self._run(spec.prepare_command, **variables) != 0:
            raise StartFailed(f"the command that prepares process {spec.name!r} failed; see its output above")
        container = launcher.container
        if container and container.is_main(spec):
            container.remove_leftovers()
        if container and spec.root and spec.ready_address.startswith("unix:"):
            container.tree.remove(container.tree.inner(spec.ready_address.removeprefix("unix:")))
        else:
            _remove_stale_socket(spec.ready_address)

    def start(self, keeps_data: bool = False) -> None:
        """Start the process and wait until it is ready. For `keeps_data`, see `KEEPS_DATA_VARIABLE`.

        Raises:
            StartFailed: it exited, or was not ready in time.
        """
        spec, launcher, self.is_stale = self.spec, self._launcher, False
        self.prepare(keeps_data)
        if self.launch is None:
            self._child = launcher.spawn(spec, spec.command, spec.preload, self._tag, self._stop_signal)
        else:
            self._child = launcher.repeat(spec, self.launch, self._tag)
        deadline_s = time.monotonic() + spec.ready_timeout_ms / 1000
        report_s = time.monotonic() + _REPORT_S
        while not self._is_ready():
            if not self.is_running():
                status = self._child.returncode
                raise StartFailed(
                    f"process {spec.name!r} exited with status {status} before it was ready; see its output above"
                )
            if time.monotonic() > deadline_s:
                hint = self._other_ports()
                self.kill()
                raise StartFailed(f"process {spec.name!r} was not ready after {spec.ready_timeout_ms} ms{hint}")
            if time.monotonic() > report_s:
                report_s += _REPORT_S
                if hint := self._other_ports():
                    _logger.warning("warning: process %r is not ready yet%s", spec.name, hint)
            time.sleep(_POLL_S)

    def _other_ports(self) -> str:
        ports = ", ".join(map(str, sorted(listeners(self.process_ids())))) if self.spec.root else ""
        expected = self.spec.ready_address.partition(":")[2]
        return ports and f"; it listens on port {ports}, and not on {expected}, so check port under [container]"

    def stop(self) -> None:
        """Send the stop signal, and kill the process and its descendants if it still runs after `STOP_TIMEOUT_S`."""
        if self._child is not None and self.is_running():
            self._child.send_signal(self._stop_signal)
            with suppress(subprocess.TimeoutExpired):
                self._child.wait(STOP_TIMEOUT_S)
        self.kill()

    def shut_down(self, number: int) -> None:
        """Send a signal, and wait for the exit however long that takes. Raises `AdapterError` after a failure."""
        assert self._child is not None, "the process was never started"
        self._child.send_signal(number)
        if status := self._child.wait():
            raise AdapterError(f"process {self.spec.name!r} has ended its shutdown with status {status}")

    def kill(self) -> None:
        """Kill the process and its descendants."""
        if self._child is not None:
            kill_tree(self._child)

    def kill_workers(self) -> None:
        """Kill the descendants of the process, which is expected to respawn them."""
        if self._child is not None and self.is_running():
            kill_all(descendants(self._child.pid))

    def program(self, is_running: bool) -> str:
        """Return the path of the program that the process runs, or that its command names."""
        if is_running and self._child is not None:
            return os.path.realpath(f"/proc/{self._child.pid}/exe")
        return self._launcher.program(self.spec)

    def process_ids(self) -> list[int]:
        """Return the ids of the process and its descendants."""
        return [] if self._child is None else [self._child.pid, *descendants(self._child.pid)]

    @property
    def process_id(self) -> int:
        """That of the last start, or 0."""
        return self._child.pid if self._child else 0

    def open_paths(self) -> dict[str, str]:
        """Return the working directories and open files of the process and its descendants, by their links in /proc."""
        return {link: path for pid in self.process_ids() for link, path in open_paths(pid).items()}

    @property
    def _stop_signal(self) -> int:
        return signal.Signals[self.spec.stop_signal]

    def _is_ready(self) -> bool:
        if self.spec.ready_address and not accepts_connections(self.spec.ready_address):
            return False
        return not self.spec.ready_command or self._run(self.spec.ready_command) == 0

    def _run(self, command: Sequence[str], **variables: str) -> int:
        spec = replace(self.spec, environment={**self.spec.environment, **variables})
        return self._launcher.spawn(spec, command).wait()


def kill_tree(child: "subprocess.Popen[bytes]") -> None:
    """Kill a child process and its descendants, and wait until they are gone."""
    if child.poll() is None:
        # Stop it first, or it could spawn a new worker after its descendants have been listed.
        child.send_signal(signal.SIGSTOP)
        kill_all([*descendants(child.pid), child.pid])
        child.wait()


def is_alive(process_id: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    return inspect(process_id) is not None


def _remove_stale_socket(address: str) -> None:
    """A killed server leaves its socket behind, and nginx does not start while it exists."""
    kind, _, path = address.partition(":")
    if kind == "unix" and Path(path).is_socket() and not accepts_connections(address):
        os.unlink(path)
