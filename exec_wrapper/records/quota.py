"""Divides the quota into one *share* for each bucket, so that requests in different buckets are independent. No I/O.

Invariant: either all shares are 0, or each bucket is within its share and the shares together are within the quota.
A request that stays within the shares of its buckets therefore cannot exceed the quota, whatever happens in the other
buckets. Any other request needs a label with all buckets. It is checked against the total, and sets new shares.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from exec_wrapper.protocol.buckets import BUCKET_COUNT

ZEROS = (0,) * BUCKET_COUNT


class Quota(NamedTuple):
    """Only a request with all buckets changes it."""

    total_bytes: int = 0
    """0 until such a request has changed the store."""
    shares: tuple[int, ...] = ZEROS
    """The bytes that each bucket may use."""


def divide(total_bytes: int, used: Sequence[int], exhausted: Collection[int]) -> Quota:
    """Spread half of the free bytes over all buckets, and half over those that have exhausted their shares."""
    half = (total_bytes - sum(used)) // 2
    if half < 0:
        return Quota(total_bytes)
    shares = [used_bytes + half // BUCKET_COUNT for used_bytes in used]
    for bucket in exhausted:
        shares[bucket] += half // len(exhausted)
    return Quota(total_bytes, tuple(shares))
