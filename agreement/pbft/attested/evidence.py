"""The evidence of a TPM in messages, and the rules by which any server accepts it.

An *attestation* shows that an entry was the last in Chain while Position was at the end of a path. A *trail* adds an
earlier attestation, its *anchor*, and all entries between the two. Position never goes back, so a trail whose anchor
is early enough lists every statement that its server can ever show for a slot or view. No server therefore has to
follow another's Chain.

Rules: `docs/internals/rules.md`, U1 to U7.
"""

from collections.abc import Mapping
from typing import Annotated

import msgspec
from msgspec import Meta

from agreement.pbft.attested.pcrs import (
    VIEWS_MAX,
    Path,
    Positions,
    Statement,
    Statements,
    entry_digest,
    extended,
    read_quote,
)
from agreement.pbft.certificates import Signatures
from agreement.pbft.epochs import Epochs
from agreement.pbft.membership import SERVERS_MAX, Digest, Enrolment, Membership, Value
from agreement.pbft.messages import Kind, Signature, ViewChange

CHECKED = b"\x01"
"""The evidence of a checked `Prepare`. In a proposal, the trail follows it."""
ERAS_AHEAD_MAX = 2
"""A window has two eras, so a correct server's Position is at most this far beyond a slot that it makes a statement on.

The limit keeps a claimed path from costing more hashing than a genuine one.
"""


def seal(signature: bytes) -> bytes:
    """Return the `signature` field of a vote or a view's message. Any evidence is appended to it."""
    return bytes([len(signature)]) + signature


def plain_of(sealed: bytes) -> bytes:
    """Return the signature that was made with the server's key."""
    return sealed[1 : 1 + sealed[0]] if sealed else b""


def evidence_of(sealed: bytes) -> bytes:
    """Return what follows the signature; nothing in a plain vote."""
    return sealed[1 + sealed[0] :] if sealed else b""


def sufficient(membership: Membership, signatures: Mapping[int, bytes]) -> list[int]:
    """Return the first majority of these servers that claims to have evidence, or else all voters, or else nobody."""
    voters = [server for server in signatures if membership.weights.get(server)]
    attested = [server for server in voters if evidence_of(signatures[server])]
    if membership.can_progress(attested):
        return attested[: membership.progress_weight]
    return voters if membership.is_quorum(voters) else []


class Entry(Value, frozen=True):
    """One extension of Chain."""

    previous: Digest
    """The value of Chain before it."""
    statements: Statements

    def chain(self, membership: Membership) -> bytes:
        """Return the value of Chain after it."""
        return extended(self.previous, entry_digest(membership, self.statements))


class Attestation(Value, frozen=True):
    """A quote, with what explains both PCRs."""

    entry: Entry
    path: Path
    quote: Annotated[bytes, Meta(max_length=512)]
    """A `TPMS_ATTEST`."""
    signature: Signature
    """ECDSA with P-256 and SHA-256: `r` and `s`, with 32 bytes each."""


class Trail(Value, frozen=True):
    """All entries from an anchor to the present one."""

    anchor: Attestation
    between: tuple[Statements, ...]
    last: Attestation

    @property
    def statements(self) -> list[Statement]:
        """Every statement. The anchor's count too, because a host can have one entry quoted at several positions."""
        entries = (self.anchor.entry.statements, *self.between, self.last.entry.statements)
        return [statement for entry in entries for statement in entry]

    def contradicts(self, own: Statement) -> bool:
        """Return whether the trail has another digest for the same kind, view and slot."""
        place = (own.kind, own.view, own.slot)
        return any((one.kind, one.view, one.slot) == place and one != own for one in self.statements)


def _decoded[Evidence: (Attestation, Trail)](evidence: bytes, kind: type[Evidence]) -> Evidence | None:
    try:
        return msgspec.msgpack.decode(evidence, type=kind)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None


class Judge:
    """Checks evidence. All correct servers come to the same result, so they may pass on what they have accepted."""

    def __init__(self, signatures: Signatures, epochs: Epochs) -> None:
        self._signatures, self._epochs = signatures, epochs
        self._positions: dict[Enrolment, Positions] = {}

    def _epoch_slot(self, membership: Membership) -> int:
        return self._epochs.handovers[membership.epoch - 1].state.slot if membership.epoch else 0

    def era_of(self, membership: Membership, slot: int) -> int:
        """Return the era of a slot; 0 for one before the epoch."""
        return max(0, -((self._epoch_slot(membership) - slot) // membership.rules.checkpoint_slots))

    def covered_era(self, membership: Membership, slot: int) -> int:
        """Return the last era that ends at or before a slot."""
        return max(0, (slot - self._epoch_slot(membership)) // membership.rules.checkpoint_slots)

    def is_commit(self, membership: Membership, server: int, own: Statement, evidence: bytes) -> bool:
        """Return whether a `Commit` is attested (U6)."""
        attestation = _decoded(evidence, Attestation)
        return attestation is not None and self._attests(membership, server, own, attestation, own.slot)

    def is_only_proposal(self, membership: Membership, own: Statement, evidence: bytes) -> bool:
        """Return whether the leader can attest no other proposal for this view and slot (U3)."""
        trail = self._trail(membership, membership.leader(own.view), own, evidence, own.slot)
        is_early = trail is not None and trail.anchor.path.era < self.era_of(membership, own.slot)
        return trail is not None and is_early and not trail.contradicts(own)

    def is_only_new_view(self, membership: Membership, own: Statement, evidence: bytes, stable_slot: int) -> bool:
        """Return whether the leader can attest no other `NewView` (U4). `stable_slot` is the message's checkpoint."""
        trail = self._trail(membership, membership.leader(own.view), own, evidence, stable_slot)
        is_early = trail is not None and trail.anchor.path.view[1] < own.view
        return trail is not None and is_early and not trail.contradicts(own)

    def is_complete(self, membership: Membership, change: ViewChange) -> bool:
        """Return whether a `ViewChange` with valid certificates hides no attested `Commit` of its server (U7)."""
        stable_slot = 0 if change.checkpoint is None else change.checkpoint.slot
        own = Statement(Kind.VIEW_CHANGE, change.view, 0, change.digest)
        trail = self._trail(membership, change.server, own, evidence_of(change.signature), stable_slot)
        if trail is None or trail.anchor.path.era > self.covered_era(membership, stable_slot):
            return False
        views = {certificate.slot: certificate.view for certificate in change.prepared}
        commits = [one for one in trail.statements if one.kind == Kind.COMMIT and one.slot > stable_slot]
        return all(views.get(commit.slot, -1) >= commit.view for commit in commits)

    def _trail(self, membership: Membership, server: int, own: Statement, evidence: bytes, slot: int) -> Trail | None:
        """Return the trail if it is unbroken, lies in this epoch, and ends with the statement."""
        trail = _decoded(evidence, Trail)
        if trail is None or not self._attests(membership, server, own, trail.last, slot):
            return None
        chain = trail.anchor.entry.chain(membership)
        for statements in trail.between:
            chain = extended(chain, entry_digest(membership, statements))
        is_unbroken = chain == trail.last.entry.previous
        return trail if is_unbroken and self._is_genuine(membership, server, trail.anchor, slot) else None

    def _attests(self, membership: Membership, server: int, own: Statement, last: Attestation, slot: int) -> bool:
        """Return whether the statement was attested in its view, and not before its era (U2)."""
        is_in_place = last.path.view[1] == own.view and last.path.era >= self.era_of(membership, own.slot)
        return is_in_place and own in last.entry.statements and self._is_genuine(membership, server, last, slot)

    def _is_genuine(self, membership: Membership, server: int, attestation: Attestation, slot: int) -> bool:
        """Return whether the enrolled TPM has quoted this entry and path in this epoch (U1). `slot` limits the eras."""
        enrolment, quoted, path = membership.enrolments.get(server), read_quote(attestation.quote), attestation.path
        if enrolment is None or quoted is None or not quoted.fits(enrolment):
            return False
        earlier_max = VIEWS_MAX + self._epoch_slot(membership) // 2 + (1 + ERAS_AHEAD_MAX) * membership.epoch
        is_short = path.era <= self.era_of(membership, slot) + ERAS_AHEAD_MAX and path.length - path.era <= earlier_max
        return (
            is_short
            and path.is_ascending
            and path.view[0] == membership.epoch
            and self._signatures.verify(enrolment.key, attestation.quote, attestation.signature)
            and self._positions_of(enrolment).leads_to(path, quoted.digest, attestation.entry.chain(membership))
        )

    def _positions_of(self, enrolment: Enrolment) -> Positions:
        if enrolment not in self._positions:
            if len(self._positions) >= 2 * SERVERS_MAX:  # Delivery and voting can be in different epochs.
                del self._positions[next(iter(self._positions))]
            self._positions[enrolment] = Positions(enrolment.position)
        return self._positions[enrolment]
