"""Decides which chain of handovers the operator believes, and how many servers must agree. Pure.

The operator's machine keeps the newest chain that it has believed, and never goes back behind it. Keys that were
replaced before then are worth nothing to an intruder. See rule K3 in `docs/byzantine-protocol.md`.
"""

from collections.abc import Mapping, Sequence

from agreement.pbft.membership import Membership
from agreement.pbft.messages import Handover, SignedHandover


def needed_count(file_f: int, membership: Membership) -> int:
    """Return how many servers must agree. Faulty ones may have withheld the epoch that raised `f` to the file's."""
    return max(file_f + 1, membership.weak_count)


def believed(chains: Mapping[int, Sequence[Handover]], needed: int) -> list[Handover]:
    """Return the longest continuation of the trusted chain that can be believed.

    A handover counts if the operator has signed it, or else if `needed` servers show it. If the servers show different
    ones for an epoch, the most frequent one counts, and only if `needed` servers show it.

    Args:
        chains: by server, its certified handovers after the trusted ones.
        needed: a number of servers that includes a correct one.
    """
    result: list[Handover] = []
    remaining = list(chains.values())
    while shown := [chain[len(result)] for chain in remaining if len(chain) > len(result)]:
        states = [one.state for one in shown]
        best = max(shown, key=lambda one: (states.count(one.state), isinstance(one, SignedHandover)))
        count = states.count(best.state)
        if count < needed and not (isinstance(best, SignedHandover) and count == len(shown)):
            break
        remaining = [one for one in remaining if len(one) > len(result) and one[len(result)].state == best.state]
        result.append(best)
    return result
