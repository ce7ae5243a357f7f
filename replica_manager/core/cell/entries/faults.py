"""Entries that report faults, change roles, and resolve requests that cannot become stable."""

from replica_manager.core.cell.entries.requests import BaseEntry


class Stopped(BaseEntry, frozen=True, tag=3):
    """Retires a domain for good. Its own server is trusted, so its report needs no vote."""

    domain: str
    reason: str
    seen: int
    at: int = 0
    """The request that the domain was executing, or that exceeded the execution limit; 0 if none."""


class Ended(Stopped, frozen=True, tag=40):
    """Like `Stopped`, for a domain that crashed without being proven faulty. It may be booted again from its disk."""

    through: int = 0
    """The last request that may have caused the crash."""


class Retire(Stopped, frozen=True, tag=41):
    """Like `Stopped`, but commanded by an operator. Ignored if fewer than `T` domains would remain."""


class Stalled(BaseEntry, frozen=True, tag=8):
    """A server cannot decide its lowest open sequence number. The report covers all higher ones too.

    Source: SPARE §4.4.2, §4.4.3.
    """

    sequence: int
    seen: int
    """The last position that the proposer had applied."""
    contributed: list[str]
    """The domains whose votes on `sequence` the proposer has, sorted by name."""
    count: int
    """How many domains to activate; see `is_late`."""
    is_late: bool
    """True if votes timed out, False if they diverge.

    After a timeout, `count` is `T - m`, where `m` is the largest number of equal votes, and the active domains that
    have not voted are suspected. If votes diverge, a domain that has not voted may still do so, and is neither
    suspected nor replaced.
    """


class Offer(BaseEntry, frozen=True, tag=4):
    """A server offers to activate its passive domain in the current round."""

    domain: str
    round_number: int
    seen: int


class Convicted(BaseEntry, frozen=True, tag=9):
    """A server has proof that a domain is faulty."""

    domain: str
    sequence: int
    """The request, or the snapshot position, on which the domain was wrong; 0 if neither."""
    reason: str
    seen: int


class Suspected(BaseEntry, frozen=True, tag=10):
    """A domain has timed out. That is no proof of a fault, so it is retired only after it has been replaced."""

    domain: str
    reason: str
    seen: int


class Dissented(BaseEntry, frozen=True, tag=31):
    """A domain has differed from the agreed results more often than any other, and must be replaced."""

    domain: str
    seen: int


class Promote(BaseEntry, frozen=True, tag=11):
    """The role planner or an operator makes a passive domain active."""

    domain: str
    seen: int


class Demote(BaseEntry, frozen=True, tag=12):
    """The role planner makes an active domain passive."""

    domain: str
    seen: int


class Resolve(BaseEntry, frozen=True, tag=15):
    """An operator decides about a request that cannot become stable because more than `f'` domains failed on it.

    Source: docs/internals/rules.md, L13: quarantine of requests that crash domains.
    """

    sequence: int
    action: str
    """`skip`: a fixed error reply and no update, if every server consents. `retry`: domains may receive it again."""
    token: int


class AutoResolve(Resolve, frozen=True, tag=44):
    """Like `Resolve`, but proposed by a server itself. A skip is ignored if the request may have been answered."""


class Consent(BaseEntry, frozen=True, tag=16):
    """A server's answer to a proposed skip at protocol version 1. Later versions use `SkipConsent`."""

    sequence: int
    is_open: bool
    """Whether the request was not stable on that server."""
    has_fresh_domain: bool
    """Whether that server has a domain that never received the request, and whose state is therefore unaffected."""


class SkipConsent(BaseEntry, frozen=True, tag=28):
    """A server's answer to a proposed skip. Each server must be asked, because stability is local knowledge.

    Once the `Resolve` is delivered, a server that consents lets neither the request nor a later one become stable.
    """

    sequence: int
    token: int
    """The token of the `Resolve`. An answer to an earlier `Resolve` does not count for this one."""
    is_open: bool
    """Whether the request was not stable on that server."""
    executed: list[str]
    """That server's domains that received the request. Any of their later output may depend on it."""
    has_fresh_domain: bool
    """Whether that server has another domain whose state is unaffected by the request."""
