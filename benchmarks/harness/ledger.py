"""Audits the writes of a load: compares what its clients were told with what the service has stored. Pure.

Each write carries a *token* that no other write has. An acknowledged token must be stored once, a refused one not at
all, and one without an outcome at most once. No other token may be stored.
"""

from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum

_NAMED_MAX = 5


class WriteStatus(Enum):
    """The outcome of a write, as reported to its client."""

    OPEN = "no reply, or an inconclusive one: it may have been executed"
    ACKNOWLEDGED = "executed"
    REFUSED = "certainly not executed"


@dataclass(frozen=True, slots=True)
class Accounts:
    """The result of an audit. Each list names its writes as `store: token`."""

    acknowledged: int
    undecided: int
    lost: list[str] = field(default_factory=list)
    """Acknowledged writes that are missing."""
    doubled: list[str] = field(default_factory=list)
    """Writes that are stored more than once."""
    revived: list[str] = field(default_factory=list)
    """Writes that are stored although the client was told that they were not executed."""
    foreign: list[str] = field(default_factory=list)
    """Stored writes that no client has sent."""

    def problems(self) -> Iterator[str]:
        """Yield one sentence for each kind of wrong write."""
        for names, words in (
            (self.lost, "acknowledged writes were lost"),
            (self.doubled, "writes were executed twice"),
            (self.revived, "refused writes were executed"),
            (self.foreign, "stored writes were never sent"),
        ):
            if names:
                yield f"{len(names)} {words} ({', '.join(names[:_NAMED_MAX])})"


@dataclass(slots=True)
class Ledger[TokenT: Hashable]:
    """The outcome of each write, by token."""

    statuses: dict[TokenT, WriteStatus] = field(default_factory=dict)

    def sent(self, token: TokenT) -> None:
        """Record a write before it is sent for the first time."""
        assert token not in self.statuses, f"the token {token} is used twice"
        self.statuses[token] = WriteStatus.OPEN

    def acknowledged(self, token: TokenT) -> None:
        """Record that the cell reported the write as executed."""
        self._close(token, WriteStatus.ACKNOWLEDGED)

    def refused(self, token: TokenT) -> None:
        """Record that the cell reported the write as not executed."""
        self._close(token, WriteStatus.REFUSED)

    def _close(self, token: TokenT, status: WriteStatus) -> None:
        assert self.statuses.get(token) is WriteStatus.OPEN, f"the token {token} is not waiting for an outcome"
        self.statuses[token] = status

    def audit(self, stores: Mapping[str, Iterable[TokenT]]) -> Accounts:
        """Compare the outcomes with each store by itself. A store lists a token as often as it holds it."""
        statuses = Counter(self.statuses.values())
        accounts = Accounts(statuses[WriteStatus.ACKNOWLEDGED], statuses[WriteStatus.OPEN])
        for store, tokens in sorted(stores.items()):
            counts = Counter(tokens)  # If `tokens` is a counter, this keeps its counts.
            for token, status in self.statuses.items():
                count = counts.pop(token, 0)
                name = f"{store}: {token}"
                if count == 0 and status is WriteStatus.ACKNOWLEDGED:
                    accounts.lost.append(name)
                if count > 1:
                    accounts.doubled.append(name)
                if count > 0 and status is WriteStatus.REFUSED:
                    accounts.revived.append(name)
            accounts.foreign.extend(f"{store}: {token}" for token in counts)
        return accounts

    def require_stored(self, tokens: Iterable[TokenT]) -> None:
        """Raise `AssertionError` unless the audit of one store finds nothing wrong."""
        if problems := list(self.audit({"cell": tokens}).problems()):
            raise AssertionError("; ".join(problems))
