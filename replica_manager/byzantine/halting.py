"""What the servers of a halted cell say about their states, and what the operator may conclude from that.

Without a quorum, no snapshot can be ordered. `f + 1` equal ones still prove that a state is genuine, but not that it is
the newest. Any later decision was prepared by a quorum, and each correct server in it has a floor above the snapshot.
So a later decision can exist only if servers that report no such floor lie, and complete a quorum with all the others.
A server's floor is the highest slot that it may have helped to decide, and its `Standing` states that and its position.

Rules: `docs/internals/rules.md`, H1.
"""

from collections import Counter
from collections.abc import Mapping

from agreement.pbft.membership import Membership
from replica_manager.protocol.control_results import Standing


def common_slot(standings: Mapping[int, Standing], needed: int) -> int | None:
    """Return the highest executed slot that `needed` servers name, if there is one."""
    counts = Counter(standing.executed_slot for standing in standings.values())
    return max((slot for slot, count in counts.items() if slot is not None and count >= needed), default=None)


def has_converged(standings: Mapping[int, Standing], needed: int) -> bool:
    """Return whether waiting cannot give a later `common_slot`."""
    return common_slot(standings, needed) == max((one.delivered_slot for one in standings.values()), default=0)


def vouchers(membership: Membership, standings: Mapping[int, Standing], slot: int) -> list[int]:
    """Return the servers which say that they have voted for no decision after `slot`."""
    floors = {server: one.floor_slot for server, one in standings.items() if one.epoch == membership.epoch}
    return [one for one in membership.weights if (floor := floors.get(one)) is not None and floor <= slot]


def liars_needed(membership: Membership, vouching: list[int]) -> int:
    """Return how many of the `vouchers` must lie if a later slot was decided. With 0, nothing excludes that.

    With equal weights and `k` vouchers, this is `k - (n - quorum)`. In an attested cell, a majority decides, so it
    takes the place of the quorum.
    """
    others = membership.weights.keys() - vouching
    heaviest = sorted(vouching, key=membership.weights.__getitem__, reverse=True)
    return next(count for count in range(len(heaviest) + 1) if membership.can_progress({*others, *heaviest[:count]}))
