"""Votes on the donors' snapshots part by part, while later parts are still being sent.

Parts are counted by `count_votes`, like replies: a part is agreed with `T` equal votes and at most `f'` against, so at
least one correct donor has sent it. A donor's vote for a part is the hash chain of all its part digests up to that one.
Its vote therefore counts for the agreed part only if all its earlier parts were the agreed ones too. The end of the
snapshot is voted on like a part, and each digest covers position, index and end flag. A faulty donor therefore cannot
truncate the snapshot or reorder its parts.

See docs/internals/rules.md, L10: stable means enough votes for and few against, and L11: digests fix the order and the
end of a snapshot.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from hashlib import sha256

from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import StatePoint
from replica_manager.core.voting.image_rule import ImageVote
from replica_manager.core.voting.vote_count import Exceeded, Stable, VoteOutcome, count_votes
from replica_manager.protocol.identifiers import DomainId, server_of

_END = sha256(b"end of a state").digest()


@dataclass(slots=True)
class _Reported:
    """The digests that one donor has reported so far."""

    parts: list[bytes] = field(default_factory=list)
    """Digest of each part."""
    chain: list[bytes] = field(default_factory=list)
    """For each part, the hash chain of the digests up to and including it."""
    is_complete: bool = False

    def vote_at(self, index: int) -> bytes | None:
        """Return the donor's vote for a part, or for the end of the snapshot; None if it has not got that far."""
        if index < len(self.chain):
            return self.chain[index]
        if not self.is_complete:
            return None
        return sha256(_END + (self.chain[-1] if self.chain else b"")).digest()

    def add(self, digests: Sequence[bytes]) -> None:
        """Append the digests of further parts."""
        for digest in digests:
            self.parts.append(digest)
            self.chain.append(sha256((self.chain[-1] if self.chain else b"") + digest).digest())


class StateVote:
    """The vote on the snapshots of one position."""

    def __init__(self, point: StatePoint, sources: Sequence[DomainId] = ()) -> None:
        """Expect a snapshot from each donor of `point`. `sources` may supply parts too, but have no vote."""
        self.point = point
        self._reported = {domain: _Reported() for domain in point.donors}
        self._holders = {domain: _Reported() for domain in sources} | self._reported
        self.agreed: list[bytes] = []
        """Digests of the parts that are agreed so far."""
        self._agreed_chain: list[bytes] = []
        self.is_whole = False
        """Whether the end of the snapshot is agreed, so that `agreed` is complete."""
        self.is_exceeded = False
        """Whether more than `f'` snapshots were found to differ. None of them is used after that."""
        self.tie = ""
        """Who stands against whom, if the snapshots differ by image (`image_rule`); otherwise empty."""

    def report(self, domain: DomainId, first: int, part_digests: Sequence[bytes], *, is_complete: bool) -> bool:
        """Record part digests from a donor; return whether they contain anything new.

        The digests are those of consecutive parts from index `first` on. A report after a gap is dropped; it is sent
        again later. `is_complete`: whether the report ends with the last part of the snapshot.
        """
        reported = self._holders.get(domain)
        if reported is None or reported.is_complete or first > len(reported.parts):
            return False
        news = part_digests[len(reported.parts) - first :]
        reported.add(news)
        reported.is_complete = is_complete
        return bool(news) or is_complete

    @property
    def missing(self) -> tuple[DomainId, ...]:
        """The donors whose snapshot is not complete."""
        return tuple(domain for domain, reported in self._reported.items() if not reported.is_complete)

    @property
    def givers(self) -> list[DomainId]:
        """The donors that have reported anything, sorted by name."""
        return sorted(domain for domain, reported in self._reported.items() if reported.parts or reported.is_complete)

    @property
    def part_count(self) -> int:
        """Total number of parts reported by all donors; used to detect a lack of progress."""
        return sum(len(reported.parts) for reported in self._reported.values())

    @property
    def has_any_whole(self) -> bool:
        """Whether any donor claims that its snapshot is complete."""
        return any(reported.is_complete for reported in self._reported.values())

    @property
    def has_whole_state(self) -> bool:
        """Whether a donor has a complete snapshot, and no other donor has reported more parts than it."""
        most = max((len(reported.parts) for reported in self._reported.values()), default=0)
        return any(reported.is_complete and len(reported.parts) == most for reported in self._reported.values())

    def judge(
        self,
        threshold: int,
        f_prime: int,
        is_counted: Callable[[DomainId], bool],
        is_present: Callable[[DomainId], bool],
        cell: CellState | None = None,
    ) -> VoteOutcome:
        """Agree on as many parts as the votes allow, and return the outcome for the first part that is not agreed.

        `Stable` means that the end is agreed, so the snapshot is complete.

        `is_counted` returns whether a donor's votes count, and `is_present` whether it can still send parts.
        With `cell`, the donors' images are considered too.
        """
        while True:
            index = len(self.agreed)
            votes: dict[DomainId, bytes] = {}
            silent: list[DomainId] = []
            for domain, reported in self._reported.items():
                vote = reported.vote_at(index)
                if not is_counted(domain):
                    continue
                if vote is not None:
                    votes[domain] = vote
                elif is_present(domain):
                    silent.append(domain)
            outcome = count_votes(votes, threshold, f_prime, len(silent), 0)
            if cell is not None and cell.table.records.is_mixed and not self.is_whole:
                images = ImageVote(cell, self.votes_at(index), is_snapshot=True)
                outcome = images.count(silent, 0)
                self.tie = images.sides() if isinstance(outcome, Exceeded) and outcome.is_tie else ""
            if self.is_whole or not isinstance(outcome, Stable):
                return outcome
            donor = self._reported[next(domain for domain, vote in votes.items() if vote == outcome.digest)]
            if index >= len(donor.parts):
                self.is_whole = True
                return outcome
            self.agreed.append(donor.parts[index])
            self._agreed_chain.append(outcome.digest)

    def votes_at(self, index: int) -> dict[DomainId, bytes]:
        """Return the votes on a part, or on the end of the snapshot, of all donors that have got that far."""
        return {domain: vote for domain, one in self._reported.items() if (vote := one.vote_at(index)) is not None}

    def agreed_at(self, index: int) -> bytes:
        """Return the vote that has won for an agreed part, or for the agreed end."""
        return _Reported(self.agreed, self._agreed_chain, is_complete=True).vote_at(index) or b""

    def dissenters(self) -> list[DomainId]:
        """Return the donors that differ from the agreed parts, sorted by name."""
        return sorted(domain for domain in self._reported if self.first_difference(domain) is not None)

    def first_difference(self, domain: DomainId) -> int | None:
        """Return the index of the first part in which a donor differs from the agreed snapshot; None if none does."""
        reported, agreed = self._reported[domain], self._agreed_chain
        common = min(len(reported.chain), len(agreed))
        if common and reported.chain[common - 1] != agreed[common - 1]:
            # Once a hash chain differs, it differs for all later parts, so a binary search finds the first.
            return bisect_left(range(common), True, key=lambda index: reported.chain[index] != agreed[index])
        is_shorter = reported.is_complete and len(reported.chain) < len(agreed)
        return common if is_shorter or (self.is_whole and len(reported.chain) > len(agreed)) else None

    def silent_at(self, index: int) -> list[DomainId]:
        """Return the donors that have not reported this part and have matched so far. They may still differ in it."""
        return [
            domain
            for domain, reported in self._reported.items()
            if reported.vote_at(index) is None and self.first_difference(domain) is None
        ]

    def against(self, is_heard: Callable[[DomainId], bool]) -> list[DomainId]:
        """Return a smallest set of donors that must be faulty, sorted by name.

        These are the donors that differ from the agreed parts, and those that differ from the most common vote on the
        next part. Retired donors are included: proving one faulty is no reason to trust the rest.

        Args:
            is_heard: whether a donor's votes are considered.
        """
        wrong = list(filter(is_heard, self.dissenters()))
        heard = {
            domain: reported.vote_at(len(self.agreed))
            for domain, reported in self._reported.items()
            if is_heard(domain)
        }
        votes = {domain: vote for domain, vote in heard.items() if vote is not None and domain not in wrong}
        if votes:
            ((leading, _),) = Counter(votes.values()).most_common(1)
            wrong += [domain for domain, vote in votes.items() if vote != leading]
        return sorted(wrong)

    def copies(self, index: int, near: int) -> list[DomainId]:
        """Return the domains that have the agreed part with this index, those on server `near` first.

        This includes donors that differ in another part, because each part is checked against its own digest.
        """
        digest = self.agreed[index]
        holders = [
            domain
            for domain, reported in self._holders.items()
            if index < len(reported.parts) and reported.parts[index] == digest
        ]
        return sorted(holders, key=lambda domain: (int(server_of(domain)) != near, domain))
