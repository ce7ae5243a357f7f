"""The border between what is measured and who measures it."""

from collections.abc import Callable
from typing import NamedTuple, Protocol, TypeVar

from benchmarks.evaluation.matrix import SystemKey
from benchmarks.evaluation.meter import Component
from benchmarks.evaluation.samples import Refresh
from replica_manager.protocol.addresses import Address

ResultT = TypeVar("ResultT")


class Bytes(NamedTuple):
    """What networks have carried so far; None: not told apart from other traffic."""

    public: dict[str, int] | None
    """Between clients and servers, both ways, by server."""
    private: dict[str, int] | None
    """Between members, by the member that sent them."""

    def since(self, before: "Bytes") -> "Bytes":
        """Return the difference."""
        return Bytes(_difference(self.public, before.public), _difference(self.private, before.private))


def _difference(after: dict[str, int] | None, before: dict[str, int] | None) -> dict[str, int] | None:
    if after is None or before is None:
        return None
    return {name: value - before.get(name, 0) for name, value in after.items()}


class System(Protocol):
    """A running system."""

    @property
    def key(self) -> SystemKey:
        """Which one."""
        ...

    @property
    def addresses(self) -> list[Address]:
        """Where clients connect."""
        ...

    def among_clients(self, action: Callable[[], ResultT]) -> ResultT:
        """Run `action` where the clients are; what it starts runs there too."""
        ...

    def components(self) -> list[Component]:
        """Return its parts as they are now."""
        ...

    def carried(self) -> Bytes:
        """Return what its networks have carried so far."""
        ...

    def refreshes(self, since_us: int) -> list[Refresh]:
        """Return the newest refresh of every server, if it ended since then."""
        ...

    def wait_until_ready(self) -> None:
        """Wait until every server serves with all its domains.

        Raises:
            NotInTime: it does not come to that.
        """
        ...
