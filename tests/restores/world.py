"""What the rules need from a back end, which has the two cells `a` and `b`."""

from collections.abc import Callable, Mapping, Sequence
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
    has_files: bool
    """Whether it is a `WorldOfFiles`."""

    def run(self, step: Step, meanwhile: Callable[[], object]) -> Result:
        """Run a command, and call `meanwhile` now and then. `standby follow` stays in the background."""

    def suffer(self, step: Step) -> None:
        """Let one of `steps.EVENTS` or `steps.INCIDENTS` happen, or `thaw` a server that a command's fault froze."""

    def write(self, cell: str, name: str, *, is_expected: bool) -> Reply | None:
        """Return None without an acknowledgement. The write may still be executed."""

    def status(self, cell: str) -> dict:
        """Return `spare status -o json`."""

    def on_disks(self, cell: str) -> Names:
        """Return the writes of which the cell's files have any trace."""

    def incarnation(self, cell: str) -> object:
        """Return a value that changes whenever a member ends or starts."""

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


class WorldOfFiles(World, Protocol):
    """A back end whose cells have real directories."""

    def saved(self, cell: str) -> Names:
        """Return the writes in the exported file, and those that a restore of any of the cell's timelines gives."""

    def dumped(self) -> Names:
        """Return the writes in the last dump."""

    def servers(self, cell: str) -> Sequence[int]:
        """Return the numbers of all servers, also of those that do not run."""

    def loaded_disks(self, cell: str) -> frozenset[str]:
        """Return the disks that have a state, each as `s0.g3 in DIRECTORY`."""

    def programs(self, cell: str) -> Mapping[int, set[str]]:
        """Return the versions that each server's domains run. A program that has been deleted has the version ""."""

    def kept_times(self, cell: str) -> set[str]:
        """Return the times in the names of the states that replacements have kept."""

    def images(self, cell: str) -> dict[str, bool]:
        """Return whether each built image in the cell's catalog is intact, by its id, newest first."""

    def order_count(self, cell: str) -> int:
        """Return how many orders the audit logs have, with those that were rotated."""

    def keys(self, cell: str) -> dict[str, bytes]:
        """Return the files on which the cell's trust rests, by their names."""

    def strays(self, cell: str) -> list[str]:
        """Return what has appeared where the cell was before a move, or where an edited cell file points."""

    def fingerprint(self, cell: str) -> Mapping[str, str]:
        """Return what no other cell may change: all files of a stopped cell, or the orders to a running one."""
