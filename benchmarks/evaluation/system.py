"""The interface through which the evaluation uses a measured system, whether it is a cell or unreplicated."""

from collections.abc import Callable
from typing import NamedTuple, Protocol, TypeVar

from benchmarks.evaluation.matrix import SystemKey
from benchmarks.evaluation.meter import Component
from benchmarks.evaluation.samples import Refresh
from replica_manager.protocol.addresses import Address

ResultT = TypeVar("ResultT")


class Bytes(NamedTuple):
    """Traffic counters of both networks. A field is `None` if that traffic cannot be measured separately."""

    public: dict[str, int] | None
    """Traffic between clients and each server, in both directions."""
    private: dict[str, int] | None
    """Traffic between members, by sender."""

    def since(self, before: "Bytes") -> "Bytes":
        """Return the traffic since the counters `before` were read."""
        return Bytes(_difference(self.public, before.public), _difference(self.private, before.private))


def _difference(after: dict[str, int] | None, before: dict[str, int] | None) -> dict[str, int] | None:
    if after is None or before is None:
        return None
    return {name: value - before.get(name, 0) for name, value in after.items()}


class System(Protocol):
    """A running system."""

    @property
    def key(self) -> SystemKey:
        """The identity of the system."""
        ...

    @property
    def addresses(self) -> list[Address]:
        """The addresses to which clients connect."""
        ...

    def among_clients(self, action: Callable[[], ResultT]) -> ResultT:
        """Run `action` in the clients' network namespace. Processes that it starts inherit the namespace."""
        ...

    def components(self) -> list[Component]:
        """Return the current managers, witnesses and domains, or the unreplicated service."""
        ...

    def carried(self) -> Bytes:
        """Return the current traffic counters."""
        ...

    def refreshes(self, since_us: int) -> list[Refresh]:
        """Return each server's latest refresh, if it finished at or after `since_us`."""
        ...

    def is_done(self) -> bool:
        """Return whether no replica has requests left to execute."""
        ...

    def wait_until_ready(self) -> None:
        """Wait until every server is serving with all its domains.

        Raises:
            NotInTime: the system exited, or did not become ready in time.
        """
        ...
