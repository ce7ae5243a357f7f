"""What a deployment can do, and what it needs from the operator."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol, Self

from replica_manager.config.schema import Config
from replica_manager.records.processes import Reporter
lazy from images.progress import BuildProgress
lazy from replica_manager.admin.logs.entries import LogEntry, LogQuery
lazy from replica_manager.records.state_files.fitting import ImportedState

PrepareStop = Callable[[list[str]], bool]
"""Gets the steps that would stop a cell and give up its state, and returns whether to take them."""


@dataclass(frozen=True, slots=True)
class Options:
    """Where the supplies for hosts are, and how to reach the hosts."""

    package: Path | None = None
    images: Path | None = None
    ssh_user: str = ""
    """Overrides the users in the cell file and in the SSH configuration."""
    ssh_config: Path | None = None
    asks_sudo_password: bool = False
    timeout_s: int = 0
    """Limit of each wait for the cell; 0 derives it from `boot_ms`."""


class Operator(Protocol):
    """Whoever has asked for a procedure. The command line implements this."""

    @property
    def dry_run(self) -> bool:
        """Whether the procedure only shows what it would do."""

    def checked_config(self) -> Config:
        """Read the cell file, check it against this machine, and show its warnings."""

    def confirm(self, plan: Sequence[str], *, needs_answer: bool = True) -> bool:
        """Ask whether to take these steps. Return False for a dry run. Raises `RefusedByOperator`."""

    def confirmed(self) -> Self:
        """Return an operator who has agreed to all further steps."""

    def progress(self) -> Reporter:
        """Return a function that shows the progress of a step that begins now."""

    def wrapped_progress(self) -> Reporter:
        """Like `progress`, for long texts."""

    def build_progress(self) -> Callable[[BuildProgress], None]:
        """Like `progress`, for the build of an image."""

    def show(self, line: str) -> None:
        """Show a line of the result."""

    def note(self, line: str) -> None:
        """Show a remark that is not part of the result."""

    def usage_error(self, message: str) -> Exception:
        """Return the error for a request that does not apply to the cell as it is."""


class Deployment(Protocol):
    """The members of one cell, wherever they run.

    Every method may raise `ControlError`, and can be repeated after that. Those that start the cell return False if it
    needs the operator's attention, for example because it is still degraded.
    """

    config: Config
    operator: Operator
    report: Reporter

    def deploy(self, *, fresh: bool, without: Sequence[int], accepts_loss: bool) -> bool:
        """Start the cell, or apply the cell file if it runs. `fresh` gives up its state. See `Restart` for the rest."""

    def stop(self) -> None:
        """Stop the cell, and keep its state."""

    def remove(self, *, purge: bool, left_out: Sequence[str]) -> None:
        """Stop the cell, and undo its set-up except on the hosts in `left_out`. `purge` also deletes its state."""

    def require_own(self) -> None:
        """Refuse if commands would reach the members of another cell, as they may from a copy of its directory."""

    def settle(self) -> None:
        """Put back what an interrupted `replace_state` has hidden, if the cell is stopped."""

    def local_config(self) -> Config:
        """Return the configuration with which this machine can run the cell's image, for example to migrate data."""

    def replaces_state(self, *, fresh: bool) -> bool:
        """Return whether `replace_state` would give up an existing state. Without `fresh`, this may refuse instead."""

    def replace_state(
        self, state: ImportedState, prepare_stop: PrepareStop, *, fresh: bool, pause_id: str = ""
    ) -> bool:
        """Start the cell with a state file that has been checked, and compare its domains with the file.

        Args:
            fresh: stop the cell and give up its state, if it has one.
            pause_id: refuse unless all servers keep the pause with this id. The new cell keeps it too.
        """

    def plan_upgrade(self, image: str, steps: list[str], file: Path) -> list[str]:
        """Return the plan of an upgrade whose migration has these `steps`. Refuse if `replace_state` would later."""

    def prepare_upgrade(self) -> None:
        """Do the slow part of `replace_state` while the cell still serves."""

    def confirm_front(self) -> bool:
        """Deploy the front of the running cell, if it has one. Return False if clients may not reach the cell."""

    def leave(self, server: int) -> None:
        """Make a server leave the cell, and stop it."""

    def join(self, server: int, limit_s: float) -> None:
        """Start a server if necessary, and wait until it has joined the cell."""

    def changing_membership(self) -> AbstractContextManager[object]:
        """Return a context in which the servers that the cell file adds are running."""

    def read_logs(
        self, query: LogQuery, on_host: Callable[[str, str], None], *, is_following: bool
    ) -> tuple[Iterable[LogEntry], list[str]]:
        """Return the output of the cell's processes, and the hosts that it comes from.

        `on_host` gets a host and the reason why its logs cannot be read, or an empty string when they can again.
        """
