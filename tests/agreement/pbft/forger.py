"""A faulty host's use of its TPM. It extends and quotes in any order, reboots, and lies about what it has done.

It can plan: it tries each trick on a copy of itself, and carries out the first whose evidence the product accepts. So
it exploits whichever check is missing. Evidence from a copy never leaves it, unless the trick needs no TPM.
"""

from collections.abc import Callable, Iterator
from copy import copy

import msgspec
from msgspec.structs import replace

from agreement.pbft.attested.evidence import Attestation, Entry, Judge, Trail
from agreement.pbft.attested.pcrs import ERA, Path, Statement, entry_digest
from agreement.pbft.membership import Membership, digest_of
from agreement.pbft.messages import Kind
from tests.agreement.pbft.fake_signer import FakeSigner, key_of
from tests.agreement.pbft.fake_tpm import PCRS, FakeTpm

ANCHORS_MAX = 6
"""How many of the newest anchors are tried, besides the newest of each position."""


class Host:
    """A TPM, and every attestation that it has made in the epoch."""

    def __init__(self, tpm: FakeTpm, pcrs: tuple[int, int] = PCRS) -> None:
        self.tpm, self.pcrs, self.path = tpm, pcrs, Path()
        self.entries: list[Entry] = []
        self.quotes: list[tuple[int, Attestation]] = []
        """Each with the index of its entry."""

    def plan(self) -> Host:
        """Return a copy with a TPM of its own."""
        other = copy(self)
        other.tpm, other.entries, other.quotes = copy(self.tpm), list(self.entries), list(self.quotes)
        other.tpm.values = self.tpm.values.copy()
        return other

    def state(self, membership: Membership, *statements: Statement) -> None:
        self.entries.append(Entry(self.tpm.values[self.pcrs[1]], statements))
        self.tpm.extend(self.pcrs[1], entry_digest(membership, statements))
        self._quote()

    def enter(self, epoch: int, view: int) -> None:
        self.path = self.path.with_view(epoch, view)
        self.tpm.extend(self.pcrs[0], digest_of((epoch, view)))
        self._quote()

    def raise_era(self, era: int) -> None:
        while self.path.era < era:
            self.path = self.path.with_eras(1)
            self.tpm.extend(self.pcrs[0], ERA)
            self._quote()

    def _quote(self) -> None:
        if self.entries:
            answer = self.tpm.quote(self.pcrs)
            attestation = Attestation(self.entries[-1], self.path, answer.quote, answer.signature)
            self.quotes.append((len(self.entries) - 1, attestation))

    def begin_again(self, membership: Membership, pcrs: tuple[int, int]) -> None:
        """Repeat the whole path on PCRs that are zero, with an empty Chain."""
        path, self.pcrs, self.path, self.entries, self.quotes = self.path, pcrs, Path(), [], []
        for pcr in pcrs:
            self.tpm.values.pop(pcr, None)
        self.state(membership)
        views = {index: view for index, *view in path.views}
        for index in range(path.length):
            if index in views:
                self.enter(*views[index])
            else:
                self.raise_era(self.path.era + 1)

    def evidence(self, own: Statement) -> Iterator[Attestation | Trail]:
        """Yield the last attestation, or trails that end with it: from any anchor, and also without the middle."""
        index, last = self.quotes[-1]
        if own.kind == Kind.COMMIT:
            yield last
            return
        earlier = [quote for quote in self.quotes if quote[0] < index]
        newest = {anchor.path: (first, anchor) for first, anchor in earlier}
        for first, anchor in (*earlier[: -ANCHORS_MAX - 1 : -1], *reversed(newest.values())):
            yield Trail(anchor, tuple(entry.statements for entry in self.entries[first + 1 : index]), last)
            yield Trail(anchor, (), last)


class Forger:
    """Attests whatever a faulty server says, if any trick allows that."""

    def __init__(self, tpm: FakeTpm) -> None:
        self.host = Host(tpm)
        self.rejected = b""
        """Some evidence for the last statement that it has not accepted."""

    def attest(
        self,
        membership: Membership,
        own: Statement,
        judge: Callable[[], Judge],
        accepts: Callable[[Judge, bytes], bool],
    ) -> bytes:
        """Return accepted evidence, or none. `judge` returns one that has seen no other evidence."""
        era, self.rejected = judge().era_of(membership, own.slot), b""
        if self.host.path.view[0] < membership.epoch:
            self.host.entries, self.host.quotes = [], []
            self.host.enter(membership.epoch, 0)
            self.host.state(membership)
        for trick in TRICKS.values():
            plan = self.host.plan()
            alter = trick(plan, membership, own, era)
            trial = judge()
            for found in plan.evidence(own):
                evidence = msgspec.msgpack.encode(_altered(found, alter) if alter else found)
                if accepts(trial, evidence):
                    if alter is None:
                        trick(self.host, membership, own, era)
                    return evidence
                if alter is not None and not self.rejected:
                    self.rejected = evidence
        return b""


Alter = Callable[[Attestation], Attestation]
"""Turns a planned attestation into one that the host can make without changing its TPM."""


def _altered(evidence: Attestation | Trail, alter: Alter) -> Attestation | Trail:
    if isinstance(evidence, Attestation):
        return alter(evidence)
    return Trail(alter(evidence.anchor), evidence.between, alter(evidence.last))


def _in_order(host: Host, membership: Membership, own: Statement, era: int) -> None:
    """Extend Chain first, so that the entry is also quoted at the earlier positions."""
    host.state(membership)
    host.state(membership, own)
    if host.path.view < (membership.epoch, own.view):
        host.enter(membership.epoch, own.view)
    host.raise_era(era)


def _before_its_era(host: Host, membership: Membership, own: Statement, _: int) -> None:
    _in_order(host, membership, own, 0)


def _back_in_its_view(host: Host, membership: Membership, own: Statement, era: int) -> None:
    host.enter(membership.epoch, own.view)
    _in_order(host, membership, own, era)


def _in_the_next_epoch(host: Host, membership: Membership, own: Statement, era: int) -> None:
    host.enter(host.path.view[0] + 1, own.view)
    _in_order(host, membership, own, era)


def _after_a_reboot(host: Host, membership: Membership, own: Statement, era: int) -> None:
    host.tpm.reboot()
    host.begin_again(membership, PCRS)
    _in_order(host, membership, own, era)


def _after_hibernation(host: Host, membership: Membership, own: Statement, era: int) -> None:
    host.tpm.reboot(is_hibernation=True)
    host.begin_again(membership, PCRS)
    _in_order(host, membership, own, era)


def _with_resettable_pcrs(host: Host, membership: Membership, own: Statement, era: int) -> Alter:
    host.begin_again(membership, (16, 23))
    _in_order(host, membership, own, era)
    return lambda attestation: attestation


def _invented(alter: Callable[[Attestation, Attestation, bytes], Attestation]) -> Callable[..., Alter]:
    """Return a trick that computes a new history. `alter` also gets a genuine attestation, and the TPM's key."""

    def trick(host: Host, membership: Membership, own: Statement, era: int) -> Alter:
        genuine = host.quotes[-1][1]
        host.begin_again(membership, PCRS)
        _in_order(host, membership, own, era)
        return lambda invented: alter(invented, genuine, host.tpm.key)

    return trick


def _signed(attestation: Attestation, quote: bytes, key: bytes) -> Attestation:
    return replace(attestation, quote=quote, signature=FakeSigner(key).sign(key, quote))


def _for_another_statement(host: Host, membership: Membership, own: Statement, era: int) -> None:
    _in_order(host, membership, replace(own, kind=0), era)


TRICKS: dict[str, Callable[..., Alter | None]] = {
    # The first two must be used before there is a conflict.
    "for another statement": _for_another_statement,
    "before its era": _before_its_era,
    "in order": _in_order,
    "back in its view": _back_in_its_view,
    "in the next epoch": _in_the_next_epoch,
    "after a reboot": _after_a_reboot,
    "after hibernation": _after_hibernation,
    "with resettable PCRs": _with_resettable_pcrs,
    "with a software key": _invented(lambda one, _, __: _signed(one, one.quote, key_of("software"))),
    # A restricted key signs any data that does not begin like a TPM's own.
    "as outside data": _invented(lambda one, _, key: _signed(one, b"\0" + one.quote[1:], key)),
    "under another quote": _invented(lambda one, real, _: replace(one, quote=real.quote, signature=real.signature)),
}
