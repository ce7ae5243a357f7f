"""Starts, monitors and stops the processes of a service.

They stay in the wrapper's process group, so that a hypervisor driver pauses and kills them together with the wrapper.
Their output goes to the wrapper's standard error.
"""

import ctypes
import os
import pwd
import shutil
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Dict, List, Optional, Sequence

from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.http.exchange import accepts_connections
from exec_wrapper.adapters.http.process_table import descendants, inspect, kill_all, set_tag
from exec_wrapper.protocol.description import KEEPS_DATA_VARIABLE, Directory, Process

STOP_TIMEOUT_S = 30.0
_POLL_S = 0.02
_PR_SET_PDEATHSIG = 1
_BASE_ENVIRONMENT = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "LANG": "C.UTF-8",
    "TZ": "UTC",
}


class ServiceProcess:
    """One long-running process with its descendants."""

    def __init__(
        self, spec: Process, environment: Dict[str, str], plain_environment: Dict[str, str], tag: int = 0
    ) -> None:
        """`plain_environment` lacks the shim; it is for the commands that prepare and probe the process."""
        self.spec = spec
        self._tag = tag
        self._environment = environment
        self._plain_environment = plain_environment
        self._child: Optional["subprocess.Popen[bytes]"] = None

    def is_running(self) -> bool:
        """Return whether the process has been started and has not exited."""
        return self._child is not None and self._child.poll() is None

    def start(self, keeps_data: bool = False) -> None:
        """Start the process and wait until it is ready. For `keeps_data`, see `KEEPS_DATA_VARIABLE`.

        Raises:
            StartFailed: it exited, or was not ready in time.
        """
        spec = self.spec
        for directory in spec.directories:
            _make_directory(directory)
        variables = {KEEPS_DATA_VARIABLE: "1" if keeps_data else ""}
        if spec.prepare_command and self._run(spec.prepare_command, **variables) != 0:
            raise StartFailed("the command that prepares process %r failed; see its output above" % spec.name)
        _remove_stale_socket(spec.ready_address)
        self._child = spawn(
            spec.command, spec.user, self._environment, spec.working_directory, self._stop_signal, self._tag
        )
        deadline_s = time.monotonic() + spec.ready_timeout_ms / 1000
        while not self._is_ready():
            if not self.is_running():
                status = (spec.name, self._child.returncode)
                raise StartFailed("process %r exited with status %d before it was ready; see its output above" % status)
            if time.monotonic() > deadline_s:
                self.kill()
                raise StartFailed("process %r was not ready after %d ms" % (spec.name, spec.ready_timeout_ms))
            time.sleep(_POLL_S)

    def stop(self) -> None:
        """Send the stop signal, and kill the process and its descendants if it still runs after `STOP_TIMEOUT_S`."""
        if self._child is not None and self.is_running():
            self._child.send_signal(self._stop_signal)
            with suppress(subprocess.TimeoutExpired):
                self._child.wait(STOP_TIMEOUT_S)
        self.kill()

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
            return os.path.realpath("/proc/%d/exe" % self._child.pid)
        name = self.spec.command[0]
        found = None if "/" in name else shutil.which(name, path={**_BASE_ENVIRONMENT, **self._environment}["PATH"])
        return found or os.path.join(self.spec.working_directory, name)

    def process_ids(self) -> List[int]:
        """Return the ids of the process and its descendants."""
        return [] if self._child is None else [self._child.pid, *descendants(self._child.pid)]

    def open_paths(self) -> Dict[str, str]:
        """Return the working directories and open files of the process and its descendants, by their links in /proc."""
        paths = {}
        for process_id in self.process_ids():
            with suppress(FileNotFoundError, ProcessLookupError):
                for name in ["cwd", *("fd/" + number for number in os.listdir("/proc/%d/fd" % process_id))]:
                    link = "/proc/%d/%s" % (process_id, name)
                    with suppress(FileNotFoundError, ProcessLookupError):
                        paths[link] = os.readlink(link)
        return paths

    @property
    def _stop_signal(self) -> int:
        return signal.Signals[self.spec.stop_signal]

    def _is_ready(self) -> bool:
        if self.spec.ready_address and not accepts_connections(self.spec.ready_address):
            return False
        return not self.spec.ready_command or self._run(self.spec.ready_command) == 0

    def _run(self, command: Sequence[str], **variables: str) -> int:
        environment = {**self._plain_environment, **variables}
        return spawn(command, self.spec.user, environment, self.spec.working_directory).wait()


def spawn(
    command: Sequence[str],
    user: str,
    environment: Dict[str, str],
    working_directory: str,
    orphan_signal: int = signal.SIGKILL,
    tag: int = 0,
    **streams: Any,
) -> "subprocess.Popen[bytes]":
    """Start `command` as `user`. It receives `orphan_signal` when the calling thread ends.

    Args:
        tag: if not 0, marks the process and its descendants; see `process_table`.
        streams: `stdin`, `stdout` and `stderr` of `subprocess.Popen`; by default no input, and our standard error.

    Raises:
        StartFailed: the user, the program or the directory does not exist.
    """
    account = _account(user)
    options: Dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": 2, **streams}
    if account.pw_uid != os.getuid():
        options.update(user=account.pw_uid, group=account.pw_gid, extra_groups=os.getgrouplist(user, account.pw_gid))
    environment = {**_BASE_ENVIRONMENT, "HOME": account.pw_dir, "USER": user, **environment}
    prctl = ctypes.CDLL(None).prctl

    def prepare() -> None:
        prctl(_PR_SET_PDEATHSIG, int(orphan_signal), 0, 0, 0)
        if tag:
            set_tag(tag)

    try:
        return subprocess.Popen(
            command,
            env=environment,
            cwd=working_directory,
            umask=0o022,
            preexec_fn=prepare,
            **options,
        )
    except OSError as error:
        raise StartFailed("cannot start %s as %s: %s" % (command[0], user, error)) from error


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


def _account(user: str) -> pwd.struct_passwd:
    try:
        return pwd.getpwnam(user)
    except KeyError:
        raise StartFailed("there is no user %r in the image" % user) from None


def _make_directory(directory: Directory) -> None:
    account = _account(directory.user)
    os.makedirs(directory.path, exist_ok=True)
    os.chown(directory.path, account.pw_uid, account.pw_gid)
    os.chmod(directory.path, directory.mode)


def _remove_stale_socket(address: str) -> None:
    """A killed server leaves its socket behind, and nginx does not start while it exists."""
    kind, _, path = address.partition(":")
    if kind == "unix" and Path(path).is_socket() and not accepts_connections(address):
        os.unlink(path)
