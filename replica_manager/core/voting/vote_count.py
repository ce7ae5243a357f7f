"""The stability rule: when the votes on one request make its reply and update stable. Pure.

A digest is stable when at least `T` counted votes are for it and at most `f'` are against it.

1. At most `f'` of the counted domains are faulty, and `T ≥ f'+1`. So one of `T` equal votes is from a correct domain.
2. Correct domains execute the same requests deterministically and cast the same vote. So the stable digest is the
   correct one, no second digest can reach `T`, and a domain that voted against it is proven faulty.
3. If more than `f'` votes are against the leading digest, one of the two sides has more than `f'` faulty domains. The
   assumption in 1 is then false, and the `T` may be the faulty ones, so the request is not answered. Without this
   condition, whichever digest was counted first would win.

See docs/internals/rules.md, L10: stable means enough votes for and few against.
"""

from collections import Counter
from collections.abc import Mapping
from hashlib import sha256
from typing import NamedTuple

from replica_manager.protocol.identifiers import DomainId

DIGEST_BYTES = 32
COPIED_BYTES_MAX = 64 * 1024
"""A smaller value is copied and hashed in one call, which is faster. A larger one is hashed without copying."""


class Pending(NamedTuple):
    """No digest has `T` votes yet, but the active domains can still provide them."""


class Stable(NamedTuple):
    """`digest` has at least `T` votes, and at most `f'` are against it."""

    digest: bytes
    dissenters: tuple[DomainId, ...]
    """The domains that voted for another digest. They are proven faulty."""


class Diverged(NamedTuple):
    """No digest can reach `T` with the active domains; passive replicas must be activated."""

    leading_votes: int
    """`m`, the largest number of equal votes."""


class Exceeded(NamedTuple):
    """The votes show more than `f'` faults, or no digest can reach `T` even with all domains. No reply is allowed."""

    digests: tuple[bytes, ...]
    is_tie: bool = False
    """Whether the cause is that one image stands against another (`image_rule`)."""


VoteOutcome = Pending | Stable | Diverged | Exceeded
_PENDING = Pending()


def vote_digest(reply: bytes, update: bytes) -> bytes:
    """Return the digest that a domain votes for: SHA-256(length ‖ reply ‖ length ‖ update), lengths as u64."""
    if len(reply) + len(update) < COPIED_BYTES_MAX:
        return sha256(b"%b%b%b%b" % (len(reply).to_bytes(8), reply, len(update).to_bytes(8), update)).digest()
    digest = sha256()
    for value in (reply, update):
        digest.update(len(value).to_bytes(8))
        digest.update(value)
    return digest.digest()


def count_votes(
    votes: Mapping[DomainId, bytes], threshold: int, f_prime: int, silent_active: int, silent_others: int
) -> VoteOutcome:
    """Apply the stability rule to the votes on one sequence number.

    `silent_active` active domains have not voted. `silent_others` other counted domains could still vote if they were
    activated.
    """
    if not votes:
        return _PENDING
    counted = Counter(votes.values()).most_common()
    leading, leading_votes = counted[0]
    against = len(votes) - leading_votes
    if leading_votes >= threshold:
        if against > f_prime:
            return Exceeded(tuple(sorted(digest for digest, _ in counted)))
        return Stable(leading, tuple(sorted(d for d, digest in votes.items() if digest != leading)))
    if leading_votes + silent_active >= threshold:
        return _PENDING
    if leading_votes + silent_active + silent_others >= threshold:
        return Diverged(leading_votes)
    return Exceeded(tuple(sorted(digest for digest, _ in counted)))
