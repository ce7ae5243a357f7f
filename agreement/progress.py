"""How members notice that one of them was restored from an older copy of its storage.

An older copy is consistent, so its owner cannot tell that it lacks promises and votes:
1. {s0, s1} choose X.  2. s1 is restored from a copy without X.  3. s0 is down; s1 and a witness choose Y for the slot.
So a storage numbers its writes, each member tells the others how far it is, and they remember it.  A member whose
storage does not contain what another one remembers must not take part under its identity.

A number alone is not enough: the copy goes on counting, and would reach the remembered number with other writes.  Each
opening of a storage therefore begins a *run* with a random id.
"""

from typing import NamedTuple

RUNS_MAX = 64
"""Runs that a storage keeps; about older ones it cannot be contradicted."""


class Run(NamedTuple):
    """One opening of a storage."""

    id: int
    first: int
    """The serial number of its first write."""


class Seen(NamedTuple):
    """What one member remembers of another one's storage."""

    incarnation: int
    run: int
    serial: int


class Progress(NamedTuple):
    """How far a member's storage is, and by which runs it came there."""

    incarnation: int
    serial: int
    """Of the last durable write."""
    runs: tuple[Run, ...]
    """Ascending; the last one is the present one."""

    def lacks(self, seen: Seen | None) -> bool:
        """Whether this storage is an older copy of the one that `seen` remembers.

        Another incarnation is another acceptor: configurations deal with that.
        """
        if seen is None or seen.incarnation != self.incarnation:
            return False
        if seen.serial > self.serial:
            return True
        return next((run.id for run in reversed(self.runs) if run.first <= seen.serial), seen.run) != seen.run

    def after(self, seen: Seen | None) -> Seen | None:
        """What to remember from now on; an older copy never replaces what is known."""
        if not self.runs or self.lacks(seen):
            return seen
        return Seen(self.incarnation, self.runs[-1].id, self.serial)


def with_run(runs: tuple[Run, ...], run: Run) -> tuple[Run, ...]:
    """The runs of a storage that is opened once more."""
    return (*runs, run)[-RUNS_MAX:]
