"""Digests of a domain's state, computed part by part.

A part's digest binds point, index and end flag, so that the number of parts is voted on too; the content digest
leaves the point out, so that states of different points can be compared.

Source: design "Proactive recovery", Lightweight (`L11`: digests that bind none of these allow truncation).
"""

from collections import OrderedDict

from replica_manager.protocol.identifiers import DomainId

POINTS_KEPT = 16
"""Checkpoints whose digests are kept for the operator."""


class CheckpointBoard:
    """What every domain's state was at the last checkpoints."""

    def __init__(self) -> None:
        """Know of no checkpoint."""
        self._points: OrderedDict[int, tuple[frozenset[DomainId], dict[DomainId, bytes]]] = OrderedDict()

    def open(self, point: int, expected: frozenset[DomainId]) -> None:
        """A checkpoint was ordered at `point`; `expected` domains give their state."""
        self._points[point] = (expected, {})
        while len(self._points) > POINTS_KEPT:
            self._points.popitem(last=False)

    def report(self, domain: DomainId, point: int, content_digest: bytes) -> bool:
        """Note a domain's digest; return whether the checkpoint just became complete."""
        if point not in self._points:
            return False
        expected, digests = self._points[point]
        if domain not in expected or domain in digests:
            return False
        digests[domain] = content_digest
        return len(digests) == len(expected)

    def excuse(self, domain: DomainId) -> list[int]:
        """A domain is gone: expect nothing more of it; return points that became complete by that."""
        done = []
        for point, (expected, digests) in list(self._points.items()):
            if domain in expected and domain not in digests:
                remaining = expected - {domain}
                self._points[point] = (remaining, digests)
                if len(digests) == len(remaining):
                    done.append(point)
        return done

    def digests(self, point: int) -> dict[DomainId, bytes] | None:
        """Return what is known of a point; None if it is unknown."""
        found = self._points.get(point)
        return None if found is None else dict(found[1])
