"""Starts the programs of a service, in the guest or in its container, with their user and environment."""

import ctypes
import os
import pwd
import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from exec_wrapper.adapters.container.privileges import become, refuse_unseen_writes, stay_out_of_reach
from exec_wrapper.adapters.container.runtime import RunningContainer
from exec_wrapper.adapters.container.server import Launch
from exec_wrapper.adapters.container.tree import Account, Tree
from exec_wrapper.adapters.container.view import show_own_processes
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.http.process_table import set_tag
from exec_wrapper.adapters.shim import FIXED_ADDRESSES_VARIABLE, Shim, is_unsupported, library_for
from exec_wrapper.adapters.supervisor import Supervisor
from exec_wrapper.protocol.description import Command, Description, Directory, Process, Step

Spec = Process | Command | Step
_PR_SET_PDEATHSIG = 1
_ADDR_NO_RANDOMIZE = 0x40000
_READ_PERSONALITY = 0xFFFFFFFF
_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_GUEST_ENVIRONMENT = {"PATH": _PATH, "LANG": "C.UTF-8"}
_CONTAINER_ENVIRONMENT = {"PATH": _PATH, "HOSTNAME": "localhost"}


class Launcher:
    """Starts the programs of one lane."""

    def __init__(self, description: Description, shim: Shim, container: RunningContainer | None) -> None:
        self._description = description
        self._shim = shim
        self.container = container

    def environment(self, spec: Spec, preload: bool = False) -> dict[str, str]:
        """Return the variables of a program, except those that follow from its user."""
        description, container = self._description, self._container_of(spec)
        is_database = isinstance(spec, Process) and spec.is_database
        plain = {
            **(_CONTAINER_ENVIRONMENT if container else _GUEST_ENVIRONMENT),
            **({"TZ": "UTC"} if is_database else {}),  # Other programs go by the image's zone.
            **description.environment,
            **(container.spec.environment if container else {}),
            **self._secrets({} if is_database else description.secret_environment),
            **spec.environment,
            **self._secrets({} if isinstance(spec, Command) else spec.secret_environment),
        }
        if not preload:
            return plain
        if description.go_programs:  # With one processor, goroutines run in the same order on all replicas.
            plain["GOMAXPROCS"] = "1"
        if container is None:
            return self._shim.preloaded(plain, is_database)
        shell = container.tree.resolve("/bin/sh")
        has_loader = os.path.exists(shell) and not is_unsupported(shell)
        library = library_for(shell if has_loader else self.program(spec), description.shim_path)
        loaded, needed = self._shim.preloaded(plain), self._shim.preloaded({})
        for variables in (loaded, needed):
            variables["LD_PRELOAD"] = variables["LD_PRELOAD"].replace(description.shim_path, library, 1)
        return {**loaded, **container.shim_settings(plain, needed)}

    def program(self, spec: Spec) -> str:
        """Return the guest's path of the program that a command names."""
        name, container = "/bin/sh" if isinstance(spec, Step) else spec.command[0], self._container_of(spec)
        directories = [""] if "/" in name else self.environment(spec)["PATH"].split(":")
        paths = [os.path.join(spec.working_directory, directory, name) for directory in directories]
        paths = list(map(container.tree.resolve, paths)) if container else paths
        return next(filter(os.path.isfile, paths), paths[0])

    def make_directory(self, spec: Process, directory: Directory) -> None:
        """Create a directory that a process needs. One that a container image has keeps its owner."""
        container = self._container_of(spec)
        if container:
            container.tree.make_directory(directory.path, container.tree.account(directory.user), directory.mode)
            return
        os.makedirs(directory.path, exist_ok=True)
        os.chown(directory.path, *_account(directory.user)[:2])
        os.chmod(directory.path, directory.mode)

    def spawn(
        self,
        spec: Spec,
        command: Sequence[str],
        preload: bool = False,
        tag: int = 0,
        orphan_signal: int = signal.SIGKILL,
        supervisor: Supervisor | None = None,
        **options: Any,
    ) -> "subprocess.Popen[bytes]":
        """Start `command` with the root, user, directory and environment of `spec`.

        Args:
            preload: whether it loads the shim.
            tag: if not 0, marks the process and its descendants as the application's; see `process_table`.
            orphan_signal: is sent to it when the calling thread ends.
            supervisor: gives it a virtual clock.
            options: `stdin`, `stdout` and `stderr` of `subprocess.Popen`; by default no input, and our standard error.

        Raises:
            StartFailed: the user, the program or the directory does not exist, or the host forbids fixed addresses.
        """
        container, environment = self._container_of(spec), self.environment(spec, preload)
        options["supervisor"] = supervisor
        if container is None:
            place, confine = (spec.user, environment, spec.working_directory), self._confinement_of(spec)
            needs_root = (tag and not os.geteuid()) or supervisor  # For filters and mounts.
            confine = confine or (become if needs_root else None)
            return spawn(command, *place, orphan_signal, tag, confine, **options)
        account = container.tree.account(spec.user)
        has_terminal = "stdin" in options and options["stdin"] is None and os.isatty(0)
        enter = container.entrance(account, spec.working_directory, has_terminal)
        options["root"] = container.tree
        options = {"stdout": container.output, "stderr": None if "stdout" in options else container.output, **options}
        try:
            return _start(command, enter, tag, orphan_signal, env={"HOME": account.home, **environment}, **options)
        except OSError as error:
            raise StartFailed(
                f"cannot start {command[0]} as {spec.user}: {error.strerror}; "
                "the container image must have this program and its interpreter"
            ) from error

    def repeat(
        self, spec: Process, launch: Launch, tag: int, supervisor: Supervisor | None = None
    ) -> "subprocess.Popen[bytes]":
        """Start a copy of a program that the container has started, with the page of this lane."""
        assert self.container is not None
        own = {name: value for name, value in self.environment(spec, True).items() if name.startswith("SPARE_SHIM_")}
        enter, output = self.container.entrance(launch.account, launch.directory, False), self.container.output
        options = {"executable": launch.program, "env": {**launch.environment, **own}}
        root = self.container.tree
        return _start(
            launch.command, enter, tag, signal.SIGKILL, supervisor, root, stdout=output, stderr=output, **options
        )

    def _secrets(self, files: dict[str, str]) -> dict[str, str]:
        return {name: _read_secret(Path(self._description.secrets_directory, file)) for name, file in files.items()}

    def _confinement_of(self, spec: Spec) -> Callable[[Account], None] | None:
        if self.container is None:
            return None
        if isinstance(spec, Process) and spec.is_database and self.container.databases:
            return self.container.databases.enter
        return stay_out_of_reach

    def _container_of(self, spec: Spec) -> RunningContainer | None:
        assert not spec.root or self.container, "a description with a root has a container"
        return self.container if spec.root else None


def spawn(
    command: Sequence[str],
    user: str,
    environment: dict[str, str],
    working_directory: str,
    orphan_signal: int = signal.SIGKILL,
    tag: int = 0,
    confine: Callable[[Account], None] | None = None,
    **options: Any,
) -> "subprocess.Popen[bytes]":
    """Start a program of the guest; see `Launcher.spawn`."""
    account = _account(user)
    enter = partial(confine, account) if confine else None
    if enter is None and account.user_id != os.getuid():
        options.update(user=account.user_id, group=account.group_id, extra_groups=account.groups)
    environment = {**_GUEST_ENVIRONMENT, "HOME": account.home, "USER": user, **environment}
    try:
        return _start(command, enter, tag, orphan_signal, env=environment, cwd=working_directory, **options)
    except OSError as error:
        raise StartFailed(f"cannot start {command[0]} as {user}: {error}") from error


def _start(
    command: Sequence[str],
    enter: Callable[[], None] | None,
    tag: int,
    orphan_signal: int,
    supervisor: Supervisor | None = None,
    root: Tree | None = None,
    **options: Any,
) -> "subprocess.Popen[bytes]":
    libc = ctypes.CDLL(None)
    prctl, set_action = libc.prctl, libc.signal

    def prepare() -> None:
        for number in (signal.SIGINT, signal.SIGQUIT) if supervisor else ():
            set_action(int(number), None)  # A cell that a script has started with `&` ignores them; see `daemons.jobs`.
        if supervisor:
            show_own_processes(root)
            supervisor.attach()
        if tag:
            refuse_unseen_writes()
        if enter:
            enter()
        prctl(_PR_SET_PDEATHSIG, int(orphan_signal), 0, 0, 0)
        if tag:
            set_tag(tag)

    options = {"stdin": subprocess.DEVNULL, "stdout": 2, **options}
    addresses = _fixed_addresses(command[0]) if options["env"].get(FIXED_ADDRESSES_VARIABLE) else nullcontext()
    try:
        with supervisor.namespace() if supervisor else nullcontext(), addresses:
            return subprocess.Popen(command, umask=0o022, preexec_fn=prepare, **options)
    except subprocess.SubprocessError as error:
        raise StartFailed(
            f"cannot confine {command[0]}; a container needs Linux 5.12, and root with all capabilities"
        ) from error


@contextmanager
def _fixed_addresses(program: str) -> Iterator[None]:
    """Switch address randomization off for what this thread starts. A child could not say why that has failed."""
    personality = ctypes.CDLL(None, use_errno=True).personality
    former = personality(_READ_PERSONALITY)
    if former < 0 or personality(former | _ADDR_NO_RANDOMIZE) < 0:
        raise StartFailed(
            f"cannot start {program} with fixed_addresses: {os.strerror(ctypes.get_errno())}; "
            "allow the system call personality, which LockPersonality= and "
            "seccomp profiles forbid"
        )
    try:
        yield
    finally:
        personality(former)


def _account(user: str) -> Account:
    try:
        found = pwd.getpwnam(user)
    except KeyError:
        raise StartFailed(f"there is no user {user!r} in the image") from None
    return Account(found.pw_uid, found.pw_gid, os.getgrouplist(user, found.pw_gid), found.pw_dir)


def _read_secret(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError as error:
        raise StartFailed(f"cannot read the secret {path}: {error.strerror}; rebuild the image") from error
