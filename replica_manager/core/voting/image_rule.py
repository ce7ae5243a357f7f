"""The stability rule for a cell whose domains run several images. Pure.

The domains of one image share its defects, so their equal votes may all be wrong. `T` equal votes therefore decide only
if they come from two images, or if no other image contradicts them or is still expected to vote.

1. The rule only adds a condition to `T` equal votes. A result that it accepts is correct with `f'` faulty domains.
2. If instead one image is defective, votes from two images include a correct one. All dissenters on that image are
   then one fault.
3. If one image stands against another, nothing shows which is right. That is a *tie*, and no domain is blamed.

See docs/internals/rules.md, S11: one image alone decides no dispute.
Source: SPARE §4.6, which requires that replicas fail independently.
"""

from collections import Counter
from collections.abc import Collection, Mapping

from replica_manager.core.cell.copies import copies
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.images import has_image_rule, is_heard
from replica_manager.core.voting.vote_count import Diverged, Exceeded, Pending, Stable, VoteOutcome, count_votes
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.image_sets import name_of, origins_of
from replica_manager.protocol.roles import DomainRecord, Role


class ImageVote:
    """The votes on one request or snapshot part, seen by image.

    A domain's *origin* is the image that it counts as. Builds of one name are one origin, unless no other name is
    involved. The *supporters* of a result are the domains that have voted for it.
    """

    def __init__(
        self,
        cell: CellState,
        votes: Mapping[DomainId, bytes],
        *,
        is_snapshot: bool = False,
        abstainers: Collection[DomainId] = (),
        keeps_server: bool = False,
    ) -> None:
        """`votes` includes those that no longer count. `abstainers` lack the kept server, and will not vote (J2)."""
        self._cell = cell
        self._votes = votes
        self._is_snapshot = is_snapshot
        self._keeps_server = keeps_server
        self._records: list[DomainRecord] = []
        if has_image_rule(cell):
            voters = [cell.domains[domain] for domain in votes if domain in cell.domains]
            silent = [record for record in copies(cell) if record.domain not in (*votes, *abstainers)]
            self._records = [record for record in voters + silent if record.image and is_heard(record)]
        self._origins = origins_of(self._records)
        self.is_mixed = len(set(self._origins.values())) > 1
        """Whether several images are involved. If not, every method gives the answer of the plain rule."""

    def count(self, coming: Collection[DomainId], silent_others: int) -> VoteOutcome:
        """Like `count_votes`. `coming` are the domains that were asked to vote and have not done so."""
        cell = self._cell
        counted = cell.counted(self._votes)
        outcome = count_votes(counted, cell.threshold, cell.f_prime, len(coming), silent_others)
        if not self.is_mixed:
            return outcome
        if isinstance(outcome, Exceeded) and self._is_split_by_image():
            outcome = self._tie()
        for digest, count in sorted(Counter(counted.values()).items()):
            if count >= cell.threshold:
                supporters = [domain for domain, vote in counted.items() if vote == digest]
                dissenters = tuple(sorted(counted.keys() - supporters))
                objection = self.objection(supporters, coming)
                if objection is not None:
                    outcome = objection
                elif self.fault_count(dissenters, supporters) <= cell.f_prime:
                    return Stable(digest, dissenters)
        return outcome

    def objection(
        self, supporters: Collection[DomainId], coming: Collection[DomainId] = ()
    ) -> Pending | Diverged | Exceeded | None:
        """Return why the equal votes of `supporters` do not decide, although they are `T`; None if they do."""
        if not self.is_mixed or self.spans_images(supporters):
            return None
        others = self._others(supporters)
        digest = self._votes[next(iter(supporters))]
        is_contradicted = any(self._votes.get(record.domain, digest) != digest for record in others)
        silent = [record for record in others if record.domain not in self._votes]
        awaited = [record for record in silent if self._is_awaited(record, others, is_contradicted=is_contradicted)]
        if awaited:
            return Pending() if any(record.domain in coming for record in awaited) else Diverged(len(supporters))
        return self._tie() if is_contradicted else None

    def spans_images(self, domains: Collection[DomainId]) -> bool:
        """Whether these domains are known to run at least two images."""
        return len({self._origins[domain] for domain in domains if domain in self._origins}) > 1

    def may_blame(self, dissenter: DomainId, digest: bytes) -> bool:
        """Whether the votes for the accepted `digest` prove that `dissenter` is faulty."""
        supporters = [domain for domain in self._origins if self._votes.get(domain) == digest]
        if not self.is_mixed or self.spans_images(supporters):
            return True
        return all(record.domain != dissenter for record in self._others(supporters))

    def fault_count(self, dissenters: Collection[DomainId], supporters: Collection[DomainId]) -> int:
        """Return how many faults explain the dissenters, if an image that no supporter runs may be one of them."""
        if not has_image_rule(self._cell):
            return len(dissenters)
        cleared = set(self._labels(supporters))
        shared = Counter(label for label in self._labels(dissenters) if label not in cleared)
        # The largest group of dissenters that shares such an image counts as one fault.
        return len(dissenters) + 1 - max(shared.values(), default=1) if cleared else len(dissenters)

    def sides(self) -> str:
        """Return who has voted alike, such as `s0.g1 on a-1, s0.g2 on a-1 against s1.g1 on b-2`."""
        sides: dict[bytes, list[str]] = {}
        for record in sorted(self._records, key=lambda one: one.domain):
            if record.domain in self._votes:
                sides.setdefault(self._votes[record.domain], []).append(f"{record.domain} on {record.image}")
        return " against ".join(", ".join(side) for side in sides.values())

    def _labels(self, domains: Collection[DomainId]) -> list[str]:
        """Return each domain's build and image name, because a defect may be in one build or in all of a name."""
        images = [self._cell.domains[domain].image for domain in domains if domain in self._cell.domains]
        return [label for image in images if image for label in {image, name_of(image)}]

    def _others(self, supporters: Collection[DomainId]) -> list[DomainRecord]:
        """Return the domains on other images that have a say.

        An image that a roll-out introduces is tested against the established ones (M5). It has no say while it runs on
        at most `f` domains, so that a bad build costs no client its reply.

        A tie would cost a kept server its memory. So the established images decide while they have `T` domains, and
        have no say after that (J9).
        """
        own = {self._origins.get(domain) for domain in supporters}
        established = self._cell.roll_outs.established
        on_trial = [record for record in self._records if record.image not in established]
        ignored = on_trial if sum(record.role is not Role.RETIRED for record in on_trial) <= self._cell.f else []
        if self._keeps_server and self._cell.roll_outs.ends_with_one_image:
            ignored = on_trial if len(self._records) - len(on_trial) >= self._cell.threshold else self._records
        return [record for record in self._records if self._origins[record.domain] not in own and record not in ignored]

    def _is_awaited(self, record: DomainRecord, others: list[DomainRecord], *, is_contradicted: bool) -> bool:
        """Whether to wait for a silent domain on another image. `f'` faulty domains must not block the cell."""
        cell = self._cell
        if cell.threshold == 1:
            return False  # the cell keeps only one domain active
        if self._is_snapshot:
            return not record.suspicion  # it is retired only after a snapshot has been agreed for its replacement
        if len(others) > max(1, cell.f_prime):
            return True
        # A roll-out to a single image has to do without the last passive replica on the former one.
        is_dispensable = record.role is Role.PASSIVE and cell.roll_outs.ends_with_one_image and not is_contradicted
        return not record.suspicion and not is_dispensable

    def _is_split_by_image(self) -> bool:
        """Whether all domains have voted, and differ only from those on other images."""
        cast = {(origin, self._votes.get(domain)) for domain, origin in self._origins.items()}
        digests = {digest for _, digest in cast}
        return None not in digests and len(digests) > 1 and len(cast) == len(set(self._origins.values()))

    def _tie(self) -> Exceeded:
        return Exceeded(tuple(sorted(set(self._votes.values()))), is_tie=True)


def lacks_second_image(cell: CellState, domains: Collection[DomainId]) -> bool:
    """Whether equal votes of these domains would have to wait for a vote from another image."""
    return ImageVote(cell, dict.fromkeys(domains, b"")).objection(domains) is not None


def diverse_readers(cell: CellState) -> list[DomainId]:
    """Return the active domains that their servers should prefer for unordered reads, so that two images vote.

    The server with the least choice takes its first domain, and the others avoid that domain's image.
    """
    active = cell.domains_in(Role.ACTIVE) if has_image_rule(cell) else ()
    if not active:
        return []
    origins = origins_of(active)
    choices = Counter(server for server, _ in {(record.server, origins[record.domain]) for record in active})
    first = min(active, key=lambda one: (choices[one.server], one.domain))
    others = [record.domain for record in active if record.server != first.server]
    return [first.domain, *(domain for domain in others if origins[domain] != origins[first.domain])]


def outvoted(cell: CellState, digests: Mapping[DomainId, bytes]) -> tuple[DomainId, ...] | None:
    """Return the domains whose state has lost a comparison; None if the digests differ and do not show who is right."""
    if len(set(digests.values())) <= 1:
        return ()
    outcome = ImageVote(cell, digests, is_snapshot=True).count((), 0)
    return outcome.dissenters if isinstance(outcome, Stable) else None
