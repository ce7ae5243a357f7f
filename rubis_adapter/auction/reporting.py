"""The interface through which the site reports each request's update before it sends the reply."""

from collections.abc import Callable
from typing import Protocol, TypeVar

Result = TypeVar("Result")


class UpdateReporter(Protocol):
    """The hooks that the site calls before and after every dynamic request."""

    def begin(self, sequence: int, *, wants_update: bool) -> None:
        """Start a request. `wants_update` is False if its changes need not be reported."""

    def finish(self, sequence: int) -> bool:
        """End a request whose transaction has ended, and return whether an update was sent."""

    def run_read_only(self, request: Callable[[], Result]) -> Result | None:
        """Run a request with writes prevented, without `begin` and `finish`. Return None if it tried to write."""


class Unreported:
    """The reporter for a site that runs without a cell. It reports nothing."""

    def begin(self, sequence: int, *, wants_update: bool) -> None:
        """Do nothing."""

    def finish(self, sequence: int) -> bool:
        """Return False."""
        return False

    def run_read_only(self, request: Callable[[], Result]) -> Result | None:
        """Return None without running the request, because nothing would prevent its writes."""
        return None
