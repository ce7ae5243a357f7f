"""Votes under best-effort determinism: a digest of the reply, followed by a digest of the update.  Pure.

The threshold is that of strict voting: among `T` equal votes one comes from a correct domain, so what they agree on is
a result that the service can produce.  Unlike in strict voting, a vote against it proves nothing.

Source: `docs/best-effort.md`.
"""

from collections import Counter
from collections.abc import Iterable
from hashlib import sha256

from replica_manager.core.voting.vote_count import DIGEST_BYTES, Diverged, Exceeded, Pending, Stable, VoteOutcome

NO_UPDATE = sha256(b"").digest()
DISPUTED_REPLY = bytes(DIGEST_BYTES)
"""Stands for the reply of a result on whose update alone the domains agree."""
VOID = b"\xff" * DIGEST_BYTES + NO_UPDATE
"""The result of a request without effect and without reply."""


def split_digest(reply: bytes, update: bytes) -> bytes:
    """Return the vote for a reply and an update."""
    return sha256(reply).digest() + sha256(update).digest()


def update_of(digest: bytes) -> bytes:
    """Return the digest of the update in a vote or a result."""
    return digest[DIGEST_BYTES:]


def is_write(digest: bytes) -> bool:
    """Whether a vote or a result has an update."""
    return update_of(digest) != NO_UPDATE


def is_disputed(digest: bytes) -> bool:
    """Whether a result has an agreed update and no agreed reply."""
    return digest.startswith(DISPUTED_REPLY)


def judge_split_votes(
    votes: Iterable[bytes],
    threshold: int,
    f_prime: int,
    silent_active: int,
    silent_passive: int,
    *,
    may_write: bool,
    is_late: bool,
) -> VoteOutcome:
    """Judge the counted votes on one request.  `Stable` carries its result, which may be disputed or `VOID`.

    A request is given up only with at least `T` votes, and only if waiting is pointless or has lasted too long.  It is
    pointless from `T + f'` votes on: `T` of them are correct, and would agree on a deterministic request.  A faulty
    domain therefore cannot have such a request voided while the correct ones answer in time.

    Args:
        votes: one for each counted domain that has voted.
        threshold: `T`.
        f_prime: `f'`.
        silent_active: active domains that have not voted.
        silent_passive: passive domains that have not voted.
        may_write: whether the request can still be settled with an update.
        is_late: whether it has waited for further votes as long as it may.
    """
    cast = list(votes)
    usable = [vote for vote in cast if may_write or not is_write(vote)]
    leading, leading_votes = _most_common(usable)
    if leading_votes >= threshold:
        return Stable(leading, ())
    is_pointless = len(cast) >= threshold + f_prime or not silent_active + silent_passive
    if len(cast) >= threshold and (is_pointless or is_late):
        update, update_votes = _most_common(map(update_of, usable))
        return Stable(DISPUTED_REPLY + update if update_votes >= threshold else VOID, ())
    if not cast or leading_votes + silent_active >= threshold:
        return Pending()
    if silent_passive:
        return Diverged(leading_votes)
    return Pending() if len(cast) + silent_active >= threshold else Exceeded(tuple(sorted(set(cast))))


def _most_common(digests: Iterable[bytes]) -> tuple[bytes, int]:
    # Sorted, so that servers break a tie alike whatever order the votes arrived in.
    return next(iter(Counter(sorted(digests)).most_common(1)), (b"", 0))
