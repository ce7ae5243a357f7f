"""Counts votes under best-effort determinism. A vote is the reply's digest followed by the update's digest. Pure.

The threshold is the same as in strict voting: one of `T` equal votes comes from a correct domain, so they agree on a
result that the service can produce. Unlike in strict voting, a differing vote does not prove a fault.

See docs/serve/environment.md#when-replicas-differ.
"""

from collections.abc import Iterable
from hashlib import sha256

from exec_wrapper.protocol.wire import DAEMON_LOST
from replica_manager.core.voting.vote_count import DIGEST_BYTES, Diverged, Exceeded, Pending, Stable, VoteOutcome

NO_UPDATE = sha256(b"").digest()
DISPUTED_REPLY = bytes(DIGEST_BYTES)
"""Replaces the reply's digest in a result where the domains agree only on the update."""
VOID = b"\xff" * DIGEST_BYTES + NO_UPDATE
"""The result of a void request, which has no effect and no reply."""
LOST = sha256(DAEMON_LOST).digest() + NO_UPDATE
"""The vote of a domain that has not kept a daemon."""
ABSTAINED = sha256(DAEMON_LOST).digest() + b"\xff" * DIGEST_BYTES
"""Replaces `LOST` for a kept server (J2). It is no vote without an update, so its server may still propose one."""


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
    """Count the votes on one request. `Stable` carries the result, which may be disputed or `VOID`.

    A request becomes disputed or void only if it has at least `T` votes, and further waiting is pointless or has timed
    out. Waiting is pointless with `T + f'` votes: `T` of them are from correct domains, which would agree on a
    deterministic request. A faulty domain therefore cannot make such a request void while the correct ones answer in
    time.

    Args:
        votes: one for each counted domain that has voted.
        threshold: `T`.
        f_prime: `f'`.
        silent_active: number of active domains that have not voted.
        silent_passive: number of passive domains that have not voted.
        may_write: whether the request can still be settled with an update.
        is_late: whether the wait for further votes has timed out.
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


def judge_without_abstainers(
    votes: Iterable[bytes], threshold: int, f_prime: int, silent_active: int, *, may_write: bool, is_late: bool
) -> VoteOutcome:
    """Count the votes on a request for a kept server that some domains lack. A passive one would lack it too (J2)."""
    cast = [vote for vote in votes if vote != ABSTAINED]
    outcome = judge_split_votes(cast, threshold, f_prime, silent_active, 0, may_write=may_write, is_late=is_late)
    if isinstance(outcome, Stable):
        return outcome
    return Stable(VOID, ()) if is_late or len(cast) + silent_active < threshold else Pending()


def _most_common(digests: Iterable[bytes]) -> tuple[bytes, int]:
    # Sorted, so that all servers break a tie in the same way, whatever order the votes arrived in.
    ordered = sorted(digests)
    leading, leading_votes = b"", 0
    for digest in ordered:
        if (votes := ordered.count(digest)) > leading_votes:
            leading, leading_votes = digest, votes
    return leading, leading_votes
