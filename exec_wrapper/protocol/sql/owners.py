"""Which proxy may have locks, and which may have listeners, from revision 2 on. No I/O.

Locks and channels are the two *subjects*. The proxy that has used a subject last is its *owner*, and each change of the
owner begins a new *term*. See docs/internals/rules/postgresql-concurrency.md, C12.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from exec_wrapper.protocol.sql.requests import CLAIM, COMMIT, NO_PROXY, ORDERED_ROUND, Reply, Request

SUBJECTS = LOCKS, CHANNELS = range(2)
"""Each has its own owner. `preload/sql.c` has the same numbers."""
OWNER_KEYS = bytes(7) + b"\3", bytes(7) + b"\4"
"""The keys under which the owners are staged."""


class Owner(NamedTuple):
    """The last user of a subject."""

    term: int = 0
    """Counts the changes of the owner."""
    proxy: bytes = NO_PROXY


def lost_subjects(request: Request, owners: Sequence[Owner]) -> list[int]:
    """Return the subjects on which the request's proxy relies, although its term has ended."""
    return [subject for subject, term in enumerate(request.terms) if term and owners[subject] != (term, request.proxy)]


def with_terms(
    request: Request, reply: Reply, owners: Sequence[Owner], hand_over: Callable[[list[int], bytes], Sequence[Owner]]
) -> Reply:
    """Add the proxy's term for each subject to a reply that has the fact `uses`. It is 0 unless the proxy is the owner.

    If the request may change the state, `hand_over` first makes its proxy the owner of the subjects that it has used.
    """
    if request.action in (COMMIT, ORDERED_ROUND, CLAIM):
        owners = hand_over(reply.facts["uses"], request.proxy)
    terms = [owner.term if owner.proxy == request.proxy != NO_PROXY else 0 for owner in owners]
    return reply._replace(facts={**reply.facts, "terms": terms})
