"""Orders in which systems take turns so that nobody has the same one before it all the time.  Pure.

What a system leaves behind (unwritten pages, warm caches, a domain that is being refreshed) meets whoever comes next.
Source: E. J. Williams, "Experimental Designs Balanced for the Estimation of Residual Effects of Treatments" (1949).
"""

from collections.abc import Sequence


def balanced_orders(count: int) -> Sequence[Sequence[int]]:
    """Return orders of the numbers below `count` in which each follows each other one equally often.

    And each is first equally often.  There are `count` of them, or twice as many if it is odd.
    """
    # 0, 1, -1, 2, -2, …: no two neighbours have the same distance.
    zigzag = [(place + 1) // 2 * (1 if place % 2 else -1) for place in range(count)]
    orders = [[(number + shift) % count for number in zigzag] for shift in range(count)]
    return orders + [order[::-1] for order in orders] if count % 2 else orders
