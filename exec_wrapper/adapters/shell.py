"""`spare service shell`: runs an operator's command with the service's environment, and in its container."""

import os
import signal
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from exec_wrapper.adapters.container.runtime import RunningContainer
from exec_wrapper.adapters.container.tree import Tree
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.http.launcher import Launcher
from exec_wrapper.adapters.shim import Shim
from exec_wrapper.protocol.description import Command, Description

_SHELLS = ("/bin/bash", "/bin/sh")


class _JoinedContainer(RunningContainer):
    """A container whose mounts and processes belong to a running adapter."""

    def __init__(self, description: Description) -> None:
        assert description.container is not None
        self.spec, self.tree, self.output = description.container, Tree(description.container.root), 2
        self._description = description

    def close(self) -> None:
        """Leave it running."""


def run_shell(description: Description, command: Sequence[str], user: str, is_in_guest: bool) -> int:
    """Run `command`, or else a shell, and return its exit code as a shell would. The service may be running."""
    spec = Command("shell", list(command or _SHELLS[:1]), user or "root")
    with ExitStack() as stack:
        container: RunningContainer | None = None
        if description.container and not is_in_guest:
            os.makedirs(description.run_directory, exist_ok=True)
            is_running = os.path.ismount(Tree(description.container.root).resolve("/proc"))
            container = _JoinedContainer(description) if is_running else RunningContainer(description)
            stack.callback(container.close)
            main = next(filter(container.is_main, description.processes))
            spec = replace(spec, user=user or main.user, working_directory=main.working_directory, root=main.root)
            spec = replace(spec, command=list(command or [_find_shell(container.tree)]))
        else:
            inherited = {name: value for name, value in os.environ.items() if name != "HOME"}
            description = replace(description, environment={**inherited, **description.environment})
        # The command does not load the shim, and must not replace the page of a running service.
        page_directory = Path(stack.enter_context(TemporaryDirectory()))
        shim = stack.enter_context(closing(Shim(description.shim_path, page_directory)))
        for number in (signal.SIGINT, signal.SIGQUIT):  # The terminal sends them to the command too.
            signal.signal(number, lambda *_: None)
        status = Launcher(description, shim, container).spawn(spec, spec.command, stdin=None, stdout=None).wait()
    return status if status >= 0 else 128 - status


def _find_shell(tree: Tree) -> str:
    for path in _SHELLS:
        if os.path.isfile(tree.resolve(path)):
            return path
    raise StartFailed(f"the container image has no shell; name a command, or add --guest and look in {tree.root}")
