"""What the rules need from a back end, which has the two cells `a` and `b`."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from tests.restores.record import Names
from tests.restores.steps import Step

KILLED, STUCK = -9, -1
"""In place of an exit code: the step has killed the command, or the command has not ended in time."""


class Result(NamedTuple):
    code: int
    output: str

    @property
    def is_done(self) -> bool:
        return self.code in (0, 3)


class Reply(NamedTuple):
    cell: str
    """The cell that has executed the write. After a promotion, a proxy may pass it to the other one."""
    sequence: int
    state: Names


class World(Protocol):
    def run(self, step: Step, meanwhile: Callable[[], object]) -> Result:
        """Run a command, and call `meanwhile` now and then. `standby follow` stays in the background."""

    def suffer(self, step: Step) -> None:
        """Let one of `steps.EVENTS` happen."""

    def write(self, cell: str, name: str, *, is_expected: bool) -> Reply | None:
        """Return None without an acknowledgement. The write may still be executed."""

    def status(self, cell: str) -> dict:
        """Return `spare status -o json`."""

    def on_disks(self, cell: str) -> Names:
        """Return the writes of which the cell's files have any trace."""

    def members(self, cell: str) -> frozenset[str]:
        """Return the members that run."""

    def is_whole(self, cell: str) -> bool:
        """Return whether all members run."""

    def is_followed(self, cell: str) -> bool:
        """Return whether a follower of this cell runs."""

    def choices(self) -> object:
        """Return the pairs and their phases as the workstation has recorded them, only to notice a change."""

    def eventually(self, condition: Callable[[], object]) -> bool:
        """Give the cells time until the condition holds. Return False if it does not."""
