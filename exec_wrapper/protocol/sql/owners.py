"""Which proxy may have locks, and which may have listeners, from revision 2 on. No I/O.

See docs/internals/rules/postgresql-concurrency.md, C12.
"""

from typing import Callable, List, NamedTuple, Sequence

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


def lost_subjects(request: Request, owners: Sequence[Owner]) -> List[int]:
    """Return the subjects on which the request's proxy relies, although its term has ended."""
    return [at for at, term in enumerate(request.terms) if term and owners[at] != (term, request.proxy)]


def with_terms(
    request: Request, reply: Reply, owners: Sequence[Owner], hand_over: Callable[[List[int], bytes], Sequence[Owner]]
) -> Reply:
    """Complete a reply that has the fact `uses`. If its request may change the state, its proxy becomes the owner."""
    if request.action in (COMMIT, ORDERED_ROUND, CLAIM):
        owners = hand_over(reply.facts["uses"], request.proxy)
    terms = [one.term if one.proxy == request.proxy != NO_PROXY else 0 for one in owners]
    return reply._replace(facts={**reply.facts, "terms": terms})
