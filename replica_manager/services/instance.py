"""Runs an image on this machine, outside any cell, on a temporary overlay file system.

    with Instance(catalog, image) as instance:
        wrapper = instance.start().connect()
        reply = wrapper.execute(b"GET / HTTP/1.1\\r\\nHost: localhost\\r\\n\\r\\n").reply
        print(instance.run(["ls", "/var/lib"]).stdout)

An instance needs root and is only weakly isolated; see `hypervisor.sandbox`. Its processes are killed when the thread
that started it exits.
"""

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Self

from exec_wrapper.protocol.image_interface import OUTSIDE_DOMAIN_VARIABLE
from images.catalog import Catalog, Image
from images.container_root import sandbox_root
from replica_manager.hypervisor.lxc.container_disk import UPPER, WORK, create_container_disk
from replica_manager.hypervisor.process_tree import read_children, signal_all
from replica_manager.hypervisor.sandbox import GUEST_ENVIRONMENT, INIT, listen_on, sandbox_command
from replica_manager.services.errors import InstanceFailed
from replica_manager.services.wrapper_client import FRAME_BYTES_MAX, PART_BYTES_MAX, WrapperClient
from replica_manager.system.abilities import Ability, lacking
from replica_manager.system.path_checks import raise_unless_absent
from replica_manager.system.scratch import disposable_directory

TIMEOUT_S: Final = 300.0
_ENDS_WITH_PARENT: Final = ("setpriv", "--pdeathsig", "KILL", "--")
_CONSOLE_LINES: Final = 12
_WRAPPER_FRAME: Final = re.compile(r'^  File "[^"]*/exec_wrapper/.*\n(?:    .*\n)*', re.MULTILINE)
"""Matches the wrapper's own traceback frames, which would push the service's last output out of a hint."""
_POLL_S: Final = 0.01


class Instance:
    """An overlay of an image and the processes that run on it. An instance can be stopped and restarted."""

    def __init__(
        self,
        catalog: Catalog,
        image: Image,
        *,
        binds: Mapping[Path, str] | None = None,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """Create the overlay without starting anything. The first instance of an image unpacks it, which takes seconds.

        Args:
            binds: host files and directories to mount read-write, each with its path in the instance.
            environment: additional variables for all processes.

        Raises:
            InstanceFailed: the user is not root.
            ImageError: the image is damaged.
        """
        if os.geteuid() != 0:
            raise InstanceFailed("An image can only be run as root.", "Run the command with sudo.")
        if obstacle := lacking(Ability.MOUNTS):
            raise InstanceFailed(f"An image cannot run here, because {obstacle.problem}.", obstacle.remedy)
        base = sandbox_root(catalog, image)
        self._binds = dict(binds or {})
        self.environment = {"SPARE_IMAGE": image.image_id, OUTSIDE_DOMAIN_VARIABLE: "1", **(environment or {})}
        self._files = contextlib.ExitStack()
        self._directory = self._files.enter_context(disposable_directory("spare-instance-"))
        self._disk = self._directory / "disk"
        self._console = self._directory / "console"
        self._channel = self._directory / "channel"
        self._process: subprocess.Popen[bytes] | None = None
        self._clients = contextlib.ExitStack()
        create_container_disk(base, self._disk, reuse=False)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def is_running(self) -> bool:
        """Whether the command that `start` launched is still running."""
        return self._process is not None and self._process.poll() is None

    def with_files_of(self, other: Instance) -> Self:
        """Before the first start, copy the changes that a stopped instance has made to the same image.

        Raises:
            InstanceFailed: they cannot be copied. This instance is then closed.
        """
        command = ["cp", "--archive", "--reflink=auto", str(other._disk / UPPER), str(self._disk)]
        done = subprocess.run(command, check=False, capture_output=True)
        if done.returncode:
            self.close()
            raise InstanceFailed("The files of an instance cannot be copied.", _tail(done.stderr))
        return self

    def start(self, command: Sequence[str] = INIT) -> Self:
        """Start the image's entry point, or another command, as process 1. `$SPARE_LINK` names its channel."""
        assert not self.is_running, "the instance is already running"
        with listen_on(self._channel) as listener, self._console.open("ab") as console:
            line = self._sandboxed(command, {"SPARE_LINK": f"fd:{listener.fileno()}"})
            self._process = subprocess.Popen(
                line,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                pass_fds=(listener.fileno(),),
                start_new_session=True,
            )
        return self

    def connect(
        self,
        timeout_s: float = TIMEOUT_S,
        *,
        frame_bytes_max: int = FRAME_BYTES_MAX,
        part_bytes_max: int = PART_BYTES_MAX,
    ) -> WrapperClient:
        """Wait until the service is ready, and return a client of its wrapper. Any earlier client is closed.

        Raises:
            InstanceFailed: the service exited or was not ready in time. The hint has its last console output.
        """
        self._clients.close()
        connection = self._clients.enter_context(socket.socket(socket.AF_UNIX))
        connection.settimeout(timeout_s)
        try:
            connection.connect(str(self._channel))
        except OSError as error:
            raise InstanceFailed("The service is not running.", self._console_tail()) from error
        return WrapperClient(
            connection, frame_bytes_max=frame_bytes_max, part_bytes_max=part_bytes_max, diagnose=self._console_tail
        )

    def run(
        self, command: Sequence[str], *, check: bool = True, timeout_s: float | None = TIMEOUT_S, **streams: Any
    ) -> subprocess.CompletedProcess[bytes]:
        """Run a command as root in the instance: next to the service if that is running, otherwise alone.

        Args:
            check: whether a non-zero exit code is an error.
            timeout_s: the timeout, or None for no limit.
            streams: `input`, `stdin`, `stdout` and `stderr` of `subprocess.run`. By default, output is captured.

        Raises:
            InstanceFailed: the command failed or timed out.
        """
        line = self._entered(command) if self.is_running else self._sandboxed(command, {})
        defaults: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        if "input" not in streams:
            defaults["stdin"] = subprocess.DEVNULL
        try:
            done = subprocess.run(line, check=False, timeout=timeout_s, **(defaults | streams))
        except subprocess.TimeoutExpired:
            raise InstanceFailed(f"{command[0]} did not finish within {timeout_s:.0f} s.") from None
        if check and done.returncode:
            raise InstanceFailed(f"{command[0]} failed with exit code {done.returncode}.", _tail(done.stderr or b""))
        return done

    def path(self, guest_path: str) -> Path:
        """Return the host path of a file or socket in the running instance.

        The path must not pass through an absolute symbolic link, which would be resolved on the host.
        """
        return Path(f"/proc/{self.init_pid()}/root", guest_path.lstrip("/"))

    def init_pid(self) -> int:
        """Return the host PID of the instance's process 1.

        Raises:
            InstanceFailed: the instance is not running.
        """
        while self.is_running:
            assert self._process is not None
            for pid in read_children().get(self._process.pid, ()):
                # The sandbox replaces the environment last, so this variable shows that its set-up is complete.
                with contextlib.suppress(OSError):
                    if b"container=spare" in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                        return pid
            time.sleep(_POLL_S)
        raise InstanceFailed("The service is not running.", self._console_tail())

    def written_files(self) -> list[str]:
        """Return the guest paths of the files that the instance has created, changed or deleted on its overlay."""
        upper = self._disk / UPPER
        listings = os.walk(upper, onerror=raise_unless_absent)
        paths = (Path(directory, name) for directory, _, names in listings for name in names)
        return sorted(f"/{path.relative_to(upper)}" for path in paths)

    def console(self) -> str:
        """Return the output of all commands that `start` has launched."""
        return self._console.read_text(errors="replace") if self._console.exists() else ""

    def stop(self, timeout_s: float = TIMEOUT_S) -> None:
        """Send SIGTERM and wait for the instance to exit; kill it after `timeout_s`. The overlay is kept."""
        self._clients.close()
        if self._process is not None:
            with contextlib.suppress(InstanceFailed, subprocess.TimeoutExpired):
                signal_all([self.init_pid()], signal.SIGTERM)
                self._process.wait(timeout_s)
        self.kill()

    def kill(self) -> None:
        """Kill all processes immediately, as in a crash. The overlay is kept."""
        self._clients.close()
        while self._process is not None and self._process.poll() is None:
            # Kill process 1 rather than `unshare`. Then `unshare` exits only after the whole namespace and its mount
            # are gone.
            signal_all(read_children().get(self._process.pid, ()), signal.SIGKILL)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(1)
        self._process = None

    def close(self) -> None:
        """Kill all processes and delete the overlay."""
        self.kill()
        self._files.close()

    def _sandboxed(self, command: Sequence[str], environment: Mapping[str, str]) -> list[str]:
        shutil.rmtree(self._disk / WORK / "work", ignore_errors=True)
        variables = {**self.environment, **environment}
        return [*_ENDS_WITH_PARENT, *sandbox_command(self._disk, command, variables, self._binds, is_durable=False)]

    def _entered(self, command: Sequence[str]) -> list[str]:
        variables = (f"{name}={value}" for name, value in {**GUEST_ENVIRONMENT, **self.environment}.items())
        enter = ("nsenter", f"--target={self.init_pid()}", "--mount", "--pid", "--net", "--uts", "--ipc", "--")
        return [*enter, "env", "-i", *variables, *command]

    def _console_tail(self) -> str:
        tail = _tail(_WRAPPER_FRAME.sub("", self.console()).encode())
        return f"its last output was:\n{tail}" if tail else ""


def _tail(output: bytes) -> str:
    return "\n".join(output.decode(errors="replace").strip().splitlines()[-_CONSOLE_LINES:])
