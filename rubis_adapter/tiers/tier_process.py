"""Starts a tier's process under a given account, waits until it is ready, and stops or kills it."""

import contextlib
import os
import pwd
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from rubis_adapter.errors import MissingProgram, ProcessFailed

STOP_TIMEOUT_SECONDS: Final = 60.0
POLL_SECONDS: Final = 0.02
LOG_TAIL_CHARACTERS: Final = 2000

_UNTIL_PARENT_ENDS: Final = ("setpriv", "--pdeathsig", "TERM", "--")


@dataclass(frozen=True)
class Account:
    """The user and group that own a tier's processes and files."""

    user_id: int
    group_id: int
    is_bound: bool = False
    """Whether the account's processes are tied to the thread that starts them.

    Bound processes share its process group, so that they are suspended and killed together with it. They also receive
    SIGTERM when it exits for any reason.
    """

    @classmethod
    def current(cls) -> "Account":
        """Return the account of this process."""
        return cls(os.getuid(), os.getgid())

    def bound(self) -> "Account":
        """Return a copy with `is_bound` set."""
        return replace(self, is_bound=True)

    @classmethod
    def named(cls, name: str) -> "Account":
        """Return the account `name` if this process runs as root and can switch to it, otherwise the current account.

        Raises:
          MissingProgram: the account does not exist.
        """
        if os.getuid() != 0:
            return cls.current()
        try:
            entry = pwd.getpwnam(name)
        except KeyError:
            raise MissingProgram(
                f"there is no account {name!r}; install the database's Debian package, which creates it"
            ) from None
        return cls(entry.pw_uid, entry.pw_gid)

    def own_directory(self, directory: Path) -> None:
        """Create `directory` if necessary, set its mode to 0700, and make this account its owner."""
        directory.mkdir(parents=True, exist_ok=True)
        directory.chmod(0o700)
        self.own(directory)

    def own(self, path: Path) -> None:
        """Make this account the owner of a file or directory. This has no effect unless running as root."""
        if os.getuid() == 0:
            os.chown(path, self.user_id, self.group_id)

    def run(self, command: Sequence[str], log: Path) -> None:
        """Run `command` as this account and wait for it to exit.

        Raises:
          ProcessFailed: the command failed. The message includes the end of its output.
        """
        with log.open("ab") as output:
            done = subprocess.run(
                command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, check=False, **self.options()
            )
        if done.returncode != 0:
            raise ProcessFailed(f"{command[0]} exited with status {done.returncode}:\n{log_tail(log)}")

    def options(self) -> dict[str, Any]:
        """Return the `subprocess.Popen` arguments that run a child as this account."""
        if os.getuid() != 0 or self.user_id == 0:
            return {}
        return {"user": self.user_id, "group": self.group_id, "extra_groups": [self.group_id]}


class TierProcess:
    """A long-running process of one tier."""

    def __init__(
        self, command: Sequence[str], log: Path, account: Account, environment: Mapping[str, str] | None = None
    ) -> None:
        """`log` receives the process's output. `environment`, if given, replaces the inherited environment."""
        self._command = list(command)
        self._log = log
        self._account = account
        self._environment = environment
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        """The id of the running process."""
        assert self._process is not None, "not started"
        return self._process.pid

    def start(self) -> None:
        """Start the process. Unless it is bound, it gets its own session, so that terminal signals do not reach it."""
        self._log.parent.mkdir(parents=True, exist_ok=True)
        with self._log.open("ab") as output:
            self._process = subprocess.Popen(
                [*_UNTIL_PARENT_ENDS, *self._command] if self._account.is_bound else self._command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd="/",
                env=self._environment,
                start_new_session=not self._account.is_bound,
                **self._account.options(),
            )

    def wait_until(self, is_ready: Callable[[], bool], timeout_seconds: float, what: str) -> None:
        """Poll `is_ready` until it returns True. `what` completes the phrase "before it ..." in error messages.

        Raises:
          ProcessFailed: the process exited, or it was not ready within `timeout_seconds` and has been killed.
        """
        deadline = time.monotonic() + timeout_seconds
        while not is_ready():
            if not self.is_running():
                raise ProcessFailed(f"{self._command[0]} exited before it {what}:\n{log_tail(self._log)}")
            if time.monotonic() > deadline:
                self.kill()
                raise ProcessFailed(f"{self._command[0]} timed out after {timeout_seconds:.0f} s, before it {what}")
            time.sleep(POLL_SECONDS)

    def is_running(self) -> bool:
        """Return whether the process has started and has not exited."""
        return self._process is not None and self._process.poll() is None

    def stop(self, signal_number: int = signal.SIGTERM) -> None:
        """Signal the process and wait for it to exit. Kill it after `STOP_TIMEOUT_SECONDS`."""
        if self._process is None or self._process.poll() is not None:
            return
        self._process.send_signal(signal_number)
        try:
            self._process.wait(STOP_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            self.kill()

    def kill(self) -> None:
        """Kill the process and its descendants, and wait until they have exited.

        Killing the process group is not enough: PostgreSQL's backends leave it, and a new server refuses to start while
        one of them remains.
        """
        if self._process is None or self._process.poll() is not None:
            return
        family = [self._process.pid, *_descendants(self._process.pid)]
        for pid in family:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._process.wait()
        deadline = time.monotonic() + STOP_TIMEOUT_SECONDS
        while any(_is_alive(pid) for pid in family) and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)


def _descendants(pid: int) -> list[int]:
    try:
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text(encoding="ascii").split()
    except FileNotFoundError:
        return []
    return [found for child in children for found in (int(child), *_descendants(int(child)))]


def _is_alive(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        status = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return False
    return status.rpartition(")")[2].split()[0] != "Z"


def find_program(name: str, debian_package: str, *directories: Path) -> str:
    """Return the path of a program, searching `directories` before `PATH`.

    Raises:
      MissingProgram: the program is not installed.
    """
    for directory in directories:
        if (directory / name).is_file():
            return str(directory / name)
    found = shutil.which(name, path=os.environ.get("PATH", "") + ":/usr/sbin:/sbin")
    if found is None:
        raise MissingProgram(f"{name} is not installed; install the Debian package {debian_package}")
    return found


def accepts_connections(path: Path) -> bool:
    """Return whether a process is listening on a Unix socket."""
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            probe.connect(str(path))
    except OSError:
        return False
    return True


def log_tail(log: Path) -> str:
    """Return the end of a tier's log, for an error message."""
    return log.read_text(encoding="utf-8", errors="replace")[-LOG_TAIL_CHARACTERS:].strip()


class TierServer:
    """A server that runs as one `TierProcess`, which its `start` creates."""

    _stop_signal = signal.SIGTERM
    """The signal that shuts the server down cleanly."""
    _process: TierProcess | None = None

    def _run(self, process: TierProcess, is_ready: Callable[[], bool], timeout_seconds: float) -> None:
        process.start()
        self._process = process
        process.wait_until(is_ready, timeout_seconds, "accepted connections")

    def stop(self) -> None:
        """Shut the server down cleanly. No request may be in progress. A database then has all commits on disk."""
        if self._process is not None:
            self._process.stop(self._stop_signal)

    def kill(self) -> None:
        """Kill the server, as in a crash."""
        if self._process is not None:
            self._process.kill()

    def is_running(self) -> bool:
        """Return whether the server is running."""
        return self._process is not None and self._process.is_running()

    @property
    def pid(self) -> int:
        """The server's process id. Workers are its children."""
        assert self._process is not None, "not started"
        return self._process.pid
