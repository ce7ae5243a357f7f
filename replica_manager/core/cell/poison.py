"""Quarantines requests that crash the domains that execute them, and decides whether such a request may be skipped.

If more than `f'` domains crash on the same request, the fault bound is exceeded. The request is *held*: no further
domain receives it until it is resolved, so the remaining domains keep their state. Two domains that were active on one
server at the same time count as one crash, because a single fault, such as a hypervisor crash, may have stopped both.

A request is skipped only if both of these conditions hold:

1. Every live server has reported that it is not stable there. Stability is local knowledge, and a server on which it is
   stable may already have answered the client.
2. At least `T` domains have not received it. The cell continues from these domains alone, and with fewer it could
   neither answer clients nor provide the state for a fresh domain.

Source: docs/internals/rules.md, L13: quarantine of requests that crash domains.
"""

from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from replica_manager.protocol.reasons import IS_STABLE, MEMBERS_CHANGED, NO_FRESH_DOMAIN, OVERTAKEN, TOO_FEW_LEFT


class Death(NamedTuple):
    """The crash of a domain."""

    server: int
    active_since: int
    """Position at which the domain became active."""
    position: int
    """Position at which the cell learned of the crash."""


@dataclass(slots=True)
class Skipping:
    """A proposed skip that is waiting for the answers of the servers."""

    token: int
    consents: dict[int, bool] = field(default_factory=dict)
    """Server → whether it has a domain that has not received the request."""
    executed: set[str] = field(default_factory=set)
    """The domains that have received the request."""


class Poison:
    """How many domains crashed on each request, and which requests are held or skipped."""

    def __init__(self) -> None:
        self._deaths: dict[int, int] = {}
        self._first_deaths: dict[int, dict[int, int]] = {}
        """Per request and server: the position of the first crash. Empty at version 1, where every crash counts."""
        self._held: set[int] = set()
        self.skipped: set[int] = set()
        """Sequence numbers that have a fixed error reply and no update."""
        self._skipping: dict[int, Skipping] = {}

    def note_death(self, sequence: int, f_prime: int, death: Death | None = None) -> bool:
        """Count a crash during request `sequence`, and return whether this crash causes it to be held.

        With `death` None, the crash counts unconditionally.
        """
        if death is not None:
            first = self._first_deaths.setdefault(sequence, {}).setdefault(death.server, death.position)
            if death.active_since < first < death.position:
                return False  # it was already active at the server's first crash, which may have the same cause
        deaths = self._deaths[sequence] = self._deaths.get(sequence, 0) + 1
        if deaths <= f_prime or sequence in self._held or sequence in self.skipped:
            return False
        self._held.add(sequence)
        return True

    def is_held(self, sequence: int) -> bool:
        """Whether the request is quarantined, so that no domain may receive it."""
        return sequence in self._held

    def count_deaths(self, first: int, last: int) -> int:
        """Return how many domains crashed on the requests from `first` to `last`, excluding skipped requests."""
        return sum(count for at, count in self._deaths.items() if first <= at <= last and at not in self.skipped)

    def is_being_skipped(self, sequence: int) -> bool:
        """Whether a skip of this request is waiting for the servers' consent."""
        return sequence in self._skipping

    def begin_skipping(self, sequence: int, token: int) -> None:
        """Start collecting the consent of every live server."""
        self._skipping[sequence] = Skipping(token)

    def end_skipping(self, sequence: int) -> tuple[int, str] | None:
        """Cancel a pending skip because a newer command supersedes it. Return its token and the reason, if any."""
        skipping = self._skipping.pop(sequence, None)
        return None if skipping is None else (skipping.token, OVERTAKEN)

    def consent(
        self,
        server: int,
        sequence: int,
        *,
        is_open: bool,
        has_fresh_domain: bool,
        token: int | None = None,
        executed: Iterable[str] = (),
    ) -> tuple[int, str] | None:
        """Record a server's answer. Return `(token, objection)` if the answer refuses the skip.

        An answer with a different `token` belongs to an earlier command and is ignored.
        """
        skipping = self._skipping.get(sequence)
        if skipping is None or token not in (None, skipping.token):
            return None
        if not is_open:
            del self._skipping[sequence]
            return skipping.token, IS_STABLE.format(server)
        skipping.consents[server] = has_fresh_domain
        skipping.executed.update(executed)
        return None

    @property
    def executed(self) -> Mapping[int, tuple[str, ...]]:
        """For each pending skip: the domains that have received the request, according to the answers so far."""
        return {sequence: tuple(sorted(skipping.executed)) for sequence, skipping in self._skipping.items()}

    def decide_skips(
        self, live_servers: Iterable[int], can_go_on: Callable[[Container[str]], bool]
    ) -> list[tuple[int, int, str]]:
        """Decide each skip that every live server has answered, and return `(sequence, token, objection)` for it.

        `can_go_on` returns whether enough domains remain to vote if the given domains are retired.
        """
        live = set(live_servers)
        done = []
        for sequence, skipping in sorted(self._skipping.items()):
            if live <= skipping.consents.keys():
                objection = "" if can_go_on(skipping.executed) else TOO_FEW_LEFT
                if not any(skipping.consents[server] for server in live):
                    objection = NO_FRESH_DOMAIN
                done.append((sequence, skipping.token, objection))
        for sequence, _, objection in done:
            del self._skipping[sequence]
            if not objection:
                self._held.discard(sequence)
                self.skipped.add(sequence)
        return done

    def retry(self, sequence: int) -> None:
        """Lift the quarantine of a request, and count its crashes from zero."""
        self._held.discard(sequence)
        self._deaths.pop(sequence, None)
        self._first_deaths.pop(sequence, None)

    def abort_skipping(self) -> list[tuple[int, int, str]]:
        """Cancel and return all pending skips. After a membership change or restart, other processes must consent."""
        ended = [(sequence, skipping.token, MEMBERS_CHANGED) for sequence, skipping in sorted(self._skipping.items())]
        self._skipping.clear()
        return ended

    def drop_through(self, stable_all: int) -> None:
        """Forget the requests that are stable on every live server."""
        for sequence in [sequence for sequence in self._deaths if sequence <= stable_all]:
            del self._deaths[sequence]
            self._first_deaths.pop(sequence, None)
        self._held = {sequence for sequence in self._held if sequence > stable_all}
        self.skipped = {sequence for sequence in self.skipped if sequence > stable_all}

    def rows(self) -> list[object]:
        """Return the content in a canonical order. Empty fields that protocol version 1 lacks are omitted."""
        skipping = [
            [sequence, s.token, sorted(s.consents.items()), *([sorted(s.executed)] if s.executed else [])]
            for sequence, s in sorted(self._skipping.items())
        ]
        rows: list[object] = [sorted(self._deaths.items()), sorted(self._held), sorted(self.skipped), skipping]
        if self._first_deaths:
            rows.append([[sequence, sorted(firsts.items())] for sequence, firsts in sorted(self._first_deaths.items())])
        return rows

    @classmethod
    def of_rows(cls, rows: list[object]) -> Poison:
        """Decode the result of `rows`."""
        deaths, held, skipped, skipping, *first_deaths = rows
        assert isinstance(deaths, list)
        assert isinstance(held, list)
        assert isinstance(skipped, list)
        assert isinstance(skipping, list)
        poison = cls()
        poison._deaths, poison._held, poison.skipped = dict(deaths), set(held), set(skipped)
        poison._skipping = {
            sequence: Skipping(token, dict(consents), set(*executed))
            for sequence, token, consents, *executed in skipping
        }
        for by_number in first_deaths:
            assert isinstance(by_number, list)
            poison._first_deaths = {sequence: dict(firsts) for sequence, firsts in by_number}
        return poison
