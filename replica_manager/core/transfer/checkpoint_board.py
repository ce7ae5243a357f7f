"""Collects the content digests that domains report for a checkpoint, so that an operator can compare their states.

The digests are computed in `replica_manager.protocol.state_digest`.
"""

from collections import OrderedDict

from replica_manager.protocol.identifiers import DomainId

POINTS_KEPT = 16
"""Number of recent checkpoints whose digests are kept for the operator."""


class CheckpointBoard:
    """The content digest of each domain at the most recent checkpoints."""

    def __init__(self) -> None:
        """Start with no checkpoint."""
        self._points: OrderedDict[int, tuple[frozenset[DomainId], dict[DomainId, bytes]]] = OrderedDict()

    def open(self, point: int, expected: frozenset[DomainId]) -> None:
        """Open the checkpoint at position `point`, for which the `expected` domains will report a digest."""
        self._points[point] = (expected, {})
        while len(self._points) > POINTS_KEPT:
            self._points.popitem(last=False)

    def report(self, domain: DomainId, point: int, content_digest: bytes) -> bool:
        """Record a domain's digest; return whether this completes the checkpoint."""
        if point not in self._points:
            return False
        expected, digests = self._points[point]
        if domain not in expected or domain in digests:
            return False
        digests[domain] = content_digest
        return len(digests) == len(expected)

    def excuse(self, domain: DomainId) -> list[int]:
        """Stop waiting for a retired domain; return the positions of the checkpoints that this completes."""
        done = []
        for point, (expected, digests) in list(self._points.items()):
            if domain in expected and domain not in digests:
                remaining = expected - {domain}
                self._points[point] = (remaining, digests)
                if len(digests) == len(remaining):
                    done.append(point)
        return done

    def digests(self, point: int) -> dict[DomainId, bytes] | None:
        """Return the digests reported for a checkpoint so far; None if the checkpoint is unknown."""
        found = self._points.get(point)
        return None if found is None else dict(found[1])
