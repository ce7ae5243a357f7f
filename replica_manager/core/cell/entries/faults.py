"""Entries that report faults, change roles, and resolve requests that cannot become stable."""

from replica_manager.core.cell.entries.requests import BaseEntry


class Stopped(BaseEntry, frozen=True, tag=3):
    """The hosting server knows that its domain is gone."""

    domain: str
    reason: str
    seen: int
    at: int = 0
    """The request that it was executing, or was stopped for executing too long; 0: none."""


class Ended(Stopped, frozen=True, tag=40):
    """As `Stopped`, of a domain that is not proven faulty: it may be booted again from its disk."""

    through: int = 0
    """The last request that may have ended it."""


class Retire(Stopped, frozen=True, tag=41):
    """As `Stopped`, by an operator; ignored if fewer than `T` domains would be left."""


class Stalled(BaseEntry, frozen=True, tag=8):
    """A voter cannot finish its lowest open number; it stands for all higher numbers too.

    Source: SPARE §4.4.2, §4.4.3; design "Stalled verification".
    """

    sequence: int
    seen: int
    """Position that the proposer had delivered."""
    contributed: list[str]
    """Domains whose vote on `sequence` the proposer has, by name."""
    count: int
    """Domains to be activated, see `is_late`."""
    is_late: bool
    """Whether votes stayed out.  Then `count` is `T - m`, `m` the largest number of equal votes, and active domains
    that have not contributed are suspected.  Else votes diverge: who has not voted may still do so, is suspected of
    nothing, and is not replaced."""


class Offer(BaseEntry, frozen=True, tag=4):
    """A server offers to activate its passive domain in the current round."""

    domain: str
    round_number: int
    seen: int


class Convicted(BaseEntry, frozen=True, tag=9):
    """A voter holds proof that a domain is faulty."""

    domain: str
    sequence: int
    """What it was wrong about: a request, or the point of a state; 0: neither."""
    reason: str
    seen: int


class Suspected(BaseEntry, frozen=True, tag=10):
    """A domain does not do in time what it should; no proof, so it is replaced before it is given up."""

    domain: str
    reason: str
    seen: int


class Dissented(BaseEntry, frozen=True, tag=31):
    """A domain has differed from agreed results more often than any other, and is to be replaced."""

    domain: str
    seen: int


class Promote(BaseEntry, frozen=True, tag=11):
    """The planner, or the operator, wants a passive domain active."""

    domain: str
    seen: int


class Demote(BaseEntry, frozen=True, tag=12):
    """The planner wants an active domain passive."""

    domain: str
    seen: int


class Resolve(BaseEntry, frozen=True, tag=15):
    """The operator decides about a request that stays open because more than `f'` domains failed on it.

    Source: design "More rounds, and more than f faults".
    """

    sequence: int
    action: str
    """`skip`: a fixed error reply and no update, once every server consents.  `retry`: domains may be fed it again."""
    token: int


class AutoResolve(Resolve, frozen=True, tag=44):
    """As `Resolve`, by a server itself; a skip is refused if the request may have been answered."""


class Consent(BaseEntry, frozen=True, tag=16):
    """A server's answer to a `Resolve` that skips, at version 1; later it is a `SkipConsent`."""

    sequence: int
    is_open: bool
    """Whether the number was not stable there."""
    has_fresh_domain: bool
    """Whether a domain there was not handed the number, and so has nothing of it in its state."""


class SkipConsent(BaseEntry, frozen=True, tag=28):
    """A server's answer to a `Resolve` that skips: stability is no agreed knowledge, so each has to be asked.

    From the delivery of the `Resolve` on a server that consents lets no vote on the number or a later one end.
    """

    sequence: int
    token: int
    """Of the `Resolve`: an answer to an earlier one says nothing about this one."""
    is_open: bool
    """Whether the number was not stable there."""
    executed: list[str]
    """Domains there that were handed the number, and may show it in whatever they say from then on."""
    has_fresh_domain: bool
    """Whether another domain there has nothing of it in its state."""
